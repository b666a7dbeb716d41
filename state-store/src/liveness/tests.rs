//! Tests failure detection by running the detectors of several directors in one thread. Every 100 ms of simulated time,
//! each running detector sends a heartbeat to every other detector, and the test decides which heartbeats are lost.

use proptest::prelude::*;

use super::*;

const HEARTBEAT_MS: u64 = 100;

struct Cluster {
    now_ms: u64,
    sequence: u64,
    cores: Vec<Liveness>,
    incarnations: Vec<u64>,
    committed: Vec<CommittedMember>,
    frozen: Vec<bool>,
}

fn id(index: usize) -> DirectorId {
    DirectorId(index as u32 + 1)
}

impl Cluster {
    fn new(count: usize) -> Cluster {
        let committed: Vec<CommittedMember> = (0..count)
            .map(|i| CommittedMember { director: id(i), incarnation: 1, down: false })
            .collect();
        let cores = (0..count)
            .map(|i| {
                let mut core = Liveness::new(id(i), Timing::default(), 0);
                core.set_members(0, committed.iter().copied());
                core
            })
            .collect();
        let (frozen, incarnations) = (vec![false; count], vec![1; count]);
        Cluster { now_ms: 0, sequence: 0, cores, incarnations, committed, frozen }
    }

    /// Runs one round of heartbeats. `passes(from, to)` decides which of them arrive.
    fn send_heartbeats(&mut self, passes: &dyn Fn(usize, usize) -> bool) {
        self.now_ms += HEARTBEAT_MS;
        self.sequence += 1;
        for from in (0..self.cores.len()).filter(|&i| !self.frozen[i]).collect::<Vec<_>>() {
            self.cores[from].advance(self.now_ms);
            let views = self.cores[from].views(self.now_ms);
            for to in (0..self.cores.len()).filter(|&to| to != from) {
                if !self.frozen[to] && passes(from, to) {
                    let incarnation = self.incarnations[from];
                    let sender = id(from);
                    self.cores[to].on_heartbeat(
                        self.now_ms,
                        sender,
                        incarnation,
                        self.sequence,
                        &views,
                    );
                }
            }
        }
    }

    /// Runs the cluster for `for_ms`, and returns the verdicts that `leader` reached, each with its time. If `commit`
    /// is set, the verdicts are also committed.
    fn run(
        &mut self,
        for_ms: u64,
        leader: usize,
        commit: bool,
        passes: &dyn Fn(usize, usize) -> bool,
    ) -> Vec<(u64, Decision)> {
        let (start, mut decisions) = (self.now_ms, Vec::new());
        while self.now_ms < start + for_ms {
            self.send_heartbeats(passes);
            if self.frozen[leader] {
                continue;
            }
            for decision in self.cores[leader].evaluate(self.now_ms) {
                decisions.push((self.now_ms - start, decision));
                if commit {
                    self.commit(&decision);
                }
            }
        }
        decisions
    }

    fn commit(&mut self, decision: &Decision) {
        for member in self.committed.iter_mut().filter(|m| m.director == decision.director) {
            member.down = decision.verdict == Verdict::Down;
        }
        for (core, _) in self.cores.iter_mut().zip(&self.frozen).filter(|(_, frozen)| !**frozen) {
            core.set_members(self.now_ms, self.committed.iter().copied());
        }
    }
}

fn verdicts(decisions: &[(u64, Decision)]) -> Vec<(u32, Verdict)> {
    decisions.iter().map(|(_, j)| (j.director.0, j.verdict)).collect()
}

const ALL: &dyn Fn(usize, usize) -> bool = &|_, _| true;

#[test]
fn no_member_is_declared_down_in_healthy_cluster() {
    let mut cluster = Cluster::new(5);
    assert_eq!(cluster.run(10_000, 0, true, ALL), []);
}

#[test]
fn member_is_declared_down_without_heartbeats_and_up_when_they_resume() {
    let mut cluster = Cluster::new(3);
    cluster.run(2_000, 0, true, ALL);
    cluster.frozen[2] = true;
    let decisions = cluster.run(2_000, 0, true, ALL);
    assert_eq!(verdicts(&decisions), [(3, Verdict::Down)]);
    assert!((1_000..=1_200).contains(&decisions[0].0), "{decisions:?}");
    cluster.frozen[2] = false;
    let decisions = cluster.run(2_000, 0, true, ALL);
    assert_eq!(verdicts(&decisions), [(3, Verdict::Up)]);
    assert!(decisions[0].0 <= 300, "{decisions:?}");
}

