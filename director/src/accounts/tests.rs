//! Tests that counter slots are stable, that a reused slot starts at zero, and that no total decreases.

use super::*;
use crate::core::DropReason;
use crate::tables::fixture;

const WEB: ListenerId = ListenerId(1);

fn backend(n: u32) -> Option<BackendId> {
    Some(BackendId(n))
}

/// A configuration with one listener and three backends, from which the backend `gone` was removed.
fn configured(gone: Option<&str>) -> Configured {
    let mut cluster = fixture::cluster(&[1, 1, 1]);
    if let Some(gone) = gone {
        cluster.groups.get_mut("web").unwrap().backends.remove(gone).unwrap();
    }
    Configured::of(&cluster)
}

fn of(accounts: &Accounts, listener: Option<ListenerId>, backend: Option<BackendId>) -> Sums {
    let mut sums = Sums::default();
    let counted = accounts.read().0;
    let theirs = counted.iter().filter(|c| {
        listener.is_none_or(|l| c.listener == Some(l))
            && backend.is_none_or(|b| c.backend == Some(b))
    });
    theirs.for_each(|counted| sums += &counted.sums);
    sums
}

#[test]
fn each_pair_keeps_its_own_slot() {
    let accounts = Accounts::new();
    let pairs = || (1..40).flat_map(|l| (0..40).map(move |b| (ListenerId(l), backend(b))));
    let all: Vec<Account> = pairs().map(|(l, b)| accounts.of(l, b)).collect();
    let again: Vec<Account> = pairs().map(|(l, b)| accounts.of(l, b)).collect();
    assert_eq!(all, again);
    let mut numbers: Vec<u16> = all.iter().map(|account| account.0).collect();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), all.len());
    assert!(!all.contains(&Account::OTHERS));
}

#[test]
fn pairs_without_a_slot_share_the_overflow_slot() {
    let accounts = Accounts::new();
    for n in 0..2 * ACCOUNTS as u32 {
        accounts.opened(accounts.of(WEB, backend(n)));
    }
    let (counted, others) = accounts.read();
    assert!(counted.len() > ACCOUNTS / 10 * 9, "{} slots are used", counted.len());
    assert_eq!(counted.len() as u64 + others.opened(), 2 * ACCOUNTS as u64);
}

#[test]
fn closed_slot_carries_totals_over_and_restarts_at_zero() {
    let accounts = Accounts::new();
    let worker = accounts.worker();
    let closing = accounts.of(WEB, backend(2));
    accounts.opened(closing);
    accounts.reset(closing, Sender::Backend);
    worker.count(closing, false, 100);
    worker.count(closing, true, 1_000);
    let before = of(&accounts, Some(WEB), None);
    assert_eq!((before.forwarded(false), before.forwarded(true)), ((1, 100), (1, 1_000)));

    let less = configured(Some("b2"));
    accounts.close(&less, 5);
    // A worker is still counting in the closed slot.
    worker.count(closing, false, 100);
    accounts.close(&less, 5 + REST_MS - 1);
    assert_eq!(accounts.of(WEB, backend(2)), closing, "the slot is not reused yet");
    accounts.close(&less, 5 + REST_MS);
    let after = of(&accounts, Some(WEB), None);
    assert_eq!((after.forwarded(false), after.forwarded(true)), ((2, 200), (1, 1_000)));
    assert_eq!((after.opened(), after.resets(Sender::Backend)), (1, 1));
    assert_eq!(
        of(&accounts, None, backend(2)),
        Sums::default(),
        "the removed backend has no totals"
    );

    // The next pair that gets this slot starts at zero.
    let next = (100..).find(|n| accounts.of(WEB, backend(*n)) == closing).unwrap();
    assert_eq!(of(&accounts, None, backend(next)), Sums::default());
    assert_eq!(of(&accounts, Some(WEB), None), after);
}

#[test]
fn backend_totals_survive_listener_removal() {
    let accounts = Accounts::new();
    accounts.opened(accounts.of(WEB, backend(1)));
    let mut cluster = fixture::cluster(&[1]);
    cluster.listeners.clear();
    let configured = Configured::of(&cluster);
    accounts.close(&configured, 0);
    accounts.close(&configured, REST_MS);
    let counted = accounts.read().0;
    assert_eq!(counted.len(), 1);
    assert_eq!((counted[0].listener, counted[0].backend), (None, backend(1)));
    assert_eq!(counted[0].sums.opened(), 1);
}

#[test]
fn failure_labels_match_drop_labels() {
    for reason in DropReason::ALL {
        assert!(Failure::of(*reason).is_none_or(|failure| failure.label() == reason.label()));
    }
    let dropped = DropReason::ALL.iter().filter(|reason| Failure::of(**reason).is_some());
    assert_eq!(dropped.count(), Failure::ALL.len() - 3, "three failures are not drops");
}
