//! Tests how the control group validates and applies a configuration, and how it assigns IDs and LIPs. LIPs come from a
//! configured *pool*, and a LIP that loses its owner is *quarantined*, which means that it cannot be assigned again
//! yet.

use holdfast_schema::format::Format;

use super::*;

/// Applies `change` to the test configuration, and returns the message with which the result is refused.
fn message(code: RefusalCode, change: impl FnOnce(&mut ClusterSpec)) -> String {
    let mut spec = spec();
    change(&mut spec);
    let refusal = Cluster::of(3).configure(spec).expect_err("the configuration must be refused");
    assert_eq!(refusal.code, code, "{}", refusal.message);
    refusal.message
}

fn invalid(change: impl FnOnce(&mut ClusterSpec)) -> String {
    message(RefusalCode::Invalid, change)
}

fn pool(text: &str) -> Vec<Prefix> {
    vec![text.parse().unwrap()]
}

#[test]
fn change_based_on_stale_revision_is_refused() {
    let mut cluster = Cluster::of(2);
    assert_eq!(cluster.record.cluster.revision, 1);
    cluster.configure(spec()).unwrap();
    assert_eq!(cluster.record.cluster.revision, 2);
    let stale = ControlCommand::Configure { expected: 1, spec: Box::new(spec()), force: None };
    let message = cluster.expect_refused(RefusalCode::RevisionConflict, stale);
    assert_eq!(message, "the configuration is at revision 2, the change was made against 1");
}

#[test]
fn overlapping_vips_lips_and_subnets_are_refused() {
    assert_eq!(
        invalid(|s| s.lip_pool = pool("203.0.113.0/24")),
        "VIP 203.0.113.10 of listener \"web\" lies in the LIP pool (203.0.113.0/24)"
    );
    let text = invalid(|s| s.lip_pool = pool("10.0.2.64/28"));
    assert_eq!(
        text,
        "LIP pool 10.0.2.64/28 overlaps 10.0.2.0/24, which is directly connected to director d2"
    );
    let text = invalid(|s| s.listeners[0].vip = "10.0.3.9".parse().unwrap());
    assert_eq!(
        text,
        "listener web: VIP 10.0.3.9 lies in 10.0.3.0/24, which is directly connected to director d3"
    );
    let text = invalid(|s| s.groups[0].backends[0].address = "203.0.113.10:81".parse().unwrap());
    assert!(text.contains("203.0.113.10 is a VIP"), "{text}");
    let text = invalid(|s| s.groups[0].backends[0].address = "10.99.0.3:80".parse().unwrap());
    assert!(text.contains("inside the LIP pool (10.99.0.0/28)"), "{text}");
}

#[test]
fn duplicates_and_missing_groups_are_refused() {
    let text = invalid(|s| s.listeners.extend_from_within(..1));
    assert!(text.contains("two listeners are called \"web\""), "{text}");
    assert!(text.contains("are both tcp 203.0.113.10:80"), "every problem is reported: {text}");
    let text = invalid(|s| s.listeners[0].group = "db".into());
    assert_eq!(text, "listener \"web\" sends to group \"db\", which does not exist");
    let text = invalid(|s| s.groups.push(s.groups[0].clone()));
    assert!(text.contains("two groups are called \"web\""), "{text}");
    let text = invalid(|s| s.groups[0].backends[1].name = "b1".into());
    assert_eq!(text, "two backends are called \"web/b1\"");
    let text = invalid(|s| s.groups[0].backends[1].address = s.groups[0].backends[0].address);
    assert_eq!(text, "backends \"web/b1\" and \"web/b2\" are both 10.9.0.1:80");
}

