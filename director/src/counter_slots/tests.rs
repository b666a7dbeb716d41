//! Tests that counter slots are stable, that a reused slot starts at zero, and that no total decreases.

use super::*;
use crate::drop_reason::DropReason;
use crate::tables::fixture;

const WEB: ListenerId = ListenerId(1);

fn backend(n: u32) -> Option<BackendId> {
    Some(BackendId(n))
}

/// Builds a configuration with one listener and three backends, and then removes the backend named in `removed`.
fn configured(removed: Option<&str>) -> ConfiguredIds {
    let mut cluster = fixture::cluster(&[1, 1, 1]);
    if let Some(removed) = removed {
        cluster.groups.get_mut("web").unwrap().backends.remove(removed).unwrap();
    }
    ConfiguredIds::from_cluster(&cluster)
}

fn totals_of(
    counter_slots: &CounterSlots,
    listener: Option<ListenerId>,
    backend: Option<BackendId>,
) -> Totals {
    let mut sums = Totals::default();
    let totals = counter_slots.read().0;
    let matching = totals.iter().filter(|c| {
        listener.is_none_or(|l| c.listener == Some(l))
            && backend.is_none_or(|b| c.backend == Some(b))
    });
    matching.for_each(|totals| sums += &totals.totals);
    sums
}

#[test]
fn each_listener_backend_pair_keeps_its_own_slot() {
    let counter_slots = CounterSlots::new();
    let pairs = || (1..40).flat_map(|l| (0..40).map(move |b| (ListenerId(l), backend(b))));
    let all: Vec<CounterSlot> = pairs().map(|(l, b)| counter_slots.slot_for(l, b)).collect();
    let again: Vec<CounterSlot> = pairs().map(|(l, b)| counter_slots.slot_for(l, b)).collect();
    assert_eq!(all, again);
    let mut indexes: Vec<u16> = all.iter().map(|counter_slot| counter_slot.0).collect();
    indexes.sort_unstable();
    indexes.dedup();
    assert_eq!(indexes.len(), all.len());
    assert!(!all.contains(&CounterSlot::OVERFLOW));
}

#[test]
fn pairs_without_a_slot_share_the_overflow_slot() {
    let counter_slots = CounterSlots::new();
    for n in 0..2 * COUNTER_SLOTS as u32 {
        counter_slots.count_opened(counter_slots.slot_for(WEB, backend(n)));
    }
    let (totals, overflow) = counter_slots.read();
    assert!(totals.len() > COUNTER_SLOTS / 10 * 9, "{} slots are used", totals.len());
    assert_eq!(totals.len() as u64 + overflow.opened(), 2 * COUNTER_SLOTS as u64);
}

#[test]
fn closing_a_slot_preserves_totals_and_zeroes_the_slot() {
    let counter_slots = CounterSlots::new();
    let worker = counter_slots.register_worker(None);
    let closing = counter_slots.slot_for(WEB, backend(2));
    counter_slots.count_opened(closing);
    counter_slots.count_reset(closing, Sender::Backend);
    worker.count(closing, false, 100);
    worker.count(closing, true, 1_000);
    let before = totals_of(&counter_slots, Some(WEB), None);
    assert_eq!((before.forwarded(false), before.forwarded(true)), ((1, 100), (1, 1_000)));

    let reduced = configured(Some("b2"));
    counter_slots.close(&reduced, 5);
    // A worker is still counting in the closed slot.
    worker.count(closing, false, 100);
    counter_slots.close(&reduced, 5 + REUSE_DELAY_MS - 1);
    assert_eq!(counter_slots.slot_for(WEB, backend(2)), closing, "the slot is not reused yet");
    counter_slots.close(&reduced, 5 + REUSE_DELAY_MS);
    let after = totals_of(&counter_slots, Some(WEB), None);
    assert_eq!((after.forwarded(false), after.forwarded(true)), ((2, 200), (1, 1_000)));
    assert_eq!((after.opened(), after.resets(Sender::Backend)), (1, 1));
    assert_eq!(
        totals_of(&counter_slots, None, backend(2)),
        Totals::default(),
        "the removed backend has no totals"
    );

    // The next pair that gets this slot starts at zero.
    let next = (100..).find(|n| counter_slots.slot_for(WEB, backend(*n)) == closing).unwrap();
    assert_eq!(totals_of(&counter_slots, None, backend(next)), Totals::default());
    assert_eq!(totals_of(&counter_slots, Some(WEB), None), after);
}

#[test]
fn backend_totals_survive_listener_removal() {
    let counter_slots = CounterSlots::new();
    counter_slots.count_opened(counter_slots.slot_for(WEB, backend(1)));
    let mut cluster = fixture::cluster(&[1]);
    cluster.listeners.clear();
    let configured = ConfiguredIds::from_cluster(&cluster);
    counter_slots.close(&configured, 0);
    counter_slots.close(&configured, REUSE_DELAY_MS);
    let totals = counter_slots.read().0;
    assert_eq!(totals.len(), 1);
    assert_eq!((totals[0].listener, totals[0].backend), (None, backend(1)));
    assert_eq!(totals[0].totals.opened(), 1);
}

#[test]
fn failure_labels_match_drop_labels() {
    for reason in DropReason::ALL {
        assert!(match Failure::from_drop_reason(*reason) {
            Failure::Dropped => Failure::ALL.iter().all(|other| other.label() != reason.label()),
            Failure::Limit => reason.label().ends_with("_limit"),
            Failure::NoFreePort => ["no_free_port", "ports_unknown"].contains(&reason.label()),
            failure => failure.label() == reason.label(),
        });
    }
    let dropped = Failure::ALL.iter().filter(|failure| {
        DropReason::ALL.iter().any(|reason| Failure::from_drop_reason(*reason) == **failure)
    });
    assert_eq!(
        dropped.count(),
        Failure::ALL.len() - 3,
        "all but three failures have a drop reason"
    );
}
