//! Tests starting, updating and uninstalling `holdfast-backend`.

use std::io::{Read, Write};

use crate::support::client::Connection;
use crate::support::plain;
use crate::support::server::IPV4_PORT;
use crate::support::world::{BACKEND4, DIRECTOR4, VIP4, VIP6, World, wait_for};
use serde_json::json;

const TOA: [u8; 8] = [254, 8, 0x30, 0x3a, 198, 51, 100, 7];

#[test]
fn restart_keeps_client_addresses_and_uninstall_reverts_changes() {
    let Some(mut world) = World::new() else { return };
    // One VIP and one kernel setting are already in place. `holdfast-backend` did not make these changes and must not
    // revert them.
    world.shell(&format!(
        "ip address add {VIP4}/32 dev lo; sysctl -qw net.ipv4.conf.all.arp_announce=2"
    ));
    let machine_state = |world: &World| {
        world.shell(
            "ip -o address show dev lo; sysctl net.ipv4.conf.all.arp_ignore net.ipv4.conf.all.arp_announce; \
             tc qdisc show dev b0; tc filter show dev b0 ingress; tc filter show dev b0 egress",
        )
    };
    let before = machine_state(&world);
    world.start();
    world.serve();
    let mut port = world.port();
    let (from, to) = ("10.50.0.1:2001".parse().unwrap(), (BACKEND4, IPV4_PORT));
    let to = format!("{}:{}", to.0, to.1).parse().unwrap();
    let mut connection = Connection::open(&mut port, &plain, from, to, &TOA);
    let client = "accept=198.51.100.7:12346;peer=198.51.100.7:12346;";
    assert!(connection.query_peer(&mut port, &plain).starts_with(client));
    let programs = world.status()["programs"].clone();
    assert_eq!(programs.as_array().unwrap().len(), 6, "{programs}");
    let installed = machine_state(&world);
    assert!(installed.contains(VIP6) && installed.contains("arp_ignore = 1"), "{installed}");

    // A second instance must be refused, because it would undo the work of the first.
    let (code, _, errors) = world.run_command(&["run"]);
    assert!(code == 1 && errors.contains("another holdfast-backend"), "{errors}");
    let (code, _, errors) = world.run_command(&["uninstall"]);
    assert!(code == 1 && errors.contains("systemctl stop"), "{errors}");

    world.stop();
    assert!(
        connection.query_peer(&mut port, &plain).starts_with(client),
        "the client address is kept while the daemon is stopped"
    );
    world.start();
    assert!(
        connection.query_peer(&mut port, &plain).starts_with(client),
        "the client address is kept after the restart"
    );
    assert_eq!(world.status()["programs"], programs);
    assert_eq!(world.counter("connections.known"), 1, "counters survive the restart");

    world.stop();
    // Uninstalling works even if the configuration has other errors.
    world.write_config("nonsense = 7");
    let (code, _, errors) = world.run_command(&["uninstall"]);
    assert_eq!(code, 0, "{errors}");
    assert_eq!(machine_state(&world), before);
    assert!(!world.pins().exists());
    let text = connection.query_peer(&mut port, &plain);
    assert!(text.contains("peer=10.50.0.1:2001;1345=error"), "no program is left: {text}");
    let (code, _, errors) = world.run_command(&["uninstall"]);
    assert_eq!(code, 0, "a second uninstall must succeed: {errors}");
    world.write_config("");
    let (code, _, errors) = world.run_command(&["status"]);
    assert!(code == 1 && errors.contains("no programs are attached"), "{errors}");
}

