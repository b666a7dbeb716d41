//! Tests how the forwarding tables are built and how they choose backends. Tests of a single module are in that module.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId};
use holdfast_schema::config::{ClientAddress, ListenerOptions, Tunnel};
use holdfast_schema::flow::{Addr, Protocol};
use holdfast_schema::session::ForwardingMode;
use proptest::prelude::*;

use super::fixture::{VIP, cluster, tables};
use super::{ForwardingTables, NextHop, NextHops};

fn vip() -> Addr {
    VIP.parse::<IpAddr>().unwrap().into()
}

fn client(n: u32) -> Addr {
    Addr::from_v4_octets((0x0a00_0000 + n).to_be_bytes())
}

fn choices(tables: &ForwardingTables, flows: u32) -> Vec<Option<BackendId>> {
    let listener = tables.listener(&vip(), 80, Protocol::Tcp).unwrap();
    (0..flows)
        .map(|n| tables.schedule(listener, &client(n), n as u16).map(|backend| backend.id))
        .collect()
}

fn with_health(state: &ClusterState, health: &dyn Fn(BackendId) -> bool) -> ForwardingTables {
    ForwardingTables::build(state, DirectorId(1), health, Arc::new(NextHops::default()), None)
}

#[test]
fn lookups_distinguish_vips_lips_and_listeners() {
    let tables = tables(&cluster(&[1, 1]), 1);
    assert!(tables.is_vip(&vip()));
    assert!(!tables.is_lip(&vip()));
    let lips = tables.lips();
    assert_eq!(lips.len(), 4);
    assert!(tables.is_lip(&lips[3]), "another director's LIP is recognised too");
    assert_eq!(tables.own_lips(), &lips[..2]);
    assert!(tables.vip_pingable(&vip()));
    assert!(tables.listener(&vip(), 81, Protocol::Tcp).is_none());
    assert!(tables.listener(&vip(), 80, Protocol::Udp).is_none());
    assert_eq!(tables.listener_by_id(tables.listeners()[0].id).unwrap().port, 80);
}

#[test]
fn quarantined_lip_is_known_but_opens_no_sessions() {
    let mut state = cluster(&[1]);
    state.lips.values_mut().next().unwrap().quarantined = true;
    let tables = tables(&state, 1);
    assert_eq!(tables.own_lips().len(), 1);
    assert_eq!(tables.lips().len(), 4);
}

/// Invariant: The same configuration revision and health version produce the same forwarding tables.
#[test]
fn directors_compute_same_backend_choices_and_table_hash() {
    let state = cluster(&[1, 2, 3]);
    let (a, b) = (tables(&state, 1), tables(&state, 2));
    assert_eq!(a.hash, b.hash);
    assert_ne!(a.own_lips(), b.own_lips());
    assert_eq!(choices(&a, 1_000), choices(&b, 1_000));
    // A membership change moves LIPs without changing the revision.
    let mut moved = state.clone();
    moved.lips.values_mut().for_each(|lip| lip.owner = None);
    assert_eq!(tables(&moved, 1).hash, a.hash);
}

#[test]
fn hash_changes_with_table_contents() {
    let state = cluster(&[1, 2, 3]);
    let base = tables(&state, 1).hash;
    assert_ne!(with_health(&state, &|id| id.0 != 2).hash, base);
    assert_ne!(tables(&cluster(&[1, 2, 4]), 1).hash, base);
    let mut other = state.clone();
    other.listeners.values_mut().for_each(|l| l.spec.idle_timeout_ms += 1);
    assert_ne!(tables(&other, 1).hash, base);
}

