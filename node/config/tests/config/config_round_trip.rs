//! Property tests of the configuration parsers. They check that `parse_cluster` reads back exactly what `to_toml`
//! wrote, and that no text makes a parser panic.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use holdfast_config::{parse_cluster, parse_node, reference};
use holdfast_schema::config::{
    BackendSpec, CheckType, ClientAddress, ClusterSpec, GroupSpec, HealthCheck, HealthSpec,
    ListenerOptions, ListenerSpec, NewUdp, NumberSet, ReplicateAfter, UnknownSession, keys,
    validate,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

fn health() -> impl Strategy<Value = HealthSpec> {
    let port = || option::of(1u16..);
    let check = prop_oneof![
        Just(HealthCheck::new(CheckType::None)),
        port().prop_map(|port| HealthCheck { port, ..Default::default() }),
        (1u16.., "/[!-~]{0,12}", option::of("[!-~]{1,12}"), option::of(100u16..600)).prop_map(
            |(port, path, host, status)| HealthCheck {
                port: Some(port),
                path,
                host,
                status: status.map(NumberSet::single),
                ..HealthCheck::new(CheckType::Http)
            }
        ),
    ];
    (check, 50u32..3_600_000, 10u32..60_000, 1u8..=100, 1u8..=100).prop_map(
        |(check, interval_ms, timeout_ms, rise, fall)| HealthSpec {
            check,
            interval_ms,
            timeout_ms: timeout_ms.min(interval_ms),
            rise,
            fall,
            ..Default::default()
        },
    )
}

fn group() -> impl Strategy<Value = (HealthSpec, Vec<(u16, u16, bool)>)> {
    (health(), vec((1u16.., 0u16..=1000, any::<bool>()), 0..4))
}

type ListenerSeed = (u8, u16, bool, usize, Option<u32>, u32, bool);

fn listener() -> impl Strategy<Value = ListenerSeed> {
    let after = option::of(0u32..=3_600_000);
    (any::<u8>(), 1u16.., any::<bool>(), any::<usize>(), after, 100u32..=604_800_000, any::<bool>())
}

fn options(udp: bool, seed: u8) -> ListenerOptions {
    let fast_lane = seed.is_multiple_of(2);
    if udp {
        return ListenerOptions { fast_lane, ..Default::default() };
    }
    ListenerOptions {
        fast_lane,
        reset_dead_after_ms: seed.is_multiple_of(5).then_some(u32::from(seed) * 1_000),
        mss: seed.is_multiple_of(7).then_some(1_000 + u16::from(seed)),
        client_address: match seed % 6 {
            0 => ClientAddress::Toa,
            3 => ClientAddress::ProxyV2,
            _ => ClientAddress::None,
        },
        ..Default::default()
    }
}

prop_compose! {
    fn cluster()(
        groups in vec(group(), 1..4),
        listeners in vec(listener(), 0..5),
        lips_per_director in 1u16..=16,
    ) -> ClusterSpec {
        let groups: Vec<GroupSpec> = groups
            .into_iter()
            .enumerate()
            .map(|(g, (health, backends))| GroupSpec {
                name: format!("g{g}"),
                health,
                backends: backends
                    .into_iter()
                    .enumerate()
                    .map(|(b, (port, weight, draining))| BackendSpec {
                        name: format!("b{b}"),
                        address: SocketAddr::from(([10, 0, g as u8, b as u8], port)),
                        weight,
                        draining, ..Default::default() })
                    .collect(), ..Default::default() })
            .collect();
        let listeners = listeners
            .into_iter()
            .enumerate()
            .map(|(l, (host, port, udp, group, after, idle_timeout_ms, policy))| ListenerSpec {
                name: format!("l{l}.x_y-z"),
                vip: IpAddr::V4(Ipv4Addr::new(203, 0, l as u8, host)),
                port,
                protocol: (if udp { Protocol::Udp } else { Protocol::Tcp }).into(),
                mode: if host % 3 == 1 { ForwardingMode::Dnat } else { ForwardingMode::FullNat },
                group: format!("g{}", group % groups.len()),
                replicate_after: after.map_or(ReplicateAfter::Never, ReplicateAfter::Millis),
                idle_timeout_ms,
                unknown_session: if udp || policy { UnknownSession::Drop } else { UnknownSession::Reset },
                new_udp: if udp && policy { NewUdp::Ask } else { NewUdp::Schedule },
                options: options(udp, host), ..Default::default() })
            .collect();
        let lip_pool = vec!["198.51.100.0/28".parse().unwrap(), "198.18.0.7/32".parse().unwrap()];
        ClusterSpec { lip_pool, lips_per_director, listeners, groups, ..ClusterSpec::default() }
    }
}

/// Returns all configuration keys and some TOML tokens. The tests combine them into nearly valid files.
fn toml_tokens() -> Vec<&'static str> {
    let sections = [
        &holdfast_config::NODE,
        &holdfast_config::ANNOUNCE,
        &keys::CLUSTER,
        &keys::LISTENER,
        &keys::RULE,
        &keys::SPLIT,
        &keys::GROUP,
        &keys::HEALTH,
        &keys::BACKEND,
    ];
    let mut toml_tokens: Vec<&str> =
        sections.iter().flat_map(|s| s.keys().map(|k| k.name)).collect();
    toml_tokens.extend([
        "[[listener]]",
        "[[listener.rule]]",
        "[[group]]",
        "[[group.backend]]",
        "[announce]",
        "[group.health]",
    ]);
    toml_tokens.extend([
        " = ", "\n", "\"", "'", "{", "}", "[", "]", ",", ".", "#", "0", "-1", "1e3", "3s",
    ]);
    toml_tokens.extend([
        "\"tcp\"",
        "\"cluster\"",
        "\"node\"",
        "true",
        "é",
        "\t",
        "\u{7f}",
        "\"\"\"",
    ]);
    toml_tokens
}

proptest! {
    #[test]
    fn cluster_file_round_trips(spec in cluster()) {
        prop_assert_eq!(validate(&spec), vec![]);
        let text = spec.to_toml();
        match parse_cluster(&text, "round.toml") {
            Ok(read) => prop_assert_eq!(read, spec),
            Err(errors) => prop_assert!(false, "{}\n{}", errors, text),
        }
    }

    #[test]
    fn parsers_never_panic(
        picks in vec(proptest::sample::select(toml_tokens()), 0..40),
        cut in 0usize..700,
        insert in "\\PC{0,4}",
    ) {
        let random_text: String = picks.concat();
        let mut texts = vec![random_text.clone(), format!("kind = \"cluster\"\n{random_text}"), format!("kind = \"node\"\n{random_text}")];
        for example in [reference::EXAMPLE_CLUSTER, reference::EXAMPLE_NODE] {
            let at = (0..=cut.min(example.len())).rev().find(|at| example.is_char_boundary(*at)).unwrap_or(0);
            texts.push(format!("{}{insert}{}", &example[..at], &example[at..]));
            texts.push(example[..at].to_owned());
        }
        for text in texts {
            if let Err(errors) = parse_cluster(&text, "x") {
                prop_assert!(!errors.0.is_empty());
                let _ = errors.to_string();
            }
            if let Err(errors) = parse_node(&text, "x") {
                prop_assert!(!errors.0.is_empty());
                let _ = errors.to_string();
            }
        }
    }
}

#[test]
fn reference_examples_are_valid() {
    parse_cluster(reference::EXAMPLE_CLUSTER, "cluster.toml").unwrap();
    parse_node(reference::EXAMPLE_NODE, "node.toml").unwrap();
}
