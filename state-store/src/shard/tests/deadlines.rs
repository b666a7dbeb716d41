//! Tests that cached deadlines let the expiry walk read fewer sessions without changing its results.

use std::cell::Cell;

use super::*;

fn filled(sessions: u16) -> (Shard, Expiry) {
    let (mut shard, mut expiry) = (shard(), Expiry::default());
    (0..sessions).for_each(|n| shard.table.insert(&to_stored(record(n, 5, 0), 0)));
    expiry.observe_members(&shard, [(DirectorId(1), ALIVE)].into_iter());
    (shard, expiry)
}

/// Runs the expiry walk for one second, which is ten steps. Returns the number of expired sessions and the number of
/// lookups of an owner's status. The walk makes one lookup at its start, and one for each open session that it reads.
fn walk(expiry: &mut Expiry, shard: &Shard, second: u64) -> (usize, usize) {
    let lookups = Cell::new(0);
    let status = |_| {
        lookups.set(lookups.get() + 1);
        ALIVE
    };
    let due = (0..10).map(|step| expiry.step(shard, second * 1_000 + step * 100, &status).len());
    (due.sum(), lookups.get())
}

#[test]
fn large_shard_is_read_once_and_expires_on_time() {
    let (mut shard, mut expiry) = filled(50_000);
    assert_eq!(walk(&mut expiry, &shard, 1), (0, 1 + 50_000));
    assert_eq!(walk(&mut expiry, &shard, 2), (0, 1));
    let changes = [(7, SessionFlags::default()), (49_000, SessionFlags::RESET)]
        .map(|(n, flags)| SessionChange::Update(update(n, 5, 1, 0, flags)));
    shard.apply(&entry(1_000, changes.to_vec()), None).unwrap();
    assert_eq!(walk(&mut expiry, &shard, 3), (0, 1 + 1));
    shard.apply(&entry(CLOSE_LINGER_MS + 1, vec![]), None).unwrap();
    assert_eq!(walk(&mut expiry, &shard, 4), (1, 1 + 127));
    assert_eq!(walk(&mut expiry, &shard, 5).0, 1, "a lost proposal is repeated");
    shard.apply(&entry(MAX_UNREPORTED_MS, vec![]), None).unwrap();
    assert_eq!(due(&mut expiry, &shard, 6_000, ALIVE), 4_096, "an entry's size is limited");
}

proptest! {
    #[test]
    fn walk_with_deadlines_equals_walk_over_all_sessions(
        log in prop::collection::vec((0..30_000u32, prop::option::of(any_change()), 0..12u32), 1..40),
    ) {
        let (mut shard, mut expiry) = filled(4);
        let mut reference = filled(0).1;
        let mut down = [false; 12];
        for (second, (elapsed, change, toggled)) in (1..).zip(log) {
            shard.apply(&entry(elapsed, change.into_iter().collect()), None).unwrap();
            down[toggled as usize] ^= true;
            let status = |d: DirectorId| OwnerStatus { down: down[d.0 as usize], ..ALIVE };
            // A freshly loaded copy has no cached deadlines, so the reference walk reads all its sessions.
            let copy = Shard::load(shard.image()).unwrap();
            let expected = reference.step(&copy, second * 1_000, &status);
            prop_assert_eq!(expiry.step(&shard, second * 1_000, &status), expected);
        }
    }
}