#[test]
fn invalid_values_are_refused() {
    let text = invalid(|s| s.listeners[0].port = 0);
    assert!(text.contains("the port of listener \"web\" is 0"), "{text}");
    let text = invalid(|s| s.listeners[0].idle_timeout_ms = 0);
    assert!(text.contains("`idle-timeout` of listener \"web\""), "{text}");
    let text = invalid(|s| s.listeners[0].vip = "224.0.0.5".parse().unwrap());
    assert!(text.contains("224.0.0.5 of listener \"web\" is not a unicast address"), "{text}");
    let text = invalid(|s| s.groups[0].health.rise = 0);
    assert!(text.contains("health `rise` of group \"web\" is 0"), "{text}");
    let text = invalid(|s| s.lips_per_director = 0);
    assert!(text.contains("`lips-per-director` is 0"), "{text}");
    let text = invalid(|s| s.lip_pool.clear());
    assert!(text.contains("`lip-pool` is empty"), "{text}");
    let text = invalid(|s| s.lip_pool.push("10.99.0.0/30".parse().unwrap()));
    assert!(text.contains("10.99.0.0/30 and 10.99.0.0/28, which overlap"), "{text}");
}

/// These configurations need format 3, because members that support only the first two formats cannot forward their
/// traffic. In an older cluster, the leader therefore does not propose such a configuration. In a cluster at the first
/// format, the replicas also refuse it, as earlier releases did.
#[test]
fn features_of_newer_format_are_refused() {
    type Change = fn(&mut ClusterSpec);
    let changes: [(&str, Change); 4] = [
        ("mode \"dsr-tunnel\" of listener \"web\" is not there yet", |s| {
            s.listeners[0].mode = ForwardingMode::DsrTunnel;
        }),
        ("IPv6 listeners are not there yet", |s| {
            s.listeners[0].vip = "2001:db8::1".parse().unwrap();
        }),
        ("IPv6 backends are not there yet", |s| {
            s.groups[0].backends[0].address = "[2001:db8::2]:80".parse().unwrap();
        }),
        ("IPv6 is not there yet", |s| s.lip_pool.push("2001:db8:9::/124".parse().unwrap())),
    ];
    for (expected_text, change) in changes {
        let mut spec = spec();
        change(&mut spec);
        assert_eq!(spec.required_format(), Format::THIRD, "{expected_text}");
        let mut cluster = Cluster::of(3);
        let expected = cluster.record.cluster.revision;
        let command = ControlCommand::Configure { expected, spec: Box::new(spec), force: None };
        cluster.record.cluster.format = Format::SECOND;
        let refusal = objection(&cluster.record.cluster, &command).unwrap();
        assert!(refusal.message.contains("needs format 3"), "{}", refusal.message);
        cluster.record.cluster.format = Format::FIRST;
        match cluster.apply_with_id(900, command) {
            ControlOutcome::Refused(refusal) => {
                assert_eq!(refusal.code, RefusalCode::Unsupported);
                assert!(refusal.message.contains(expected_text), "{}", refusal.message);
            }
            done => panic!("{done:?}"),
        }
    }
}

#[test]
fn dsr_l2_backend_must_share_subnet_with_directors() {
    let text = invalid(|s| s.listeners[0].mode = ForwardingMode::DsrL2);
    assert!(text.contains("is not in a subnet of director d1: use dsr-tunnel"), "{text}");
}

