//! Tests how a backend applies the listeners' VIPs and `mss`, and how it follows changes to listeners.

use serde_json::{Value, json};

use crate::replies::send_request;
use crate::support::client::{Connection, Wrap};
use crate::support::server::{DUAL_PORT, IPV4_PORT};
use crate::support::world::{BACKEND4, CLIENT4, CLIENT6, DIRECTOR4, VIP4, VIP6, World, wait_for};
use crate::support::{at, ipip, plain};

const OTHER_BACKEND: &str = "10.2.0.3";

/// Builds the JSON description of a TCP listener. `group` is `here` (this backend), `elsewhere` (another backend),
/// `gue-port` (this backend's GUE port) or `no-port` (this backend without a port).
fn listener(vip: &str, port: u16, mode: &str, group: &str) -> Value {
    json!({ "address": vip, "protocol": "tcp", "port": port, "mode": mode, "group": group })
}

fn with_field(mut listener: Value, key: &str, value: impl Into<Value>) -> Value {
    listener[key] = value.into();
    listener
}

fn write_facts(world: &World, listeners: &[Value]) {
    let groups = json!({
        "here": [at(BACKEND4, 80)],
        "elsewhere": [at(OTHER_BACKEND, 80)],
        "gue-port": [at(BACKEND4, 6080)],
        "no-port": [at(BACKEND4, 0)],
    });
    world.write_facts_json(
        &json!({ "directors": [DIRECTOR4], "vips": listeners, "groups": groups }),
    );
}

fn wait_for_status(world: &World, key: &str, expected: &Value) {
    wait_for(&format!("{key} = {expected}"), || (world.status()[key] == *expected).then_some(()));
}

#[test]
fn check_reports_wrong_dnat_source_address() {
    let Some(world) = World::new() else { return };
    write_facts(&world, &[listener(VIP4, 80, "dnat", "here")]);
    let route = |source: &str| {
        world.shell(&format!("ip route replace {VIP4} via {DIRECTOR4} src {source}"));
        world.run_command(&["check"])
    };
    world.shell("ip address add 10.2.0.9/32 dev b0");
    let (code, output, _) = route("10.2.0.9");
    let expected = format!("from 10.2.0.9, but is its backend as {BACKEND4}");
    assert!(code == 1 && output.contains(&expected), "{output}");
    let (_, output, _) = route(BACKEND4);
    assert!(output.contains("ok       source address"), "{output}");
}

#[test]
fn backend_adds_only_vips_of_its_groups_to_loopback() {
    let Some(mut world) = World::new() else { return };
    let foreign = listener(VIP6, 80, "dsr-tunnel", "elsewhere");
    write_facts(&world, std::slice::from_ref(&foreign));
    let (code, output, _) = world.run_command(&["check"]);
    assert!(code == 1 && output.contains("no address of this machine is a backend"), "{output}");

    write_facts(&world, &[listener(VIP4, 80, "dsr-tunnel", "here"), foreign]);
    world.start();
    assert_eq!(world.status()["held-vips"], json!([VIP4]));
    world.stop();
    world.write_config(&format!("addresses = [\"{OTHER_BACKEND}\"]"));
    world.start();
    assert_eq!(world.status()["held-vips"], json!([VIP4, VIP6]));
}

#[test]
fn connections_survive_change_of_mode_or_group() {
    let Some(mut world) = World::new() else { return };
    let facts = |world: &World, [first, second]: [(&str, &str); 2], timeout_ms: u32| {
        let listeners = [(VIP4, first), (VIP6, second)].map(|(vip, (mode, group))| {
            with_field(listener(vip, DUAL_PORT, mode, group), "idle-timeout-ms", timeout_ms)
        });
        write_facts(world, &listeners);
    };
    facts(&world, [("dsr-tunnel", "here"), ("dsr-l2", "here")], 900_000);
    world.start();
    world.serve();
    let mut port = world.port();
    let mut tunnelled =
        Connection::open(&mut port, &ipip, at(CLIENT4, 2000), at(VIP4, DUAL_PORT), &[]);
    let mut direct =
        Connection::open(&mut port, &plain, at(CLIENT6, 2000), at(VIP6, DUAL_PORT), &[]);
    let mut use_both = || {
        tunnelled.query_peer(&mut port, &ipip);
        direct.query_peer(&mut port, &plain);
    };
    use_both();

    let changed = [("full-nat", "here"), ("dsr-l2", "elsewhere")];
    facts(&world, changed, 900_000);
    wait_for_status(&world, "retiring-vips", &json!([VIP4, VIP6]));
    world.stop();
    world.start();
    use_both();

    // While traffic continues, the backend keeps both VIPs beyond the idle timeout. It removes them after the traffic
    // has stopped.
    facts(&world, changed, 2000);
    let started = std::time::Instant::now();
    wait_for("five seconds of traffic", || {
        use_both();
        (started.elapsed().as_secs() >= 5).then_some(())
    });
    assert_eq!(world.status()["held-vips"], json!([VIP4, VIP6]));
    wait_for_status(&world, "held-vips", &json!([]));
    assert_eq!(world.status()["interfaces"], json!({}));
}

