//! Tests that idle groups become quiescent, and that they wake up in time. There are no heartbeats between directors
//! here. Instead, the tests report to each driver whether the cluster is *steady*, meaning that all members are up and in
//! contact.

use super::*;

/// The average time that a director needs to notice a silent peer, in milliseconds.
const NOTICE_MS: u64 = 230;

impl World {
    fn set_steady(&mut self, steady: bool) {
        (0..3).for_each(|at| self.input(at, Input::Steady(steady)));
    }

    /// Asserts that all replicas become quiescent with the same state, and then send nothing.
    #[track_caller]
    fn assert_quiesces(&mut self) {
        self.set_steady(true);
        // Wait more than ten seconds, because a leader keeps a prepared snapshot that long and cannot become quiescent
        // before then.
        self.run_ms(15_000);
        let messages = self.messages;
        self.run_ms(60_000);
        assert_eq!(self.messages, messages);
        let leader = self.leader().unwrap();
        for at in 0..3 {
            assert_eq!(self.driver(at).next_deadline(), Duration::MAX);
            assert_eq!(self.progress(at).leader, self.directors[leader].replica);
            assert_eq!(self.progress(at).applied, self.progress(leader).applied);
        }
    }

    /// Runs for three seconds, and asserts that no replica loses contact with the leader.
    #[track_caller]
    fn assert_keeps_leader(&mut self) {
        let leader = self.progress(0).leader;
        for _ in 0..3_000 {
            self.run_ms(1);
            assert!((0..3).all(|at| self.progress(at).leader == leader));
        }
    }
}

/// Runs a test on several quiescent groups. The test gets the indexes of the leader and of the two followers.
fn with_quiescent_group(test: impl Fn(&mut World, [usize; 3])) {
    for seed in 0..10 {
        let mut world = World::new(seed, true);
        world.assert_converges();
        world.assert_quiesces();
        let leader = world.leader().unwrap();
        test(&mut world, [leader, (leader + 1) % 3, (leader + 2) % 3]);
    }
}

#[test]
fn proposal_commits_at_once_without_election() {
    with_quiescent_group(|world, [leader, follower, _]| {
        let applied = world.progress(leader).applied;
        world.propose(1);
        world.run_ms(30);
        assert_eq!(world.progress(follower).applied, applied + 1);
        world.assert_keeps_leader();
        world.assert_quiesces();
    });
}

#[test]
fn woken_follower_wakes_leader_without_election() {
    with_quiescent_group(|world, [_, follower, _]| {
        world.input(follower, Input::Steady(false));
        world.assert_keeps_leader();
        world.assert_quiesces();
    });
}

#[test]
fn isolated_leader_is_replaced_within_longest_election_timeout() {
    with_quiescent_group(|world, [leader, a, b]| {
        let term = world.progress(leader).term;
        world.cut_link(leader, a);
        world.cut_link(leader, b);
        world.run_ms(NOTICE_MS);
        world.set_steady(false);
        world.run_ms(1_000 - NOTICE_MS);
        assert!(!world.progress(leader).is_leader);
        assert!(world.progress(a).term > term && world.progress(b).term > term);
        world.assert_converges();
        world.assert_quiesces();
    });
}

#[test]
fn isolated_leader_confirms_no_read() {
    with_quiescent_group(|world, [leader, a, b]| {
        for is_isolated in [false, true] {
            let (reply, mut confirmed) = oneshot::channel();
            world.input(leader, Input::Confirm(GROUP, reply));
            world.run_ms(5_000);
            assert_eq!(confirmed.try_recv().is_err(), is_isolated);
            world.cut_link(leader, a);
            world.cut_link(leader, b);
        }
        assert!(!world.progress(leader).is_leader);
    });
}

#[test]
fn unnoticed_restart_wakes_the_group() {
    with_quiescent_group(|world, [leader, follower, _]| {
        for at in [follower, leader] {
            world.crash(at, false, false);
            world.run_ms(1_001);
            world.assert_quiesces();
        }
    });
}

/// Only the follower with the shorter log notices the loss of the leader. That follower cannot win an election, so it
/// must wake the other follower.
#[test]
fn lagging_candidate_wakes_the_follower_that_can_win() {
    with_quiescent_group(|world, [leader, lagging, current]| {
        world.cut_link(leader, lagging);
        world.propose(1);
        world.run_ms(3_000);
        world.cut_link(leader, current);
        world.input(lagging, Input::Steady(false));
        world.run_ms(2_500);
        assert!(world.progress(current).is_leader);
    });
}

#[test]
fn follower_with_stalled_disk_keeps_leader_awake() {
    with_quiescent_group(|world, [leader, follower, _]| {
        world.directors[follower].stalled_until = world.now + Duration::from_secs(4);
        world.propose(1);
        world.assert_keeps_leader();
        assert!(!world.driver(leader).is_quiescent());
        world.assert_quiesces();
    });
}

#[test]
fn leader_with_stalled_disk_transfers_leadership() {
    with_quiescent_group(|world, [leader, ..]| {
        world.directors[leader].stalled_until = world.now + Duration::from_secs(10);
        world.propose(1);
        world.run_ms(8_000);
        assert!(world.leader().is_some_and(|new| new != leader));
        world.assert_quiesces();
    });
}

#[test]
fn lost_offer_or_acceptance_is_repeated() {
    with_quiescent_group(|world, [leader, a, b]| {
        let id = |at: usize| world.directors[at].id;
        let lost = [(id(leader), id(a)), (id(b), id(leader))];
        world.propose(1);
        world.run_ms(900);
        world.cut.extend(lost);
        world.run_ms(300);
        assert!(!world.driver(leader).is_quiescent());
        world.cut.clear();
        world.assert_keeps_leader();
        world.assert_quiesces();
    });
}

/// Imitates a replica from an older release that lacks quiescence. The test gives that replica `Input::Steady(false)`,
/// which keeps it awake.
#[test]
fn replica_without_quiescence_keeps_getting_heartbeats() {
    with_quiescent_group(|world, [leader, follower, _]| {
        for older in [leader, follower] {
            world.input(older, Input::Steady(false));
            world.assert_keeps_leader();
            assert!(!world.driver(leader).is_quiescent() && !world.driver(older).is_quiescent());
            world.assert_quiesces();
        }
    });
}

#[test]
fn resigning_leader_transfers_at_once() {
    with_quiescent_group(|world, [leader, ..]| {
        world.input(leader, Input::Resign);
        world.run_ms(50);
        assert!(world.leader().is_some_and(|new| new != leader));
        world.assert_quiesces();
    });
}

#[test]
fn voters_follow_membership_and_learner_notices_lost_leader() {
    with_quiescent_group(|world, [leader, learner, removed]| {
        let routes = Arc::new(world.routes());
        world.members.lock().remove(removed);
        world.input(leader, Input::Members(routes));
        world.run_ms(5_000);
        assert_eq!(world.driver(learner).states()[0].conf().voters, [leader as u64 + 1]);
        assert!(world.driver(learner).is_quiescent());
        world.cut_link(leader, learner);
        world.run_ms(NOTICE_MS);
        world.set_steady(false);
        world.run_ms(1_000 - NOTICE_MS);
        assert_eq!(world.progress(learner).leader, 0);
    });
}

#[test]
fn group_recovers_from_faults_that_heartbeats_miss() {
    with_quiescent_group(|world, _| {
        for _ in 0..10 {
            world.inject_faults(3);
            world.set_steady(true);
            world.run_ms(3_000);
        }
        world.assert_converges();
        world.assert_quiesces();
    });
}