#[test]
fn direct_server_return_refuses_backend_on_director_machine() {
    let own: Vec<Prefix> = ["10.9.0.0/24", "10.9.0.2/32"].map(|p| p.parse().unwrap()).into();
    let with_mode = |mode| {
        let mut spec = spec();
        spec.listeners[0].mode = mode;
        spec
    };
    let expected = "/b2 (10.9.0.2) is on the machine of director d2";
    let mut cluster = Cluster::of(1);
    cluster.configure(with_mode(ForwardingMode::DsrTunnel)).unwrap();
    cluster.issue(2);
    let mut joining = join(2);
    if let ControlCommand::Join { connected, .. } = &mut joining {
        *connected = own;
    }
    let message = cluster.expect_refused(RefusalCode::Invalid, joining.clone());
    assert!(message.contains(expected), "{message}");
    cluster.configure(with_mode(ForwardingMode::FullNat)).unwrap();
    cluster.expect_done(joining);
    for mode in [ForwardingMode::DsrL2, ForwardingMode::DsrTunnel] {
        let message = cluster.configure(with_mode(mode)).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
    for member in cluster.record.cluster.members.values_mut() {
        member.connected.extend([
            "10.9.0.0/24".parse().unwrap(),
            holdfast_schema::cluster::translation_marker(),
        ]);
    }
    cluster.configure(with_mode(ForwardingMode::DsrL2)).unwrap();
    cluster.configure(with_mode(ForwardingMode::DsrTunnel)).unwrap_err();
}

#[test]
fn each_director_gets_ipv4_and_ipv6_lips_from_mixed_pool() {
    let mut cluster = Cluster::of(2);
    let mut spec = spec();
    spec.lip_pool.push("2001:db8:9::/126".parse().unwrap());
    cluster.configure(spec.clone()).unwrap();
    for director in [1, 2] {
        let lips: Vec<_> = cluster.record.cluster.lips_of(DirectorId(director)).collect();
        assert_eq!(lips.iter().filter(|ip| ip.is_ipv4()).count(), 2, "{lips:?}");
        assert_eq!(lips.iter().filter(|ip| ip.is_ipv6()).count(), 2, "{lips:?}");
    }
    spec.lip_pool[1] = "2001:db8:9::/127".parse().unwrap();
    let refusal = cluster.configure(spec).unwrap_err();
    assert!(refusal.message.contains("it has 2 addresses"), "{}", refusal.message);
}

#[test]
fn refusal_of_small_lip_pool_states_required_size() {
    assert_eq!(
        invalid(|s| s.lip_pool = pool("10.99.0.0/30")),
        "the LIP pool is too small: 3 directors x 2 LIPs = 6, but it has 4 addresses, 0 of them in \
         quarantine; enlarge it, or lower `lips-per-director`"
    );
    let mut cluster = Cluster::of(2);
    cluster.configure(ClusterSpec { lip_pool: pool("10.99.0.0/30"), ..spec() }).unwrap();
    let refusal = cluster.join(3).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::Precondition);
    assert!(refusal.message.contains("3 directors x 2 LIPs = 6"), "{}", refusal.message);
}

#[test]
fn lips_keep_their_owner_and_are_quarantined_before_reuse() {
    let mut cluster = Cluster::of(2);
    cluster.configure(spec()).unwrap();
    let lips = |c: &Cluster, n: u32| -> Vec<String> {
        c.record.cluster.lips_of(DirectorId(n)).map(|ip| ip.to_string()).collect()
    };
    assert_eq!(lips(&cluster, 1), ["10.99.0.0", "10.99.0.1"]);
    assert_eq!(lips(&cluster, 2), ["10.99.0.2", "10.99.0.3"]);
    cluster.join(3).unwrap();
    assert_eq!(lips(&cluster, 3), ["10.99.0.4", "10.99.0.5"]);
    cluster.expect_done(state(2, MemberState::Draining));
    cluster.expect_done(state(2, MemberState::Drained));
    cluster.expect_done(remove(2));
    let quarantined: Vec<String> = cluster
        .record
        .cluster
        .lips
        .iter()
        .filter(|(_, a)| a.quarantined && a.owner.is_none())
        .map(|(ip, _)| ip.to_string())
        .collect();
    assert_eq!(quarantined, ["10.99.0.2", "10.99.0.3"]);
    assert_eq!(lips(&cluster, 1), ["10.99.0.0", "10.99.0.1"], "other directors keep their LIPs");
    let lip = "10.99.0.2".parse().unwrap();
    cluster.expect_done(ControlCommand::ReleaseLip { lip });
    cluster.expect_refused(RefusalCode::Precondition, ControlCommand::ReleaseLip { lip });
    let unknown_lip = "10.1.1.1".parse().unwrap();
    cluster.expect_refused(RefusalCode::NotFound, ControlCommand::ReleaseLip { lip: unknown_lip });
    // When the pool is replaced, the old addresses are quarantined because sessions may still use them.
    cluster.configure(ClusterSpec { lip_pool: pool("10.98.0.0/28"), ..spec() }).unwrap();
    assert_eq!(lips(&cluster, 1), ["10.98.0.0", "10.98.0.1"]);
    let old = &cluster.record.cluster.lips[&"10.99.0.0".parse().unwrap()];
    assert_eq!((old.owner, old.quarantined), (None, true));
    // When the number of LIPs per director is reduced, the surplus LIPs are quarantined too.
    let fewer = ClusterSpec { lip_pool: pool("10.98.0.0/28"), lips_per_director: 1, ..spec() };
    cluster.configure(fewer).unwrap();
    assert_eq!(lips(&cluster, 1), ["10.98.0.0"]);
    assert!(cluster.record.cluster.lips[&"10.98.0.1".parse().unwrap()].quarantined);
}

