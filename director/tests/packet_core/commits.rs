//! Tests the wait for a session's second copy, with a second session table as the witness.

use std::sync::{Arc, Barrier};

use holdfast_director::core::{CoreConfig, Count, DropReason, Verdict};
use holdfast_director::session::SessionTable;
use holdfast_schema::bucket::BUCKETS;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::copies::{BatchId, CopyTable};
use holdfast_schema::protection::{Commit, CommitTable, CommitVerdict, Mode, Origin, Plan};

use crate::support::packet::*;
use crate::support::*;

const THIRD: DirectorId = DirectorId(3);

pub(super) const PLAN: Plan = Plan {
    mode: Mode::Commit,
    witnesses: [[Some(OTHER), Some(THIRD)]; BUCKETS],
    repeat_ms: 4,
    ..Plan::OFF
};

pub(super) fn director(id: DirectorId) -> Lab {
    let table = Arc::new(SessionTable::seeded(4_000, 2_000, id, 1, 1).with_max_copies(64));
    let lab = Lab::with_table(table, tables_of(&cluster()), CoreConfig::for_workers(1_000, 1));
    lab.table.tick(lab.now_ns / MS);
    lab.table.set_plan(&PLAN);
    lab
}

fn syn(port: u16) -> Vec<u8> {
    Packet::tcp(at(CLIENT, port), at(VIP, WEB), SYN, 1_000, 0).bytes()
}

#[track_caller]
fn hold(lab: &mut Lab, packet: &[u8]) {
    assert_eq!(lab.process_one(packet).0, Verdict::Parked);
}

/// Returns the frames that are transmitted, and the commits that both witnesses are sent.
pub(super) fn advance(lab: &mut Lab) -> (Vec<Vec<u8>>, Vec<Commit>) {
    let mut frames = Vec::new();
    let mut sent = [Vec::new(), Vec::new()];
    lab.core.advance_commits(
        &lab.tables,
        lab.now_ns,
        &mut |frame, verdict| {
            frames.extend((verdict == Verdict::Transmit).then(|| frame.packet().to_vec()))
        },
        &mut |to, _, commits| sent[usize::from(to == THIRD)].extend(commits.cloned()),
    );
    lab.check_counters();
    let [first, second] = sent;
    assert_eq!(first, second);
    (frames, first)
}

pub(super) fn answer(lab: &Lab, witness: &Lab, commits: &[Commit]) {
    let batch = BatchId { director: lab.table.me(), boot: 1, number: 0 };
    let verdicts = commits
        .iter()
        .map(|commit| (commit.ticket, witness.table.store_commit(commit, batch).unwrap()));
    lab.table.deliver(Origin { boot: 1, worker: 0 }, verdicts.collect());
}

/// Exchanges commits and verdicts until no packet waits, and returns the transmitted frames.
fn complete(lab: &mut Lab, witness: &Lab) -> Vec<Vec<u8>> {
    let round = |_| {
        let (frames, commits) = advance(lab);
        answer(lab, witness, &commits);
        frames
    };
    let frames = (0..3).flat_map(round).collect();
    assert_eq!(lab.core.held(), 0);
    frames
}

#[test]
fn syn_and_its_retransmission_wait_for_the_first_acknowledgement() {
    let mut lab = director(ME);
    let witness = director(OTHER);
    hold(&mut lab, &syn(1));
    hold(&mut lab, &syn(1));
    let (frames, commits) = advance(&mut lab);
    assert_eq!((frames.len(), commits.len()), (0, 1));
    lab.table
        .deliver(Origin { boot: 0, worker: 0 }, vec![(commits[0].ticket, CommitVerdict::Stored)]);
    assert_eq!(advance(&mut lab).0.len(), 0, "the verdict is meant for an earlier process");
    answer(&lab, &witness, &commits);
    answer(&lab, &witness, &commits);
    let frames = advance(&mut lab).0;
    let copy = witness.table.copy(&commits[0].record.key).unwrap();
    assert_eq!(frames.len(), 2);
    assert_eq!(copy.record.reply.destination(), verified_endpoints(&frames[0]).0.into());
    assert_eq!(lab.sent(&syn(1)), frames[0]);
}

