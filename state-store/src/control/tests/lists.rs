//! Tests how the members follow their lists of peers: the decisions of [`crate::life::roster`] and [`crate::life::gather`].

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::cluster::{ControlCommand, DirectorId, MemberState};
use holdfast_schema::format::Format;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Cluster, address, join, state};
use crate::control::{REPLACED, STOLEN};
use crate::life::gather::{Ask, Gathering, Knowledge, Reply, Step, Welcome, welcome};
use crate::life::roster::{Change, Lists, OMITTED, PeerList, Roster, SUCCESSION_MS, Wish};

/// A list such as `1 2? 3!`, where `?` marks a drained machine and `!` a leaving one.
fn list(text: &str) -> PeerList {
    let entry = |word: &str| {
        let wish = match &word[1..] {
            "?" => Wish::Drain,
            "!" => Wish::Leave,
            _ => Wish::Serve,
        };
        (address(word[..1].parse().unwrap()), wish)
    };
    PeerList { entries: text.split(' ').map(entry).collect(), ..PeerList::default() }
}

fn lists(texts: &[&str]) -> Lists {
    Lists(texts.iter().copied().map(list).collect())
}

fn authoritative(texts: &[&str]) -> Lists {
    Lists(texts.iter().map(|text| PeerList { is_authoritative: true, ..list(text) }).collect())
}

fn ask(name: &str, n: u8, wanted: &str) -> Ask {
    let wanted = Some(list(wanted).entries.into_keys().collect());
    Ask { name: name.to_owned(), address: address(n), wanted }
}

fn force(id: u32, reason: &str) -> ControlCommand {
    ControlCommand::Remove { director: DirectorId(id), force: Some(reason.to_owned()) }
}

impl Cluster {
    fn changes(&self, roster: &mut Roster, lists: &Lists, now_ms: u64) -> Vec<(Change, u32)> {
        let changes = roster.step(&self.record.cluster, lists, now_ms);
        changes.into_iter().map(|(change, id)| (change, id.0)).collect()
    }

    fn first_changes(&self, lists: &Lists) -> Vec<(Change, u32)> {
        self.changes(&mut Roster::default(), lists, 0)
    }

    fn welcome(&self, lists: &Lists, ask: &Ask) -> Welcome {
        welcome(&self.record.cluster, Knowledge::Confirmed, lists, ask, 0)
    }

    fn drain(&mut self, id: u32) {
        self.expect_done(state(id, MemberState::Draining));
        self.expect_done(state(id, MemberState::Drained));
    }
}

#[test]
fn only_a_majority_of_complete_lists_removes_a_member() {
    let mut cluster = Cluster::of(3);
    assert_eq!(cluster.first_changes(&lists(&["1", "1 2 3", "1 2 3"])), []);
    assert_eq!(cluster.first_changes(&lists(&["1 2", "1 2", "1 2 3"])), [(Change::Drain, 3)]);
    cluster.set_down(3);
    for silent in [&["1 2 3", "1 2 3"][..], &["1 2", "1 2 3"], &["1 2"], &[], &["7 8", "7 8"]] {
        assert_eq!(cluster.first_changes(&lists(silent)), [], "{silent:?}");
    }
    let mut both = lists(&["1 2", "1 2"]);
    assert_eq!(cluster.first_changes(&both), [(Change::RemoveLost, 3)]);
    both.0[0].unresolved.insert("d3".to_owned());
    assert_eq!(cluster.first_changes(&both), []);
}

#[test]
fn members_leave_one_by_one_after_their_successors_serve() {
    let (mut cluster, mut roster) = (Cluster::of(4), Roster::default());
    let lists = lists(&["1 2 5"; 4]);
    assert_eq!(cluster.changes(&mut roster, &lists, 0), []);
    assert_eq!(cluster.changes(&mut roster, &lists, SUCCESSION_MS), [(Change::Drain, 3)]);
    cluster.join(5).unwrap();
    assert_eq!(cluster.first_changes(&lists), []);
    cluster.expect_done(state(5, MemberState::Active));
    assert_eq!(cluster.first_changes(&lists), [(Change::Drain, 3)]);
    cluster.drain(3);
    assert_eq!(cluster.first_changes(&lists), [(Change::Remove, 3)]);
}

#[test]
fn lists_undo_only_their_own_drains() {
    let (mut cluster, mut roster) = (Cluster::of(3), Roster::default());
    assert_eq!(cluster.changes(&mut roster, &lists(&["1 2"; 3]), 0), [(Change::Drain, 3)]);
    cluster.drain(2);
    cluster.drain(3);
    assert_eq!(cluster.changes(&mut roster, &lists(&["1 2 3"; 3]), 1), [(Change::Undrain, 3)]);
    assert_eq!(cluster.first_changes(&authoritative(&["1 2 3?"])), [(Change::Undrain, 2)]);
}