#[test]
fn reverted_change_returns_lips_to_their_owners() {
    let good = ClusterSpec { lip_pool: pool("10.99.0.0/30"), ..spec() };
    let mistyped = ClusterSpec { lip_pool: pool("10.98.0.0/30"), ..spec() };
    for change in [mistyped, ClusterSpec { lips_per_director: 1, ..good.clone() }] {
        let mut cluster = Cluster::of(2);
        let owners =
            |c: &Cluster| [1, 2].map(|n| Vec::from_iter(c.record.cluster.lips_of(DirectorId(n))));
        cluster.configure(good.clone()).unwrap();
        let original = owners(&cluster);
        cluster.configure(change.clone()).unwrap();
        let changed = owners(&cluster);
        cluster.configure(good.clone()).unwrap();
        assert_eq!(owners(&cluster), original);
        cluster.configure(change).unwrap();
        assert_eq!(owners(&cluster), changed);
    }
}

#[test]
fn former_lip_owners_are_not_recorded_in_format_11() {
    let mut cluster = Cluster::of(2);
    cluster.record.cluster.format = Format::ELEVENTH;
    cluster.configure(spec()).unwrap();
    cluster.configure(ClusterSpec { lip_pool: pool("10.98.0.0/28"), ..spec() }).unwrap();
    assert!(cluster.record.cluster.layout() <= Format::ELEVENTH);
}

#[test]
fn ids_are_stable_and_never_reused() {
    let mut cluster = Cluster::of(1);
    cluster.configure(spec()).unwrap();
    let backend = |c: &Cluster, n: &str| c.record.cluster.groups["web"].backends[n].id;
    let (b1, b2) = (backend(&cluster, "b1"), backend(&cluster, "b2"));
    let listener = cluster.record.cluster.listeners["web"].id;
    let mut heavier = spec();
    heavier.groups[0].backends[0].weight = 9;
    heavier.listeners[0].idle_timeout_ms = 5_000;
    cluster.configure(heavier).unwrap();
    assert_eq!((backend(&cluster, "b1"), backend(&cluster, "b2")), (b1, b2));
    assert_eq!(cluster.record.cluster.listeners["web"].id, listener);
    let mut fewer = spec();
    fewer.groups[0].backends.remove(0);
    cluster.configure(fewer).unwrap();
    cluster.configure(spec()).unwrap();
    assert_ne!(backend(&cluster, "b1"), b1, "a re-added backend gets a new ID");
    let mut moved = spec();
    moved.groups[0].backends[1].address.set_port(81);
    moved.listeners[0].port = 81;
    cluster.configure(moved).unwrap();
    assert_ne!(backend(&cluster, "b2"), b2, "a backend with a new address gets a new ID");
    assert_ne!(cluster.record.cluster.listeners["web"].id, listener);
}

#[test]
fn replicas_validate_configuration_only_in_first_format() {
    let wrong = ClusterSpec { lip_pool: vec!["10.99.0.0/32".parse().unwrap()], ..spec() };
    let propose = |format| {
        let mut cluster = Cluster::of(3);
        cluster.record.cluster.format = format;
        let expected = cluster.record.cluster.revision;
        let spec = Box::new(wrong.clone());
        cluster.apply_with_id(900, ControlCommand::Configure { expected, spec, force: None })
    };
    assert!(matches!(propose(Format::FIRST), ControlOutcome::Refused(_)));
    // From the second format on, only the leader validates a configuration, by the rules of its own release. Replicas
    // must accept the leader's decision.
    assert!(matches!(propose(Format::SECOND), ControlOutcome::Done { .. }));
}