#[test]
fn commits_are_batched_behind_an_outstanding_one_and_repeated() {
    let mut lab = director(ME);
    let mut tickets = |port: Option<u16>, ms| {
        port.inspect(|port| hold(&mut lab, &syn(*port)));
        lab.advance_ms(ms);
        Vec::from_iter(advance(&mut lab).1.iter().map(|commit| commit.ticket))
    };
    assert_eq!(tickets(Some(1), 0), [0]);
    assert!(tickets(Some(2), 0).is_empty());
    assert_eq!(tickets(Some(3), 1), [1, 2]);
    assert_eq!(tickets(None, 3), [0]);
    assert_eq!(tickets(None, 1), [1, 2]);
}

#[test]
fn worker_that_is_behind_collects_commits_for_longer() {
    let mut lab = director(ME);
    lab.core.note_received(0, holdfast_director::core::BATCH);
    for (port, ms, commits) in [(1, 2, 1), (2, 1, 0), (3, 1, 2)] {
        hold(&mut lab, &syn(port));
        lab.advance_ms(ms);
        assert_eq!(advance(&mut lab).1.len(), commits);
    }
}

#[test]
fn split_syn_reaches_one_backend_from_one_port() {
    for is_witness in [false, true] {
        let mut first = director(ME);
        let mut second = director(OTHER);
        let third = director(THIRD);
        hold(&mut first, &syn(1));
        let original = complete(&mut first, if is_witness { &second } else { &third });
        // The second director would now choose another LIP.
        hold(&mut second, &syn(2));
        complete(&mut second, &first);
        hold(&mut second, &syn(1));
        assert_eq!(complete(&mut second, &third), original);
        let key = first.table.session_of(at(CLIENT, 1), at(VIP, WEB)).key;
        assert_eq!(third.table.copy(&key).unwrap().record.owner, OTHER);
    }
}

#[test]
fn concurrent_witness_threads_store_one_of_two_competing_commits() {
    let competing = [ME, OTHER].map(|id| {
        let mut lab = director(id);
        (1..=32).for_each(|port| hold(&mut lab, &syn(port)));
        (BatchId { director: id, boot: 1, number: 0 }, advance(&mut lab).1)
    });
    assert_eq!(competing[0].1[0].record.reply, competing[1].1[0].record.reply);
    for _ in 0..200 {
        let table = &director(THIRD).table;
        let start = &Barrier::new(2);
        let [first, second] = std::thread::scope(|scope| {
            let threads = competing.each_ref().map(|(batch, commits)| {
                let is_stored = move |commit| {
                    start.wait();
                    table.store_commit(commit, *batch) == Some(CommitVerdict::Stored)
                };
                scope.spawn(move || Vec::from_iter(commits.iter().map(is_stored)))
            });
            threads.map(|thread| thread.join().unwrap())
        });
        assert!(first.iter().zip(&second).all(|(first, second)| first != second));
    }
}

#[test]
fn survivor_uses_its_own_copy_of_a_split_syn() {
    let mut first = director(ME);
    let mut survivor = director(OTHER);
    hold(&mut first, &syn(1));
    let original = complete(&mut first, &survivor);
    survivor.table.set_plan(&Plan { mode: Mode::Forward, ..Plan::OFF });
    survivor.sent(&syn(2));
    hold(&mut survivor, &syn(1));
    assert_eq!(advance(&mut survivor), (original, vec![]));
}

#[test]
fn first_datagrams_keep_their_order() {
    let mut lab = director(ME);
    let witness = director(OTHER);
    for n in 0..3 {
        hold(&mut lab, &Packet::udp(at(CLIENT, 1), at(VIP, DNS)).payload(&[n; 900]).bytes());
    }
    assert_eq!(
        Vec::from_iter(complete(&mut lab, &witness).iter().map(|frame| frame[900])),
        [0, 1, 2]
    );
}