/// The last reports of directors 1 and 2 name heartbeats that are older than their own.
#[test]
fn failed_observers_do_not_outvote_the_leader() {
    let mut cluster = Cluster::new(4);
    cluster.run(2_000, 3, true, ALL);
    cluster.frozen[..2].fill(true);
    let decisions = cluster.run(2_000, 3, true, ALL);
    assert_eq!(verdicts(&decisions), [(1, Verdict::Down), (2, Verdict::Down)]);
}

/// A member is reported as silent (its heartbeats are overdue) long before it is declared down. A stall of the
/// observing director must not make a member appear silent.
#[test]
fn member_with_overdue_heartbeats_is_reported_as_silent() {
    let mut cluster = Cluster::new(3);
    for _ in 0..5 {
        cluster.send_heartbeats(&|_, _| true);
    }
    let silent = |cluster: &Cluster, later_ms| cluster.cores[0].silent(cluster.now_ms + later_ms);
    assert_eq!(silent(&cluster, 100), []);
    assert_eq!(silent(&cluster, 250), [], "the observer itself was stalled");
    cluster.frozen[2] = true;
    for _ in 0..2 {
        cluster.send_heartbeats(&|_, _| true);
    }
    assert_eq!(silent(&cluster, 0), [id(2)]);
}

#[test]
fn silent_restarted_or_down_member_ends_steadiness() {
    let mut cluster = Cluster::new(3);
    let steady_after = |cluster: &mut Cluster, ms, passes: &dyn Fn(usize, usize) -> bool| {
        cluster.run(ms, 0, false, passes);
        cluster.cores[0].is_steady(cluster.now_ms)
    };
    assert!(steady_after(&mut cluster, 200, ALL));
    assert!(!steady_after(&mut cluster, 200, &|from, to| (from, to) != (2, 0)));
    assert!(steady_after(&mut cluster, 100, ALL));
    assert!(!steady_after(&mut cluster, 600, &|from, to| (from, to) != (2, 1)), "as reported");
    for (incarnation, verdict, expected) in
        [(1, Verdict::Down, false), (1, Verdict::Up, true), (2, Verdict::Up, false)]
    {
        cluster.committed[2].incarnation = incarnation;
        cluster.commit(&Decision { director: id(2), incarnation, verdict });
        assert_eq!(steady_after(&mut cluster, 200, ALL), expected, "{incarnation} {verdict:?}");
    }
}

#[test]
fn one_way_link_failure_does_not_mark_member_down() {
    let mut cluster = Cluster::new(3);
    cluster.run(2_000, 0, true, ALL);
    // The leader receives nothing from the third director, but the second director receives all heartbeats.
    assert_eq!(cluster.run(10_000, 0, true, &|from, to| (from, to) != (2, 0)), []);
    // The third director receives all heartbeats, but its own heartbeats are all lost, so it is declared down.
    let decisions = cluster.run(2_000, 0, true, &|from, _| from != 2);
    assert_eq!(verdicts(&decisions), [(3, Verdict::Down)]);
    // Only one of the two other directors receives the third director's heartbeats again. That is not a majority, so
    // the third director stays down.
    assert_eq!(cluster.run(3_000, 0, true, &|from, to| (from, to) != (2, 0)), []);
    assert_eq!(verdicts(&cluster.run(3_000, 0, true, ALL)), [(3, Verdict::Up)]);
}

#[test]
fn stalled_observer_declares_no_member_down() {
    for stalled in [0, 1] {
        let mut cluster = Cluster::new(3);
        cluster.run(2_000, 0, false, ALL);
        cluster.frozen[stalled] = true;
        cluster.run(10_000, 0, false, ALL);
        cluster.frozen[stalled] = false;
        // Evaluate liveness right after the stall, before any heartbeat has arrived.
        let now_ms = cluster.now_ms + 50;
        let decisions = cluster.cores[stalled].evaluate(now_ms);
        assert_eq!(decisions, [], "the director at index {stalled} stalled");
        cluster.now_ms = now_ms;
        let decisions = cluster.run(3_000, stalled, false, ALL);
        assert_eq!(decisions, [], "the director at index {stalled} stalled");
    }
}