#[test]
fn drained_machine_serves_as_the_last_one() {
    let (mut cluster, lists) = (Cluster::of(2), authoritative(&["1? 2"]));
    assert_eq!(cluster.first_changes(&lists), [(Change::Drain, 1)]);
    cluster.drain(1);
    assert_eq!(cluster.first_changes(&lists), []);
    cluster.set_down(2);
    assert_eq!(cluster.first_changes(&lists), [(Change::Undrain, 1)]);
}

#[test]
fn only_an_authoritative_list_permits_a_recovery() {
    let cluster = Cluster::of(3).record.cluster;
    let permits = |lists: Lists| lists.permit_recovery(&cluster, &[DirectorId(2), DirectorId(3)]);
    assert!(permits(authoritative(&["1 2! 4"])));
    assert!(!permits(lists(&["1"])) && !permits(authoritative(&["1 2 3!"])));
    assert!(!permits(authoritative(&["1! 4"])), "the other side may do the same");
}

#[test]
fn empty_machine_replaces_only_a_lost_member() {
    let (mut cluster, lists) = (Cluster::of(3), lists(&["1 2 3"; 2]));
    let again = ask("d3", 3, "1 2 3");
    assert!(matches!(cluster.welcome(&lists, &again), Welcome::Refuse(_)), "the member runs");
    cluster.set_down(3);
    assert_eq!(cluster.welcome(&lists, &again), Welcome::Replace(DirectorId(3)));
    cluster.expect_done(force(3, REPLACED));
    assert_eq!(cluster.welcome(&lists, &again), Welcome::Invite);
    let for_d1 = |name, knowledge| {
        welcome(&cluster.record.cluster, knowledge, &lists, &ask(name, 1, "1 2"), 0)
    };
    assert_eq!(for_d1("d1", Knowledge::Recent), Welcome::TakeOver);
    assert!(matches!(for_d1("d1", Knowledge::Doubtful), Welcome::Refuse(_)));
    assert!(matches!(for_d1("d2", Knowledge::Recent), Welcome::Refuse(_)), "the name is taken");
}

#[test]
fn successor_completes_the_majority_of_a_pair() {
    let mut cluster = Cluster::of(2);
    cluster.set_down(2);
    let decide = |own, wanted| cluster.welcome(&lists(&[own]), &ask("d2", 3, wanted));
    assert_eq!(decide("1 3", "1 3"), Welcome::Succeed(DirectorId(2)));
    assert!(matches!(decide("1 2 3", "1 3"), Welcome::Refuse(_)));
    assert!(matches!(decide("1 3", "1 2 3"), Welcome::Refuse(_)));
}

#[test]
fn removed_machine_returns_unless_it_was_stolen_or_is_omitted() {
    let (mut cluster, listed, again) =
        (Cluster::of(3), lists(&["1 2 3"; 2]), ask("d3", 3, "1 2 3"));
    cluster.expect_done(force(3, "it is retired"));
    assert_eq!(cluster.welcome(&listed, &again), Welcome::Invite);
    assert!(matches!(cluster.welcome(&lists(&["1 2"; 2]), &again), Welcome::Refuse(_)));
    let id = cluster.join(3).unwrap() as u32;
    cluster.expect_done(force(id, STOLEN));
    for n in 10..30 {
        let id = cluster.join(n).unwrap() as u32;
        cluster.expect_done(force(id, OMITTED));
    }
    assert!(matches!(cluster.welcome(&listed, &again), Welcome::Refuse(_)));
    cluster.issue(3);
    assert_eq!(cluster.welcome(&listed, &again), Welcome::Invite);
}

#[test]
fn older_format_records_no_theft() {
    let mut cluster = Cluster::of(3);
    cluster.record.cluster.format = Format::ELEVENTH;
    cluster.expect_done(force(3, STOLEN));
    assert_eq!(cluster.record.cluster.extensions.former[0].is_stolen, None);
}

const MACHINES: u8 = 7;

struct Machine {
    list: PeerList,
    is_on: bool,
    /// The side of the partition.
    side: bool,
    was_member: bool,
    gathering: Gathering,
    roster: Roster,
}

/// Machines around one cluster, whose state each member knows while it is on the side of a majority.
struct Fleet {
    cluster: Cluster,
    machines: BTreeMap<u8, Machine>,
}

impl Fleet {
    fn member(&self, n: u8) -> Option<DirectorId> {
        self.cluster.record.cluster.members.values().find(|m| m.address == address(n)).map(|m| m.id)
    }

    fn members(&self) -> BTreeSet<u8> {
        (1..=MACHINES).filter(|n| self.member(*n).is_some()).collect()
    }

    fn reaches(&self, a: u8, b: u8) -> bool {
        let [a, b] = [a, b].map(|n| &self.machines[&n]);
        a.is_on && b.is_on && a.side == b.side
    }

    /// The lists that a member receives, if it reaches a majority.
    fn lists_at(&self, n: u8) -> Option<Lists> {
        let reached = self.members().into_iter().filter(|other| self.reaches(n, *other));
        let lists = Vec::from_iter(reached.map(|other| self.machines[&other].list.clone()));
        (2 * lists.len() > self.members().len()).then_some(Lists(lists))
    }

