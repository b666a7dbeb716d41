//! Drives one member's life with scripted facts and events.

use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{
    ControlCommand, ControlOutcome, DirectorId, ExtensionCommand, Refusal, RefusalCode, ReplicaId,
};
use holdfast_schema::format::Format;

use super::*;
use crate::codec::wire::LogState;
use crate::control::tests::Cluster;

const ME: DirectorId = DirectorId(1);
const OTHER: DirectorId = DirectorId(2);

struct Case {
    cluster: Cluster,
    life: Life,
    now: Duration,
    running: Vec<DirectorId>,
    voters: Vec<DirectorId>,
}

impl Case {
    fn new(members: u8, incarnation: u64) -> Case {
        let mut cluster = Cluster::of(members);
        cluster.record.cluster.format = Format::NEWEST;
        let me = &cluster.record.cluster.members[&ME];
        let run = Run {
            me: ME,
            incarnation,
            address: me.address,
            connected: me.connected.clone(),
            replica: Some(me.replica),
            unclean: false,
        };
        let all = Vec::from_iter(cluster.record.cluster.members.keys().copied());
        let voters = if members == 2 { vec![ME] } else { all.clone() };
        Case {
            cluster,
            life: Life::new(run, Vec::new()),
            now: Duration::ZERO,
            running: all,
            voters,
        }
    }

    fn serving(members: u8) -> Case {
        let mut case = Case::new(members, 1);
        assert_eq!(
            (case.step(None), case.life.state()),
            (vec![Action::Serve(None)], State::Serving)
        );
        case
    }

    fn step(&mut self, event: impl Into<Option<Event>>) -> Vec<Action> {
        let view = Arc::new(View::of(&self.cluster.record));
        let voters =
            Voters { is_control: true, count: self.voters.len(), members: self.voters.clone() };
        let facts = Facts {
            now: self.now,
            view: &view,
            leader: Some(self.voters[0]),
            replica: view.cluster.control.replica(ME),
            generation: view.cluster.control.generation,
            is_caught_up: true,
            is_steady: true,
            has_failed: false,
            is_running: &|id| self.running.contains(&id),
            voters: &|| vec![voters.clone()],
        };
        self.life.step(&facts, event.into())
    }

    /// Takes a step whose only action must be a proposal.
    fn proposal(&mut self, event: impl Into<Option<Event>>) -> ControlCommand {
        match &self.step(event)[..] {
            [Action::Propose(command, _)] => command.clone(),
            other => panic!("expected a proposal: {other:?}"),
        }
    }

    /// Refuses the start, and reports that a peer has recorded boot count 5 at this port.
    fn refuse_start(&mut self, port: u16) -> Vec<Action> {
        let (started, code) = (self.proposal(None), RefusalCode::NotAllowed);
        let refusal = Refusal { code, message: "refused".into(), hint: String::new() };
        let actions = self.step(Event::Outcome(started, Ok(ControlOutcome::Refused(refusal))));
        assert!(
            matches!(actions[..], [Action::ReadLogs(Purpose::Start, _)])
                && self.life.state() == State::Reverted
        );
        let mut known = self.cluster.record.cluster.members[&ME].clone();
        known.incarnation = 5;
        known.address.set_port(port);
        let log = LogState {
            replica: 2,
            generation: 1,
            term: 1,
            index: 9,
            applied: 9,
            voters: Vec::new(),
            requests: Vec::new(),
        };
        let peers = vec![PeerLog { log, incarnation: 1, members: vec![known] }];
        self.step(Event::Logs(Purpose::Start, Logs { own: None, peers }))
    }
}

fn done(command: ControlCommand, number: Option<u64>) -> Event {
    Event::Outcome(command, Ok(ControlOutcome::Done { revision: 0, membership_epoch: 0, number }))
}

#[test]
fn restarted_member_serves_only_after_its_start_is_recorded() {
    let mut case = Case::new(3, 2);
    let started = case.proposal(None);
    assert_eq!((case.step(None), case.life.state()), (Vec::new(), State::Joining));
    assert_eq!(case.step(done(started, Some(7))), [Action::Serve(Some(ReplicaId(7)))]);
    assert_eq!(case.life.state(), State::Serving);
}

#[test]
fn reverted_disk_restarts_above_the_recorded_boot_count() {
    let actions = Case::new(3, 2).refuse_start(7000);
    let [Action::End(End::Restart(restart))] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!(
        (restart.boot_count, restart.discards_sessions, restart.discards_log),
        (5, true, true)
    );
}

#[test]
fn copied_disk_yields_only_to_a_running_machine() {
    for (is_running, state) in [(true, State::Removed), (false, State::Restarting)] {
        let mut case = Case::new(3, 2);
        assert!(matches!(case.refuse_start(7001)[..], [Action::Probe(_)]));
        case.step(Event::Probed(is_running));
        assert_eq!(case.life.state(), state);
    }
}

#[test]
fn removal_is_final() {
    let mut case = Case::serving(3);
    assert!(matches!(case.step(Event::Removed(OTHER))[..], [Action::End(End::Removed(_))]));
    assert_eq!((case.step(Event::TakeOver), case.life.deadline()), (Vec::new(), None));
    assert_eq!(
        (case.step(Event::Stop), case.life.state()),
        (vec![Action::Stopped(true)], State::Removed)
    );
}

#[test]
fn member_that_no_majority_needs_stops_at_once() {
    assert_eq!(Case::serving(3).step(Event::Stop), [Action::Stopped(true)]);
}

#[test]
fn needed_voter_stops_only_after_its_vote_has_moved() {
    for moves in [true, false] {
        let mut case = Case::serving(4);
        case.voters.pop();
        case.running.retain(|id| *id != OTHER);
        let stop = case.proposal(Event::Stop);
        assert_eq!(stop, ControlCommand::Extension(ExtensionCommand::Stop(ME, 1)));
        case.cluster.expect_done(stop.clone());
        assert_eq!((case.step(done(stop, None)), case.life.state()), (Vec::new(), State::Stopping));
        if moves {
            case.voters[0] = DirectorId(4)
        } else {
            case.now += Duration::from_secs(3)
        }
        assert!(case.step(None).contains(&Action::Stopped(moves)));
    }
}

#[test]
fn take_over_is_refused_while_the_other_director_responds() {
    let mut case = Case::serving(2);
    case.running = vec![ME];
    for responds in [true, false] {
        assert_eq!(case.step(Event::TakeOver), [Action::Contact(Purpose::TakeOver, OTHER)]);
        match &case.step(Event::Contacted(Purpose::TakeOver, responds))[..] {
            [Action::TookOver(Err(_))] => assert!(responds),
            actions => assert!(!responds && actions == [Action::Recreate(Recreation::TakeOver)]),
        }
    }
    assert_eq!(case.life.state(), State::TakingOver);
}