#[test]
fn valid_facts_are_applied_and_invalid_ones_ignored() {
    let Some(mut world) = World::new() else { return };
    world.write_config("metrics = \"127.0.0.1:9999\"");
    world.start();
    let vips = |world: &World| world.status()["held-vips"].clone();
    assert_eq!(vips(&world), json!([VIP4, VIP6]));

    world.write_facts_json(&json!({ "vips": "all of them" }));
    wait_for("an error", || {
        world.log().contains("does not contain valid cluster facts").then_some(())
    });
    assert_eq!(vips(&world), json!([VIP4, VIP6]));

    let vip = json!({ "address": "203.0.113.99", "protocol": "tcp", "port": 80, "mode": "dsr-l2" });
    world.write_facts_json(&json!({ "revision": 7, "directors": [DIRECTOR4], "vips": [vip] }));
    wait_for("the new VIP", || (vips(&world) == json!(["203.0.113.99"])).then_some(()));
    wait_for("the filters", || {
        (world.status()["interfaces"] == json!({ "b0": ["in"] })).then_some(())
    });
    assert!(world.shell("ip address show dev lo").contains("203.0.113.99/32"));

    let metrics = world.fetch("127.0.0.1:9999", "/metrics");
    assert!(metrics.contains("\nholdfast_backend_facts_revision 7\n"), "{metrics}");
    assert!(metrics.contains("\nholdfast_backend_refresh_failures_total 1\n"), "{metrics}");
    assert!(
        metrics.contains("\nholdfast_backend_connections_total{client=\"known\"} 0\n"),
        "{metrics}"
    );

    // Without listeners that use direct server return, only the programs that restore client addresses stay attached.
    world.write_facts_json(&json!({ "revision": 8 }));
    wait_for("an idle backend", || {
        let status = world.status();
        let idle = status["interfaces"] == json!({}) && status["changed-settings"] == json!({});
        (idle && status["held-vips"] == json!([])).then_some(())
    });
    assert_eq!(world.status()["programs"].as_array().unwrap().len(), 4);
    assert!(world.shell("sysctl net.ipv4.conf.all.arp_ignore").contains("= 0"));
}

#[test]
fn check_reports_problems_with_remedies() {
    let Some(mut world) = World::new() else { return };
    let (code, output, errors) = world.run_command(&["check"]);
    assert_eq!(code, 1, "{output}{errors}");
    for fragment in ["ok       kernel", "not on `lo`: 203.0.113.10", "arp_ignore is 0 on `b0`"] {
        assert!(output.contains(fragment), "{fragment} in {output}");
    }
    world.start();
    let (code, output, errors) = world.run_command(&["check"]);
    assert_eq!(code, 0, "{output}{errors}");
    assert!(!output.contains("MISSING") && output.contains("ok       VIPs on lo"), "{output}");
    world.stop();

    let assert_refused = |problem: &str, remedy: &str| {
        let (code, output, _) = world.run_command(&["check", "--json"]);
        let findings: serde_json::Value = serde_json::from_str(&output).unwrap();
        let found = findings.as_array().unwrap().iter().find(|finding| {
            finding["refused"] == json!(true)
                && finding["problem"].as_str().unwrap().contains(problem)
        });
        assert!(code == 1 && found.is_some(), "{output}");
        let (code, _, errors) = world.run_command(&["run"]);
        assert!(code == 1 && errors.contains(problem) && errors.contains(remedy), "{errors}");
    };
    world.shell("ethtool -K b0 rx-udp-gro-forwarding on");
    assert_refused(
        "rx-udp-gro-forwarding is enabled on `b0`",
        "ethtool -K b0 rx-udp-gro-forwarding off",
    );
    world.shell("ethtool -K b0 rx-udp-gro-forwarding off");

    world.write_config("clamp-mss = false");
    assert_refused("packets of 1500 bytes do not fit", "MTU of 1564");
    world.write_config("interfaces = [\"b0\", \"b7\"]");
    assert_refused("there is no interface `b7`", "ip link");
    world.write_config("interfaces = \"lo\"");
    assert_refused("`lo` is not an Ethernet interface", "another");

    // Replies leave through a different interface than the one on which tunnel packets arrive.
    world.write_config("");
    world.shell(
        "ip link add d0 type dummy 2>/dev/null || ip link add d0 type veth peer name d1; ip link set d0 up; \
         ip address add 10.9.0.1/24 dev d0; ip route replace default via 10.9.0.2; ip -6 route del default; \
         sysctl -qw net.ipv4.conf.b0.rp_filter=1",
    );
    assert_refused("strict rp_filter on `b0`", "rp_filter=2");
}

#[test]
fn invalid_configuration_changes_nothing() {
    let Some(world) = World::new() else { return };
    world.write_config("tunels = []");
    let (code, _, errors) = world.run_command(&["run"]);
    assert!(code == 1 && errors.contains("unknown field `tunels`"), "{errors}");
    world.write_config("cgroup-is = \"twice\"\ncgroup = \"/tmp\"");
    assert_eq!(world.run_command(&["run"]).0, 1);
    assert!(!world.pins().exists());
}

impl World {
    /// Fetches an HTTP page from within the backend's network namespace.
    fn fetch(&self, address: &str, path: &str) -> String {
        let mut child = self.pipe(address);
        let request = format!("GET {path} HTTP/1.0\r\n\r\n");
        child.stdin.take().unwrap().write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        child.stdout.take().unwrap().read_to_string(&mut text).unwrap();
        child.wait().unwrap();
        text
    }
}