    fn lead(&mut self, n: u8, now_ms: u64) {
        let Some(lists) = self.lists_at(n) else { return };
        for other in self.members() {
            let (id, down) = (self.member(other).unwrap(), !self.reaches(n, other));
            let member = self.cluster.record.cluster.members.get_mut(&id).unwrap();
            member.down = down;
            member.state = match member.state {
                MemberState::Joining if !down => MemberState::Active,
                MemberState::Draining if !down => MemberState::Drained,
                state => state,
            };
        }
        for other in self.members() {
            let roster = &mut self.machines.get_mut(&other).unwrap().roster;
            let changes = self.cluster.changes(roster, &lists, now_ms);
            for (change, id) in changes.into_iter().filter(|_| other == n) {
                _ = self.cluster.propose(match change {
                    Change::Drain => state(id, MemberState::Draining),
                    Change::Undrain => state(id, MemberState::Active),
                    Change::Remove | Change::RemoveLost => force(id, OMITTED),
                });
            }
        }
    }

    fn reply(&mut self, n: u8, from: u8, ask: &Ask) -> Reply {
        let wait = || Reply::Wait(String::new());
        if !self.reaches(n, from) || !self.machines[&n].list.entries.contains_key(&ask.address) {
            return wait();
        } else if self.member(n).is_none() {
            return self.machines[&n].gathering.reply();
        }
        match self.lists_at(n).map(|lists| self.cluster.welcome(&lists, ask)) {
            Some(Welcome::Invite) => return Reply::Token(String::new()),
            Some(Welcome::Succeed(lost)) => _ = self.cluster.propose(force(lost.0, OMITTED)),
            _ => {}
        }
        wait()
    }

    /// Runs a round of a machine that is no member. Returns whether it creates a cluster.
    fn gather(&mut self, n: u8) -> bool {
        let invites = |host: &u8| {
            self.reaches(*host, n) && self.machines[host].list.entries.contains_key(&address(n))
        };
        let hosts = Vec::from_iter(self.members().into_iter().filter(invites));
        let machine = self.machines.get_mut(&n).unwrap();
        let wanted = BTreeSet::from_iter(machine.list.entries.keys().copied());
        for host in hosts {
            machine.gathering.invite(address(host));
        }
        machine.gathering.set_peers(&wanted);
        if !wanted.contains(&address(n)) {
            return false;
        }
        let ask = Ask { name: format!("d{n}"), address: address(n), wanted: Some(wanted) };
        let number = |peer| (1..=MACHINES).find(|n| address(*n) == peer).unwrap();
        let others = machine.gathering.others().into_iter();
        let replies = others.map(|peer| self.reply(number(peer), n, &ask)).collect();
        let machine = self.machines.get_mut(&n).unwrap();
        let step = machine.gathering.step(replies);
        machine.gathering.end_attempt();
        if matches!(step, Step::Join(_)) {
            machine.was_member = true;
            self.cluster.issue(n);
            self.cluster.expect_done(join(n));
        }
        step == Step::Found
    }
}

/// Each new list names one of the current members, because machines that know no member cannot learn of a cluster
/// behind a partition. The machines receive the lists late, and may skip some.
#[test]
fn changing_lists_crashes_and_partitions_never_create_a_second_cluster() {
    for seed in 0..2_000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut newest = list("1 2 3");
        let machine = |n| Machine {
            list: newest.clone(),
            is_on: true,
            side: true,
            was_member: n <= 3,
            gathering: Gathering::new(address(n), BTreeSet::new(), 0),
            roster: Roster::default(),
        };
        let machines = (1..=MACHINES).map(|n| (n, machine(n))).collect();
        let mut fleet = Fleet { cluster: Cluster::of(3), machines };
        for step in 0..400 {
            let (n, has_faults) = (rng.random_range(1..=MACHINES), step < 200);
            let is_member = fleet.member(n).is_some();
            let machine = fleet.machines.get_mut(&n).unwrap();
            machine.gathering.object(machine.was_member.then(String::new));
            match rng.random_range(0..30) {
                _ if !has_faults => {
                    (machine.list, machine.is_on, machine.side) = (newest.clone(), true, true);
                }
                0 if is_member => {
                    let listed = (1..=MACHINES).filter(|other| *other == n || rng.random_bool(0.4));
                    newest.entries = listed.map(|other| (address(other), Wish::Serve)).collect();
                }
                1 => machine.is_on = false,
                2 => machine.side = false,
                3..8 => (machine.is_on, machine.side) = (true, true),
                8..20 => machine.list = newest.clone(),
                _ => {}
            }
            if is_member {
                fleet.lead(n, step * 1_000);
            } else if machine.is_on {
                assert!(!fleet.gather(n), "seed {seed}: machine {n} creates a second cluster");
            }
        }
        let members = fleet.members().into_iter().map(address);
        assert!(members.eq(newest.entries.keys().copied()), "seed {seed}: {:?}", fleet.members());
    }
}