#[test]
fn peer_failure_during_stall_is_detected_after_resuming() {
    let mut cluster = Cluster::new(2);
    cluster.run(2_000, 0, true, ALL);
    cluster.frozen = vec![true, true];
    cluster.run(5_000, 0, true, ALL);
    cluster.frozen[0] = false;
    let decisions = cluster.run(3_000, 0, true, ALL);
    assert_eq!(verdicts(&decisions), [(2, Verdict::Down)]);
    assert!((500..=1_300).contains(&decisions[0].0), "{decisions:?}");
}

#[test]
fn down_member_stays_down_after_observer_stall() {
    let mut cluster = Cluster::new(2);
    cluster.run(1_000, 0, true, ALL);
    cluster.frozen[1] = true;
    assert_eq!(verdicts(&cluster.run(3_000, 0, true, ALL)), [(2, Verdict::Down)]);
    cluster.frozen[0] = true;
    cluster.run(5_000, 0, true, ALL);
    cluster.frozen[0] = false;
    assert_eq!(cluster.run(5_000, 0, true, ALL), []);
}

#[test]
fn two_simultaneous_failures_are_both_detected() {
    let mut cluster = Cluster::new(3);
    cluster.run(2_000, 0, true, ALL);
    cluster.frozen = vec![false, true, true];
    let mut decisions = verdicts(&cluster.run(3_000, 0, true, ALL));
    decisions.sort_by_key(|(director, _)| *director);
    assert_eq!(decisions, [(2, Verdict::Down), (3, Verdict::Down)]);
}

#[test]
fn leader_alone_declares_peer_down_or_up_in_cluster_of_two() {
    let mut cluster = Cluster::new(2);
    cluster.run(2_000, 0, true, ALL);
    let decisions = cluster.run(3_000, 0, true, &|from, to| (from, to) != (1, 0));
    assert_eq!(verdicts(&decisions), [(2, Verdict::Down)]);
    assert_eq!(verdicts(&cluster.run(2_000, 0, true, ALL)), [(2, Verdict::Up)]);
}

#[test]
fn leader_marked_down_is_declared_up_again() {
    let mut cluster = Cluster::new(3);
    cluster.run(1_000, 0, true, ALL);
    cluster.committed[0].down = true;
    let committed = cluster.committed.clone();
    cluster.cores[0].set_members(cluster.now_ms, committed.iter().copied());
    assert_eq!(verdicts(&cluster.run(1_000, 0, true, ALL)), [(1, Verdict::Up)]);
    // In a cluster of one there is no other observer, so the leader declares itself up.
    let mut alone = Cluster::new(1);
    alone.committed[0].down = true;
    let committed = alone.committed.clone();
    alone.cores[0].set_members(0, committed.iter().copied());
    assert_eq!(verdicts(&alone.run(1_000, 0, true, ALL)), [(1, Verdict::Up)]);
}

#[test]
fn new_member_gets_time_for_first_heartbeat() {
    let mut cluster = Cluster::new(3);
    cluster.frozen[2] = true;
    let decisions = cluster.run(4_000, 0, true, ALL);
    assert_eq!(verdicts(&decisions), [(3, Verdict::Down)]);
    assert!((3_000..=3_200).contains(&decisions[0].0), "{decisions:?}");
}

#[test]
fn heartbeats_from_earlier_boot_are_ignored() {
    let mut cluster = Cluster::new(3);
    cluster.run(1_000, 0, true, ALL);
    // The third director's second incarnation is committed, but only heartbeats of its first incarnation arrive.
    cluster.committed[2].incarnation = 2;
    cluster.committed[2].down = true;
    let committed = cluster.committed.clone();
    for core in &mut cluster.cores {
        core.set_members(cluster.now_ms, committed.iter().copied());
    }
    assert_eq!(cluster.run(2_000, 0, true, ALL), []);
    cluster.incarnations[2] = 2;
    let decisions = cluster.run(1_000, 0, true, ALL);
    assert_eq!(verdicts(&decisions), [(3, Verdict::Up)]);
    assert_eq!(decisions[0].1.incarnation, 2);
    // A late heartbeat of the first incarnation does not replace the heartbeat of the second incarnation.
    let now_ms = cluster.now_ms;
    cluster.cores[0].on_heartbeat(now_ms, id(2), 1, 1 << 40, &[]);
    assert_eq!(cluster.cores[0].last_heartbeat(now_ms, id(2)), Some((0, 2)));
}

