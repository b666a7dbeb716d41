//! Tests the flow table and the XDP program.

mod differential;
mod flows;
mod run;
mod speed;

use holdfast_test_support::privileged;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::layout::word;
use super::*;
use flows::Flow;

/// A tombstone marks a removed flow entry, and lookups continue past it. If tombstones were never cleared, then after a
/// few days every lookup would scan its whole hash group, even if the group were empty.
#[test]
fn removed_entries_leave_no_tombstones() {
    let fast_lane = FastLane::simulated_group();
    let mut rng = SmallRng::seed_from_u64(2);
    for _ in 0..100 {
        // Some rounds fill the group, and some flows need two entries.
        let flows =
            (0..rng.random_range(1..20)).map(|_| Flow::new(rng.random_range(0..flows::COUNT)));
        let mut indexes: Vec<u32> =
            flows.filter_map(|flow| fast_lane.insert(&flow.spec(0, 1)?)).collect();
        while !indexes.is_empty() {
            fast_lane.remove(indexes.swap_remove(rng.random_range(0..indexes.len())));
        }
        for entry in 0..GROUP as u32 {
            let state = fast_lane.entry(entry).unwrap()[word::STATE].load(Ordering::Relaxed);
            assert_eq!(state & state::MASK, state::NEVER_USED, "flow entry {entry}");
        }
    }
}