#[test]
fn syn_ack_obeys_listener_mss() {
    let Some(mut world) = World::new() else { return };
    let limited =
        |vip, port, mode, mss: u16| with_field(listener(vip, port, mode, "here"), "mss", mss);
    write_facts(
        &world,
        &[
            limited(VIP4, IPV4_PORT, "dsr-tunnel", 1200),
            limited(VIP4, DUAL_PORT, "dsr-tunnel", 8000),
            limited(VIP6, DUAL_PORT, "dsr-l2", 1100),
        ],
    );
    world.start();
    world.serve();
    let mut port = world.port();
    let mut client_port = 2000;
    let mut mss = |wrap: Wrap, client, server| {
        client_port += 1;
        Connection::open(&mut port, wrap, at(client, client_port), server, &[]).mss
    };
    assert_eq!(mss(&ipip, CLIENT4, at(VIP4, IPV4_PORT)), 1200);
    assert_eq!(mss(&ipip, CLIENT4, at(VIP4, DUAL_PORT)), 1416, "the tunnel's limit is lower");
    assert_eq!(mss(&plain, CLIENT6, at(VIP6, DUAL_PORT)), 1100);
    assert_eq!(mss(&plain, CLIENT4, at(BACKEND4, IPV4_PORT)), 1460);

    // The egress program is attached for an `mss` limit even if no listener uses a tunnel. The limit of a removed
    // listener no longer applies.
    write_facts(&world, &[limited(VIP4, DUAL_PORT, "dsr-l2", 1000)]);
    wait_for_status(&world, "held-vips", &json!([VIP4]));
    assert_eq!(mss(&plain, CLIENT4, at(VIP4, DUAL_PORT)), 1000);
    assert_eq!(mss(&plain, CLIENT4, at(VIP4, IPV4_PORT)), 1460);
}

#[test]
fn full_nat_listener_at_gue_port_turns_gue_off() {
    let Some(mut world) = World::new() else { return };
    let tunnelled = listener(VIP4, 80, "dsr-tunnel", "here");
    write_facts(&world, std::slice::from_ref(&tunnelled));
    world.start();
    world.serve();
    write_facts(
        &world,
        &[tunnelled, with_field(listener(VIP6, 53, "full-nat", "gue-port"), "protocol", "udp")],
    );
    wait_for_status(&world, "tunnels", &json!(["ipip", "gre"]));
    let (code, output, _) = world.run_command(&["check"]);
    assert!(code == 1 && output.contains("forwards to UDP port 6080"), "{output}");
    let vip = at(VIP4, IPV4_PORT);
    assert_eq!(send_request(&mut world.port(), &ipip, at(CLIENT4, 5000), vip), vip);
}

#[test]
fn syn_ack_obeys_mss_of_port_range() {
    let Some(mut world) = World::new() else { return };
    let (low, high) = (IPV4_PORT.min(DUAL_PORT), IPV4_PORT.max(DUAL_PORT));
    let range = |vip, first: u16, last: u16| {
        let listener = with_field(listener(vip, first, "dsr-l2", "no-port"), "mss", 1200);
        with_field(listener, "ports", format!("{first}-{last}"))
    };
    write_facts(&world, &[range(VIP4, 1, high - 1), range(VIP6, 1, 65_535)]);
    world.start();
    world.serve();
    let mut port = world.port();
    let mut client_port = 2000;
    let mut mss = |client, server| {
        client_port += 1;
        Connection::open(&mut port, &plain, at(client, client_port), server, &[]).mss
    };
    assert_eq!((mss(CLIENT4, at(VIP4, low)), mss(CLIENT4, at(VIP4, high))), (1200, 1460));
    assert_eq!(mss(CLIENT6, at(VIP6, DUAL_PORT)), 1200);

    // A listener with a single port takes precedence, although it has no limit.
    write_facts(&world, &[range(VIP4, low, high), listener(VIP4, low, "dsr-l2", "here")]);
    wait_for_status(&world, "held-vips", &json!([VIP4]));
    assert_eq!((mss(CLIENT4, at(VIP4, low)), mss(CLIENT4, at(VIP4, high))), (1460, 1200));

    write_facts(&world, &[range(VIP4, low, high - 1), range(VIP6, 1, 2)]);
    wait_for_status(&world, "held-vips", &json!([VIP4, VIP6]));
    assert_eq!((mss(CLIENT4, at(VIP4, low)), mss(CLIENT4, at(VIP4, high))), (1200, 1460));
}

#[test]
fn full_nat_range_with_gue_port_is_refused() {
    let Some(world) = World::new() else { return };
    let refused = |ports: &str, backend_port: Option<u16>| {
        let udp = with_field(listener(VIP6, 6000, "full-nat", "no-port"), "protocol", "udp");
        let udp = with_field(with_field(udp, "ports", ports), "backend-port", backend_port);
        write_facts(&world, &[listener(VIP4, 80, "dsr-tunnel", "here"), udp]);
        world.run_command(&["check"]).1.contains("forwards to UDP port 6080")
    };
    assert!(refused("6000-6100", None) && refused("6000-6001", Some(6080)));
    assert!(!refused("6000-6079", None) && !refused("6000-6100", Some(53)));
}