#[test]
fn uncommitted_verdict_is_repeated_at_intervals() {
    let mut cluster = Cluster::new(2);
    cluster.run(1_000, 0, false, ALL);
    cluster.frozen[1] = true;
    let decisions = cluster.run(3_000, 0, false, ALL);
    assert!((3..=5).contains(&decisions.len()), "{decisions:?}");
}

#[test]
fn heartbeats_from_non_members_are_ignored() {
    let mut core = Liveness::new(id(0), Timing::default(), 0);
    assert!(!core.on_heartbeat(10, id(1), 1, 1, &[]));
    assert_eq!(core.last_heartbeat(10, id(1)), None);
}

#[test]
fn older_heartbeat_does_not_replace_newer_observations() {
    let mut core = Liveness::new(id(0), Timing::default(), 0);
    let committed = |i| CommittedMember { director: id(i), incarnation: 1, down: false };
    core.set_members(0, (0..3).map(committed));
    let view = |observation| [View { subject: id(2), incarnation: 1, observation }];
    core.on_heartbeat(100, id(1), 1, 2, &view(Observation::Missed));
    core.on_heartbeat(110, id(1), 1, 1, &view(Observation::Received(0)));
    let subject = &core.members[&id(2)];
    assert_eq!(core.observation(110, id(1), id(2), subject), Observation::Missed);
    core.reconnected(id(1));
    core.on_heartbeat(120, id(1), 1, 1, &view(Observation::Received(0)));
    let subject = &core.members[&id(2)];
    assert_eq!(core.observation(130, id(1), id(2), subject), Observation::Received(10));
}

proptest! {
    /// Whichever director stalls, and for however long, no running director is declared down while its heartbeats reach
    /// all the others.
    #[test]
    fn stalls_never_cause_running_members_to_be_declared_down(
        count in 2usize..6,
        stalls in proptest::collection::vec((0usize..6, 1u64..40, 1u64..40), 1..6),
    ) {
        let mut cluster = Cluster::new(count);
        cluster.run(2_000, 0, false, ALL);
        for (stalled, asleep, awake) in stalls {
            let stalled = stalled % count;
            let leader = (stalled + 1) % count;
            cluster.frozen[stalled] = true;
            let decisions = cluster.run(asleep * HEARTBEAT_MS, leader, false, ALL);
            prop_assert!(decisions.iter().all(|(_, j)| j.director == id(stalled)), "{decisions:?}");
            cluster.frozen[stalled] = false;
            let decisions = cluster.run(awake * HEARTBEAT_MS, stalled, false, ALL);
            prop_assert!(decisions.is_empty(), "{decisions:?}");
        }
    }

    /// A director that stops sending heartbeats is declared down exactly once, within 1.3 s. The test covers clusters
    /// of three to five directors, in which any one link may be cut in one direction.
    #[test]
    fn silent_member_is_detected_in_time(count in 3usize..6, silent in 1usize..6, cut in (0usize..6, 0usize..6)) {
        let silent = 1 + silent % (count - 1);
        let cut = (cut.0 % count, cut.1 % count);
        let mut cluster = Cluster::new(count);
        let passes = move |from: usize, to: usize| (from, to) != cut;
        let early = cluster.run(3_500, 0, true, &passes);
        // The cut link alone causes no verdict. Even with three directors, only one of the two observers misses the
        // heartbeats, which is not a majority.
        prop_assert!(early.is_empty(), "{early:?}");
        cluster.frozen[silent] = true;
        let decisions = cluster.run(1_500, 0, true, &passes);
        let of_silent: Vec<_> = decisions.iter().filter(|(_, j)| j.director == id(silent)).collect();
        prop_assert_eq!(of_silent.len(), 1, "{:?}", decisions);
        prop_assert_eq!(of_silent[0].1.verdict, Verdict::Down);
        prop_assert!(of_silent[0].0 <= 1_300, "{decisions:?}");
    }
}
