//! Sets up two directors on a plain LAN, one on a terminal and one without systemd, and then breaks them.

use super::*;

const CLUSTER_FILE: &str = r#"kind = "cluster"
lip-pool = ["192.0.2.208/29"]

[[group]]
name = "web"
[[group.backend]]
name = "web1"
address = "192.0.2.21:8080"

[[listener]]
name = "web"
vip = "192.0.2.100"
port = 80
group = "web"
"#;

const CLOCK_LIBRARY: &str = include_str!("../../../chaos/src/lab/clock_shift.c");

const BLOCK_PORT: &str = "nft 'add table inet block; add chain inet block input { type filter hook input priority 0; }; \
                          add rule inet block input udp dport 7400 drop'";

#[test]
fn directors_serve_on_a_lan_and_doctor_finds_their_faults() -> Result<()> {
    let site = Site::new("lan", Sysctls::Ubuntu)?;
    let (d1, d2) = (site.on_lan("d1", 11)?, site.on_lan("d2", 12)?);
    let host = site.on_lan("host", 21)?;
    let _server = serve_http(&host)?;

    // The first director's clock can be shifted, and setup must keep the variables that this needs.
    d1.write("/run/clock.c", CLOCK_LIBRARY)?;
    d1.ok("cc -shared -fPIC -o /run/clock.so /run/clock.c -ldl; head -c 8 /dev/zero >/run/clock; mkdir /etc/holdfast")?;
    d1.write(
        "/etc/holdfast/environment",
        "LD_PRELOAD=/run/clock.so\nHOLDFAST_LAB_CLOCK=/run/clock\n",
    )?;
    let command = create_on_terminal(&d1)?;
    d1.write("/run/cluster.toml", CLUSTER_FILE)?;
    d1.ok("holdfast apply -f /run/cluster.toml")?;
    fetch(&host, "192.0.2.100")?;
    assert_contains(&d1.expect(6, "holdfast router-config frr")?, "LAN mode");

    assert_contains(
        &d2.expect(6, "holdfast setup --lan --yes")?,
        "a director already runs on this LAN",
    );
    check_path_before_joining(&d2, &command)?;
    let _daemon = join_without_systemd(&d2, &command)?;
    wait_until_faultless(&d2)?;
    assert_contains(&d2.expect(0, "holdfast doctor")?, "directors answer for 5 of 5");

    d2.ok("ip rule del iif eth1")?;
    d2.ok("ethtool -K eth1 rx-gro-list on")?;
    eventually("the daemon restores its rule and the offload", TIMEOUT, || {
        d2.ok("ip rule | grep 'iif eth1' && ethtool -k eth1 | grep 'rx-gro-list: off'")
    })?;
    d1.ok("printf '\\x2c\\x01' | dd of=/run/clock conv=notrunc; ip link set eth1 mtu 1400")?;
    let expected =
        ["warning clocks: the clock of d1 is 300 s ahead", "problem mtu: directors differ in MTU"];
    wait_for_faults(&d2, "", &expected)?;
    d2.expect(5, "holdfast doctor")?;
    d1.ok(BLOCK_PORT)?;
    wait_for_faults(&d2, "", &["problem ports: d1 does not answer on UDP 192.0.2.11:7400"])?;
    d1.ok("systemctl stop holdfastd")?;
    wait_for_faults(&d1, "", &["problem daemon: holdfastd does not respond"])?;

    // A stopped member is started again, and stays in its cluster.
    d1.ok("nft flush ruleset")?;
    let restarted = d1.expect(0, "holdfast setup --yes")?;
    assert!(restarted.contains("d1 is ready") && !restarted.contains("NEW cluster"), "{restarted}");
    Ok(())
}

/// Answers the questions of `holdfast setup`, and returns the command for the next machine.
fn create_on_terminal(d1: &Machine) -> Result<String> {
    let on_terminal = |answers: &str| {
        format!("printf '{answers}' | script -qec 'holdfast setup --workers 2' /dev/null")
    };
    let before = snapshot(d1)?;
    let declined = d1.expect(1, &on_terminal("hfj1-x\\n\\nospf\\nbgp\\n\\n0\\n65000\\n\\nn\\n"))?;
    for part in [
        "is truncated",
        "type lan or bgp",
        "not reserved",
        "from AS 65100 to 192.0.2.1 in AS 65000",
    ] {
        assert_contains(&declined, part);
    }
    assert_eq!(snapshot(d1)?, before);

    let command = next_command(&d1.expect(0, &on_terminal("\\n\\ny\\n"))?)?;
    assert_eq!(d1.ok("ls /sys/class/net/hf-xsk-*/queues | grep -c rx")?, "2\n");
    d1.ok("cmp /etc/bird/bird.conf /usr/share/bird2/bird.conf")?;
    assert_contains(&d1.expect(0, "holdfast setup")?, "nothing to change");
    Ok(command)
}

fn check_path_before_joining(d2: &Machine, command: &str) -> Result<()> {
    let options = command.trim_start_matches("holdfast setup ");
    assert_eq!(faults(d2, options)?, "");
    d2.ok("ip link set eth1 mtu 2000")?;
    wait_for_faults(d2, options, &["problem mtu: small packets reach a director at 192.0.2.11"])?;
    d2.ok(&format!("ip link set eth1 mtu 1500; {BLOCK_PORT}"))?;
    let before = snapshot(d2)?;
    assert_contains(&d2.expect(6, &format!("{command} --yes"))?, "allow UDP port 7400");
    assert_eq!(snapshot(d2)?, before);
    d2.ok("nft flush ruleset").map(drop)
}

/// Joins by running the commands that setup prints, and returns the daemon.
fn join_without_systemd(d2: &Machine, command: &str) -> Result<Background> {
    d2.ok("rmdir /run/systemd/system")?;
    let token = command.split(' ').nth(3).context("the command has no token")?;
    // An editor has saved the token with a byte order mark and a line break.
    d2.write("/run/token", &format!("\u{feff}{}\r\n{}\r\n", &token[..60], &token[60..]))?;
    let output = d2.expect(0, "holdfast setup --lan --yes --join - </run/token")?;
    assert!(!output.contains(token), "{output}");
    let (_, instructions) = output.split_once("does not run systemd").context("no instructions")?;
    let script: Vec<&str> = instructions.lines().filter(|line| line.starts_with("  ")).collect();
    let mut daemon = Background::start(&mut d2.command(&script.join("\n")))?;
    daemon.wait_for_text(DEADLINE, "holdfastd is running")?;
    assert_contains(&d2.expect(0, "holdfast setup --yes")?, "d2 is ready");
    assert_eq!(
        d2.ok("ls /etc/holdfast /etc/systemd")?,
        "/etc/holdfast:\nnode.toml\n\n/etc/systemd:\n"
    );
    Ok(daemon)
}
