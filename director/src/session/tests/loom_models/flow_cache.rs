//! Uses loom to model L1, a worker's private session cache, while other threads free the cached sessions. L2 is the
//! shared index behind the cache.

use loom::thread;

use super::*;

/// Looks up a key as the forwarding code does: first in L1, then in L2. A hit in L2 is cached in L1.
pub(super) fn forward(table: &SessionTable, cache: &mut FlowCache, key: &FlowKey) -> Option<Slot> {
    let mut out = [None];
    cache.lookup_batch(table, std::slice::from_ref(key), &mut out);
    if let [Some((slot, _))] = out {
        return Some(slot);
    }
    let Lookup::Found(slot, side) = table.lookup(key) else { return None };
    cache.insert(key, slot, side);
    Some(slot)
}

/// The cache holds a session's slot (its index in the array of session records) while the slot is reused for another
/// flow.
#[test]
fn models_cache_detects_a_reused_slot() {
    let reused = CoveragePoint::default();
    let coverage = reused.clone();
    check(move || {
        let (table, worker) = table_of(1);
        let mut cache = FlowCache::new(1, 7);
        let slot = table.opener().open(flow(1), 1).unwrap();
        assert_eq!(forward(&table, &mut cache, &key(1)), Some(slot));
        let other = table.clone();
        let control = thread::spawn(move || replace_first_flow(&other, slot));
        for _ in 0..2 {
            worker.quiescent();
            for n in [2, 1] {
                if let Some(slot) = forward(&table, &mut cache, &key(n)) {
                    assert_eq!(check_consistent(&table, slot, n), n);
                    coverage.reached_if(n == 2 && cache.stats().stale == 0);
                }
            }
        }
        let opened = control.join().unwrap();
        assert_eq!(forward(&table, &mut cache, &key(1)), None);
        assert_eq!(cache.stats().stale, 1, "the lookup dropped the stale entry");
        assert_eq!(forward(&table, &mut cache, &key(2)), opened.then_some(slot));
    });
    reused.assert_reached();
}