#[test]
fn packets_from_a_pause_are_forwarded_only_if_syns_still_arrive() {
    for still_arrive in [false, true] {
        let mut lab = director(ME);
        hold(&mut lab, &syn(1));
        for mode in [Mode::Pause, Mode::Forward] {
            lab.table.set_plan(&Plan { mode, may_have_moved: true, ..Plan::OFF });
            lab.advance_ms(400);
            assert_eq!(advance(&mut lab), (vec![], vec![]));
        }
        if still_arrive {
            drop(lab.sent(&syn(2)))
        } else {
            lab.advance_ms(700)
        }
        assert_eq!(advance(&mut lab).0.len(), usize::from(still_arrive));
        assert_eq!(lab.counters().count(Count::OpenedUnprotected), 2 * u64::from(still_arrive));
        assert_eq!(lab.counters().dropped(DropReason::CommitTimeout), u64::from(!still_arrive));
    }
}

#[test]
fn full_witness_refuses_and_keeps_its_copies() {
    let mut lab = director(ME);
    let mut witness = director(OTHER);
    witness.table = Arc::new(SessionTable::seeded(100, 50, OTHER, 1, 1).with_max_copies(1));
    (1..=2).for_each(|port| hold(&mut lab, &syn(port)));
    let commits = advance(&mut lab).1;
    answer(&lab, &witness, &commits);
    assert_eq!((advance(&mut lab).0.len(), lab.core.held()), (1, 1));
    assert!(witness.table.copy(&commits[0].record.key).is_some() && !witness.table.has_room());
}

#[test]
fn witness_that_never_answers_is_reported() {
    let mut lab = director(ME);
    hold(&mut lab, &syn(1));
    let reported_ms = (1..1_000).find(|_| {
        lab.advance_ms(1);
        advance(&mut lab);
        lab.table.take_overdue().is_some()
    });
    assert!(matches!(reported_ms, Some(750..760)), "{reported_ms:?}");
}

#[test]
fn syn_beyond_the_queue_is_dropped_and_its_retransmission_waits() {
    let mut lab = director(ME);
    (1..=256).for_each(|port| hold(&mut lab, &syn(port)));
    assert_eq!(lab.process_one(&syn(300)).0, Verdict::Drop(DropReason::CommitQueueFull));
    lab.core.discard_waiting(DropReason::Stale);
    advance(&mut lab);
    assert_eq!(lab.table.stats().sessions, 0);
    hold(&mut lab, &syn(300));
}

#[test]
fn syns_still_wait_during_a_flood_of_datagrams() {
    let mut lab = director(ME);
    lab.table.set_plan(&Plan { mode: Mode::Forward, ..PLAN });
    for port in 1..1_200 {
        lab.process_one(&Packet::udp(at(CLIENT, port), at(VIP, DNS)).bytes());
    }
    assert!(lab.table.half_open().is_flooded());
    lab.table.set_plan(&PLAN);
    hold(&mut lab, &syn(1));
}

#[test]
fn only_answered_handshakes_count_as_a_flood() {
    for is_answered in [false, true] {
        let mut lab = director(ME);
        lab.table.set_plan(&Plan { mode: Mode::Forward, ..PLAN });
        for port in 2..1_200 {
            let (local, backend) = verified_endpoints(&lab.sent(&syn(port)));
            if is_answered {
                lab.process_one(&Packet::tcp(backend, local, SYN | ACK, 5_000, 1_001).bytes());
            }
        }
        assert!(lab.table.half_open().is_flooded());
        lab.table.set_plan(&PLAN);
        lab.process_one(&syn(1));
        assert_eq!(lab.counters().count(Count::OpenedInFlood), u64::from(is_answered));
        assert_eq!(lab.core.held(), u32::from(!is_answered));
    }
}
