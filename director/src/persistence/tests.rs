//! Tests the lifetime, displacement and merging of bindings, which assign clients to backends.

use holdfast_schema::persistence::TableId;
use holdfast_schema::prefix::Prefix;
use proptest::prelude::*;

use super::*;

const TIMEOUT_MS: u32 = 80_000;

fn bindings(capacity: u32) -> Bindings {
    Bindings::new(capacity, &BucketKey([7; 16]))
}

fn claim(client: u32, backend: u32, stamp: u64) -> BindingClaim {
    let key =
        BindingKey { table: TableId::of("web"), client: Prefix::host(client.to_be_bytes().into()) };
    BindingClaim { key, backend: BackendId(backend), stamp }
}

fn connect(
    bindings: &Bindings,
    claim: BindingClaim,
    evidence: Evidence,
    now_ms: u64,
) -> Option<Binding> {
    let session = Use { claim, evidence, timeout_ms: TIMEOUT_MS };
    bindings.confirm(&session, now_ms, |backend| backend == claim.backend, |_| true)
}

fn backend_of(bindings: &Bindings, client: u32, now_ms: u64) -> Option<u32> {
    bindings.try_get(&claim(client, 0, 0).key, now_ms).unwrap().map(|binding| binding.backend.0)
}

#[test]
fn first_claim_wins_until_its_backend_is_released() {
    let table = bindings(256);
    let granted = |backend, usable| table.claim(&claim(1, backend, 0), 0, |_| usable).unwrap();
    assert_eq!([granted(1, true).backend.0, granted(2, true).backend.0], [1, 1]);
    assert_eq!((granted(2, false).backend.0, granted(3, true).generation), (2, 1));
    assert_eq!(
        backend_of(&table, 1, HALF_OPEN_LINGER_MS.into()),
        None,
        "no session confirmed the binding"
    );
}

#[test]
fn binding_outlasts_timeout_and_is_sent_rarely() {
    let table = bindings(256);
    let sent = (0..80)
        .filter_map(|second| connect(&table, claim(1, 1, 0), Evidence::Verified, second * 1_000));
    assert_eq!(sent.count(), 8);
    assert_eq!(backend_of(&table, 1, 79_000 + u64::from(TIMEOUT_MS) - 1), Some(1));
    assert_eq!(backend_of(&table, 1, 79_000 + 90_000), None);
}

#[test]
fn open_session_prolongs_but_does_not_create_binding() {
    let (table, key) = (bindings(256), claim(1, 1, 0).key);
    connect(&table, claim(1, 1, 0), Evidence::Verified, 0);
    assert!(
        table.prolong(&key, TIMEOUT_MS, 50_000, |_| false).is_none(),
        "the session has another backend"
    );
    assert!(table.prolong(&key, TIMEOUT_MS, 50_000, |_| true).is_some());
    assert_eq!(backend_of(&table, 1, 129_000), Some(1));
    assert_eq!(table.remove_where(60_000, |_| true), 1);
    assert!(table.prolong(&key, TIMEOUT_MS, 70_000, |_| true).is_none());
}

#[test]
fn binding_outlasts_session_by_whole_timeout() {
    let (table, key) = (bindings(256), claim(1, 1, 0).key);
    connect(&table, claim(1, 1, 0), Evidence::Verified, 0);
    let (timeout_ms, interval_ms) = (u64::from(TIMEOUT_MS), u64::from(TIMEOUT_MS / 16));
    for now_ms in (1..40).map(|n| n * interval_ms) {
        table.prolong(&key, TIMEOUT_MS, now_ms, |_| true);
        let ended_ms = now_ms + interval_ms - 1;
        assert_eq!(backend_of(&table, 1, ended_ms + timeout_ms), Some(1), "at {now_ms} ms");
    }
}