/// Directors compare their table hashes, so a hash that differs between releases raises a false alert during a rolling
/// upgrade. The expected values must therefore never change.
#[test]
fn hash_values_match_the_previous_release() {
    use ForwardingMode::{Dnat, DsrL2, DsrTunnel, FullNat};
    let default = ListenerOptions::default;
    let all = ListenerOptions {
        fast_lane: false,
        reset_dead_after_ms: Some(u32::MAX),
        client_address: ClientAddress::ProxyV2,
        mss: Some(536),
        ..default()
    };
    let cases = [
        (FullNat, default(), 0xe386_6fde_0d57_fbd5),
        (Dnat, default(), 0xa840_2530_2edf_1044),
        (DsrL2, ListenerOptions { fast_lane: false, ..default() }, 0xa8b6_6b6a_4777_a89d),
        (
            FullNat,
            ListenerOptions { reset_dead_after_ms: Some(0), ..default() },
            0x1cd1_d3c3_ca56_6a89,
        ),
        (DsrTunnel, ListenerOptions { tunnel: Tunnel::Gre, ..default() }, 0xa7bf_7746_d341_ed2c),
        (DsrTunnel, ListenerOptions { tunnel: Tunnel::Gue, ..default() }, 0xbe67_a97e_69f1_728b),
        (
            FullNat,
            ListenerOptions { client_address: ClientAddress::Toa, ..default() },
            0xd685_2453_3144_0ab2,
        ),
        (FullNat, ListenerOptions { mss: Some(1_400), ..default() }, 0xe82a_7d6c_f78d_8d60),
        (FullNat, all, 0x05cb_bc18_fda7_9be0),
    ];
    let hashes = cases.clone().map(|(mode, options, _)| {
        let mut state = cluster(&[1, 2, 3]);
        let spec = &mut state.listeners.get_mut("http").unwrap().spec;
        (spec.mode, spec.options) = (mode, options);
        tables(&state, 1).hash
    });
    assert_eq!(hashes, cases.map(|(.., pinned)| pinned));
}

#[test]
fn ineligible_backends_get_no_new_sessions() {
    let mut state = cluster(&[1, 1, 0, 1]);
    state.groups.get_mut("web").unwrap().backends.get_mut("b4").unwrap().spec.draining = true;
    let tables = with_health(&state, &|id| id.0 != 1);
    assert!(choices(&tables, 500).iter().all(|choice| *choice == Some(BackendId(2))));
    for id in 1..=4 {
        assert!(tables.backend(BackendId(id)).is_some(), "existing sessions keep their backend");
    }
    let none = with_health(&state, &|_| false);
    assert!(choices(&none, 10).iter().all(Option::is_none));
    assert!(!none.vip_pingable(&vip()));
}

#[test]
fn fallback_backend_choices_are_distinct() {
    let tables = tables(&cluster(&[1, 5, 1, 1]), 1);
    let listener = &tables.listeners()[0];
    for n in 0..200 {
        let nth = |i| tables.schedule_nth(listener, &client(n), 7, i).map(|backend| backend.id);
        let mut all: Vec<_> =
            (0..4).map(|i| nth(i).expect("there are four backends to choose from")).collect();
        assert_eq!(nth(0), tables.schedule(listener, &client(n), 7).map(|b| b.id));
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 4);
        assert_eq!(nth(4), None);
    }
}

#[test]
fn rebuild_reuses_port_cursors_and_unchanged_maglev_tables() {
    let state = cluster(&[1, 1]);
    let first = tables(&state, 1);
    let next = ForwardingTables::build(
        &state,
        DirectorId(1),
        &|_| true,
        Arc::new(NextHops::default()),
        Some(&first),
    )
    .with_health_version(7);
    assert!(std::ptr::eq(first.ports(), next.ports()));
    assert_eq!(next.health_version, 7);
    assert_eq!(next.hash, first.hash);
    assert_eq!(choices(&first, 100), choices(&next, 100));
}

