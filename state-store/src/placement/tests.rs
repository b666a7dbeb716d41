//! Tests the choice of directors for the shards.

use holdfast_schema::cluster::ControlCommand;
use holdfast_schema::config::SessionCopies;

use super::*;
use crate::control::tests::Cluster;

const SETTLED: [ShardProgress; 64] = [ShardProgress::Settled; 64];

struct Placed(Cluster, Planner);

impl Placed {
    fn new(directors: u8, copies: SessionCopies) -> Placed {
        let mut placed = Placed(Cluster::of(directors), Planner::default());
        placed.state().shard_count = 64;
        placed.state().spec.session_copies = copies;
        placed.settle(0);
        placed
    }

    fn state(&mut self) -> &mut ClusterState {
        &mut self.0.record.cluster
    }

    /// Runs one step, and returns the number of new replicas.
    fn step(&mut self, second: u64, progress: &[ShardProgress]) -> Option<usize> {
        let old = self.state().clone();
        let command = self.1.step(Duration::from_secs(second), &old, progress)?;
        self.0.expect_done(ControlCommand::Placement(command));
        let new = &*self.state();
        let pairs = (0..64).flat_map(|s| new.members.keys().map(move |d| (ShardId(s), *d)));
        Some(pairs.filter(|(s, d)| new.is_placed_on(*s, *d) && !old.is_placed_on(*s, *d)).count())
    }

    fn settle(&mut self, second: u64) -> usize {
        let steps = Vec::from_iter(std::iter::from_fn(|| self.step(second, &SETTLED)).take(200));
        assert!(steps.len() < 200 && steps.iter().all(|moves| *moves <= MAX_MOVES), "{steps:?}");
        steps.iter().sum()
    }

    fn loads(&mut self) -> Vec<usize> {
        Draft::new(self.state(), Vec::new()).load.into_values().collect()
    }
}

#[test]
fn replicas_and_leaders_are_spread_evenly() {
    for (copies, each) in [(SessionCopies::Three, 24), (SessionCopies::Five, 40)] {
        let mut placed = Placed::new(8, copies);
        assert_eq!(placed.loads(), [each; 8]);
        let mut led = [0; 8];
        for shard in (0..64).map(ShardId) {
            led[preferred_leader(placed.state(), shard).unwrap().id.0 as usize - 1] += 1;
        }
        assert!(led.iter().all(|shards| (7..=9).contains(shards)), "{led:?}");
    }
}

#[test]
fn small_clusters_keep_every_shard_everywhere() {
    let mut placed = Placed::new(5, SessionCopies::Five);
    placed.settle(0);
    assert_eq!(placed.state().placement.version, 0);
}

#[test]
fn new_director_receives_only_its_share() {
    let mut placed = Placed::new(7, SessionCopies::Three);
    placed.0.join(8).unwrap();
    assert_eq!((placed.settle(0), placed.loads()), (24, vec![24; 8]));
}

#[test]
fn director_is_replaced_only_if_it_stays_down() {
    let mut placed = Placed::new(8, SessionCopies::Three);
    placed.0.set_down(2);
    assert_eq!([100, 129, 130].map(|second| placed.settle(second)), [0, 0, 24]);
    assert_eq!(placed.loads().len(), 7);
}

#[test]
fn drains_never_reduce_the_number_of_copies() {
    let mut placed = Placed::new(4, SessionCopies::Three);
    for (director, moves) in [(DirectorId(1), 48), (DirectorId(2), 0)] {
        placed.state().members.get_mut(&director).unwrap().state = MemberState::Drained;
        assert_eq!(must_move(placed.state(), director), moves);
        assert_eq!((placed.settle(0), placed.loads()), (moves, vec![64; 3]));
    }
}

#[test]
fn moves_wait_for_earlier_moves_and_for_a_leader() {
    let mut placed = Placed::new(7, SessionCopies::Three);
    placed.0.join(8).unwrap();
    assert_eq!(placed.step(0, &[ShardProgress::Leaderless; 64]), None);
    let mut progress = SETTLED;
    progress[..MAX_MOVES - 1].fill(ShardProgress::Moving);
    assert_eq!(placed.step(0, &progress), Some(1));
}

#[test]
fn replicas_avoid_a_common_failure_domain() {
    let mut placed = Placed::new(6, SessionCopies::Three);
    for n in 1..=6 {
        let (director, domain) = (DirectorId(n), Some(format!("rack{}", n % 3)));
        let command = PlacementCommand::SetDomain { director, domain };
        placed.0.expect_done(ControlCommand::Placement(command));
    }
    placed.settle(0);
    for replicas in &placed.state().placement.replicas {
        assert_eq!(replicas.iter().fold(0, |racks, d| racks | 1 << (d.0 % 3)), 0b111);
    }
    assert_eq!(placed.loads(), [32; 6]);
}

#[test]
fn lists_stay_until_the_last_copy_is_complete() {
    let mut placed = Placed::new(4, SessionCopies::Three);
    placed.state().spec.session_copies = SessionCopies::Five;
    let mut progress = SETTLED;
    while placed.loads() != [64; 4] {
        placed.step(0, &progress).unwrap();
    }
    progress[0] = ShardProgress::Moving;
    assert_eq!((placed.step(0, &progress), placed.state().is_placed()), (None, true));
    placed.settle(0);
    assert!(!placed.state().is_placed());
}

#[test]
fn copies_grow_step_by_step_until_no_lists_are_needed() {
    let mut placed = Placed::new(6, SessionCopies::Three);
    placed.state().spec.session_copies = SessionCopies::All;
    assert_eq!((placed.settle(0), placed.state().is_placed()), (3 * 64, false));
}