#[test]
fn flood_displaces_no_real_client() {
    let table = bindings(1_024);
    let evidence = |client: u32| {
        if client.is_multiple_of(2) { Evidence::Verified } else { Evidence::Unverified }
    };
    (0..500).for_each(|client| {
        assert!(connect(&table, claim(client, 1, 0), evidence(client), 0).is_some())
    });
    for forged in 10_000..60_000 {
        table.claim(&claim(forged, 2, 5), 5, |_| true);
        connect(&table, claim(forged + 100_000, 2, 5), Evidence::Unverified, 5);
    }
    assert!(table.refused() > 40_000);
    for newcomer in 500..600 {
        assert!(connect(&table, claim(newcomer, 1, 9), Evidence::Verified, 9).is_some());
    }
    assert!((0..600).all(|client| backend_of(&table, client, 10) == Some(1)));
}

#[test]
fn idle_clients_yield_to_new_clients() {
    const HOUR_MS: u32 = 3_600_000;
    let (table, open) = (bindings(256), claim(0, 1, 0).key);
    for client in 0..3_000 {
        let (claim, now_ms) = (claim(client, 1, 0), u64::from(client) * 500);
        assert!(table.claim(&claim, now_ms, |_| true).is_some(), "no room for claim {client}");
        let session = Use { claim, evidence: Evidence::Verified, timeout_ms: HOUR_MS };
        assert!(table.confirm(&session, now_ms, |_| true, |_| true).is_some());
        if now_ms.is_multiple_of(MAX_PROLONG_INTERVAL_MS) {
            table.prolong(&open, HOUR_MS, now_ms, |_| true);
        }
    }
    let is_bound = |client| backend_of(&table, client, 1_500_000).is_some();
    assert_eq!(table.in_use(1_500_000), 60);
    assert!(is_bound(0), "a client with an open session lost its binding");
    assert!((2_850..3_000).all(is_bound) && !(1..1_000).any(is_bound));
    assert_eq!(table.evicted(), (0..3_000).filter(|client| !is_bound(*client)).count() as u64);
}

#[test]
fn clients_with_sessions_never_yield() {
    let table = bindings(12);
    let admitted = |n: &u32| connect(&table, claim(*n, 1, 0), Evidence::Verified, 0).is_some();
    assert_eq!((0..100).filter(admitted).count(), SET_SIZE);
    assert!(connect(&table, claim(100, 1, 0), Evidence::Unverified, 60_000).is_none());
    assert!(connect(&table, claim(100, 1, 0), Evidence::Verified, 60_000).is_some());
}

#[test]
fn nominal_capacity_refuses_under_one_in_a_thousand() {
    let table = bindings(50_000);
    (0..50_000).for_each(|client| _ = connect(&table, claim(client, 1, 0), Evidence::Verified, 0));
    assert!(table.refused() < 50, "{} were refused", table.refused());
    let (mut cursor, mut seen, mut pages) = (Some(0), 0, 0);
    while let Some(start) = cursor {
        let end = seen + 1_000;
        cursor = table.scan(start, 0, |_| {
            seen += 1;
            seen < end
        });
        pages += 1;
    }
    assert_eq!((seen, pages), (50_000 - table.refused(), 50));
}

proptest! {
    #[test]
    fn merge_result_is_independent_of_order(
        drawn in proptest::collection::vec((1u32..4, 0u32..3, 0u64..3), 1..6).prop_flat_map(|all| {
            (Just(all.clone()), Just(all).prop_shuffle())
        }),
    ) {
        let merged = |all: &[(u32, u32, u64)]| {
            let table = bindings(256);
            for (backend, generation, stamp) in all.iter().copied() {
                let BindingClaim { key, backend, stamp } = claim(1, backend, stamp);
                let evidence = Evidence::Verified;
                table.merge(&Binding { key, backend, generation, stamp, evidence, ttl_ms: TIMEOUT_MS }, 0);
            }
            backend_of(&table, 1, 0)
        };
        prop_assert_eq!(merged(&drawn.0), merged(&drawn.1));
    }
}