#[test]
fn longest_prefix_wins_even_if_unusable() {
    let hop = |n| NextHop { src_mac: [0; 6], dst_mac: [n; 6], mtu: 1_500 };
    let route = |text: &str, hop| (text.parse().unwrap(), hop);
    let hops = NextHops::new(vec![
        route("0.0.0.0/0", Some(hop(1))),
        route("10.1.0.0/16", Some(hop(2))),
        route("10.1.2.3", None),
        route("10.1.2.0/24", Some(hop(3))),
        route("10.1.2.0/24", Some(hop(9))),
        route("2001:db8::/32", Some(hop(4))),
    ]);
    let get = |text: &str| {
        hops.get(&text.parse::<IpAddr>().unwrap().into()).first().map(|h| h.dst_mac[0])
    };
    assert_eq!(get("192.0.2.1"), Some(1));
    assert_eq!(get("10.1.3.1"), Some(2));
    assert_eq!(get("10.1.2.4"), Some(3));
    assert_eq!(get("10.1.2.3"), None);
    assert_eq!(get("2001:db8::1"), Some(4));
    assert_eq!(get("2001:db9::1"), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn share_of_flows_is_proportional_to_backend_weight(weights in prop::collection::vec(1u16..20, 1..12)) {
        let tables = tables(&cluster(&weights), 1);
        let flows = 40_000;
        let mut counts: HashMap<BackendId, u32> = HashMap::new();
        for choice in choices(&tables, flows) {
            *counts.entry(choice.unwrap()).or_default() += 1;
        }
        let total: u32 = weights.iter().map(|w| u32::from(*w)).sum();
        for (weight, id) in weights.iter().zip(1..) {
            let share = f64::from(counts.get(&BackendId(id)).copied().unwrap_or(0)) / f64::from(flows);
            let expected = f64::from(*weight) / f64::from(total);
            // The tolerance covers two errors: rounding in the Maglev table, where the lightest backend has only about
            // a hundred slots, and the sampling noise of 40,000 flows.
            prop_assert!((share - expected).abs() < 0.01 + expected * 0.05, "share {share}, expected {expected}");
        }
    }

    #[test]
    fn removing_a_backend_moves_few_other_flows(count in 3usize..20, removed in 0usize..20) {
        let removed = BackendId((removed % count) as u32 + 1);
        let state = cluster(&vec![1; count]);
        let (before, after) = (with_health(&state, &|_| true), with_health(&state, &|id| id != removed));
        let flows = 20_000;
        let mut moved = 0;
        for (old, new) in choices(&before, flows).into_iter().zip(choices(&after, flows)) {
            prop_assert_ne!(new, Some(removed));
            moved += u32::from(old != Some(removed) && old != new);
        }
        // The Maglev paper reports less than 5% for this ratio of slots to backends.
        prop_assert!(f64::from(moved) < 0.05 * f64::from(flows), "{moved} of {flows} flows moved");
    }

    #[test]
    fn next_hops_agree_with_a_linear_search(
        routes in prop::collection::vec((any::<u16>(), 0u8..=32, any::<u8>()), 0..40),
        addresses in prop::collection::vec(any::<u16>(), 1..40),
    ) {
        use holdfast_schema::prefix::Prefix;
        let ip = |n: u16| IpAddr::from([10, 0, (n >> 8) as u8, n as u8]);
        let hop = |n: u8| (n > 60).then_some(NextHop { src_mac: [1; 6], dst_mac: [n; 6], mtu: 1_500 });
        let routes: Vec<(Prefix, Option<NextHop>)> =
            routes.iter().map(|(n, length, mac)| (Prefix::containing(ip(*n), *length), hop(*mac))).collect();
        let hops = NextHops::new(routes.clone());
        for n in addresses {
            // `max_by_key` returns the last of equal elements, so search backwards to make the first route win.
            let best = routes.iter().rev().filter(|(p, _)| p.contains(ip(n))).max_by_key(|(p, _)| p.length());
            prop_assert_eq!(hops.get(&ip(n).into()).first().copied(), best.and_then(|(_, hop)| *hop));
        }
    }
}

#[test]
fn rebuild_after_one_change_equals_full_build() {
    let mut state = cluster(&[1, 2, 3]);
    let mut other = state.groups["web"].clone();
    other.id.0 += 1;
    other.backends.values_mut().for_each(|backend| backend.id.0 += 10);
    state.groups.insert("other".into(), other);
    let changes: [fn(&mut holdfast_schema::cluster::Group); 3] = [
        |group| group.backends.get_mut("b1").unwrap().spec.weight = 9,
        |group| group.backends.get_mut("b2").unwrap().spec.draining = true,
        |group| drop(group.backends.remove("b3")),
    ];
    for change in changes {
        let before = tables(&state, 1);
        change(state.groups.get_mut("web").unwrap());
        let hops = Arc::new(NextHops::default());
        let rebuilt =
            ForwardingTables::build(&state, DirectorId(1), &|_| true, hops, Some(&before));
        let full = tables(&state, 1);
        assert!(rebuilt.hash == full.hash && rebuilt.hash != before.hash);
        assert_eq!(choices(&rebuilt, 100), choices(&full, 100));
        let is_reused = |group: &str| {
            let id = state.groups[group].id;
            Arc::ptr_eq(&before.schedules[&id], &rebuilt.schedules[&id])
        };
        assert!(is_reused("other") && !is_reused("web"));
    }
}
