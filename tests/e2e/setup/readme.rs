//! Installs two directors by following README.md or the quick start, and tests that either can run the cluster alone.

use holdfast_test_support::certificates::Certified;

use super::*;

const README: &str = include_str!("../../../README.md");
const QUICK_START: &str = include_str!("../../../docs/tutorials/quickstart.md");

/// Returns a page's code blocks that are tagged with `language`, from a heading on.
fn blocks(page: &'static str, heading: &str, language: &str) -> Vec<&'static str> {
    let section = page.split_once(heading).map_or("", |(_, rest)| rest);
    section
        .split("```")
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}

/// Runs the block's `holdfast` commands on a terminal, and confirms their prompts.
fn run_block(machine: &Machine, block: &str, token: &str) -> Result<String> {
    let mut output = String::new();
    for line in block.replace("\\\n", "").lines().filter(|line| line.starts_with("holdfast ")) {
        let pasted =
            if line.contains("--join - ") { format!("echo {token};") } else { String::new() };
        let script = format!("cd /run; ({pasted} echo y) | script -qec '{line}' /dev/null");
        output += &machine.expect(0, &script)?;
    }
    Ok(output)
}

fn token_in(output: &str) -> Result<String> {
    Ok(next_command(output)?.split(' ').nth(3).context("no token")?.to_owned())
}

fn wait_for(machine: &Machine, command: &str, text: &str) -> Result<()> {
    wait_for_text(&[text], DEADLINE, || machine.ok(command)).with_context(|| command.to_owned())
}

fn wait_until_settled(director: &Machine) -> Result<()> {
    wait_for(director, "holdfast status --check && echo settled", "settled")
}

/// Installs two directors and a server. Returns the machines and the server's process.
fn install(site: &Site) -> Result<([Machine; 3], Background)> {
    let (d1, d2) = (site.on_lan("d1", 11)?, site.on_lan("d2", 12)?);
    let host = site.on_lan("host", 21)?;
    let server = serve_http(&host)?;
    let [commands, files] =
        ["sh", "toml"].map(|language| blocks(QUICK_START, "## A TCP service", language));
    d1.write("/run/cluster.toml", &files[0].replace(":80\"", ":8080\""))?;
    let output = run_block(&d1, commands[0], "")?;
    assert_contains(&output, "at most 100000");
    run_block(&d2, commands[1], &token_in(&output)?)?;
    fetch(&host, "192.0.2.100")?;
    wait_for(&d2, "holdfast doctor || true", "directors answer for 3 of 3")?;
    Ok(([d1, d2, host], server))
}

/// Adds a machine that has the proxy's package too.
fn with_proxy(site: &Site, name: &str, host: u8) -> Result<Machine> {
    let (machine, unit) =
        (site.on_lan(name, host)?, include_str!("../../../deploy/systemd/holdfast-proxy.service"));
    machine.write(
        "/lib/systemd/system/holdfast-proxy.service",
        &unit.replace("/local/sbin/", "/local/bin/"),
    )?;
    machine.ok("id holdfast-proxy || useradd --system holdfast-proxy")?;
    Ok(machine)
}

#[test]
fn readme_installs_a_site_whose_stolen_machine_is_replaced() -> Result<()> {
    let site = Site::new("https", Sysctls::Debian)?;
    let (lb1, lb2, lb3) = (
        with_proxy(&site, "lb1", 11)?,
        with_proxy(&site, "lb2", 12)?,
        with_proxy(&site, "lb3", 13)?,
    );
    let host = site.on_lan("host", 21)?;
    let _server = serve_http(&host)?;
    let made = Certified::self_signed("www.example.org");
    lb1.write("/run/privkey.pem", &made.key)?;
    [&lb1, &host].iter().try_for_each(|machine| machine.write("/run/fullchain.pem", &made.pem))?;
    let commands = blocks(README, "## Install", "sh");
    assert_eq!(commands[..2], blocks(QUICK_START, "## An HTTPS site", "sh")[..2]);
    assert_eq!(
        commands[..2].concat().lines().filter(|line| line.starts_with(char::is_alphabetic)).count(),
        5
    );
    let token = token_in(&run_block(&lb1, commands[0], "")?)?;
    assert!(
        next_command(&run_block(&lb2, commands[1], &token)?).is_err(),
        "the pool has no room for a third"
    );
    let request = "curl -fsS --max-time 5 --cacert /run/fullchain.pem --connect-to ::192.0.2.100: -L http://www.example.org/";
    wait_for(&host, request, "served")?;
    wait_for(&lb1, "holdfast proxy list | grep lb2", "serving")?;
    wait_for(
        &lb2,
        "script -qec 'holdfast status' /dev/null | head -n 2 | xargs",
        "listeners served: ",
    )?;
    wait_until_settled(&lb1)?;

    // The voter is stolen. The survivor's firewall then admits only the members.
    lb1.ok("ip link set eth1 down; kill -KILL $(cat /run/holdfastd.pid /run/holdfast-proxy.pid)")?;
    wait_for(&lb2, "holdfast cluster take-over && echo done", "done")?;
    assert_contains(&lb2.ok("holdfast node remove lb1 --stolen")?, "and so was its proxy lb1");
    let firewall = "nft 'table ip f { chain i { type filter hook input priority 0; ip saddr 192.0.2.11 udp dport 7400 drop; }; }'";
    [&lb2, &lb3].iter().try_for_each(|machine| machine.ok(firewall).map(drop))?;
    run_block(&lb3, commands[1], &token_in(&lb2.ok("holdfast setup --invite lb3 --yes")?)?)?;
    wait_until_settled(&lb2)?;
    wait_for(&host, request, "served")?;

    lb1.ok("ip link set eth1 up; systemctl restart holdfastd || true; systemctl restart holdfast-proxy || true")?;
    eventually("both programs of the stolen machine stop", DEADLINE, || {
        assert_eq!(host.ok(request).unwrap(), "served\n");
        lb1.ok("for unit in holdfastd holdfast-proxy; do grep removed /var/log/$unit.log; if systemctl is-active $unit; then exit 1; fi; done")
    })?;
    lb1.ok("ip link set eth1 down")?;
    assert_contains(
        &lb1.expect(3, "holdfastd --config /etc/holdfast/node.toml")?,
        "removed from the cluster",
    );

    // A machine that was removed after a drain returns with its proxy, through a setup that is resumed.
    wait_for(&lb2, "holdfast proxy list | grep lb3", "serving")?;
    assert_contains(
        &lb2.ok("holdfast node drain lb3 && holdfast node remove lb3")?,
        "proxy lb3 on its machine stays drained",
    );
    let token = token_in(&lb2.ok("holdfast setup --invite --name-from-host --yes")?)?;
    lb3.ok(&format!(
        "systemctl stop holdfastd; find /var/lib/holdfast -mindepth 1 -delete; \
         holdfast setup --join {token} --lan --proxy --name-from-host --yes --no-start && holdfast setup --yes"
    ))?;
    wait_for(&lb2, "holdfast proxy list | grep lb3", "serving")?;
    assert!(!lb2.ok("holdfast status")?.contains("lb3 was removed"));
    lb3.ok("systemctl stop holdfast-proxy")?;
    wait_for(&lb2, "holdfast status", "only proxy lb2 serves")?;
    Ok(())
}

#[test]
fn quick_start_installs_two_equal_directors() -> Result<()> {
    let site = Site::new("readme", Sysctls::Debian)?;
    let ([d1, d2, host], _server) = install(&site)?;
    assert_contains(&d2.expect(6, "holdfast cluster take-over")?, "d1 is running");
    run_block(&d1, blocks(QUICK_START, "## Serve metrics", "sh")[0], "")?;
    wait_for(&host, "curl -fsS --max-time 5 http://192.0.2.11:9600/metrics", "holdfast_")?;
    wait_until_settled(&d1)?;

    // Enable notifications on d2. This requires a restart of d2, after which d1 is the voter.
    d2.write("/run/keys", "check-programs = \"/run/checks\"\nnotify-program = \"log\"\n")?;
    d2.ok("mkdir /run/checks; install -m 666 /dev/null /run/events; \
           printf '#!/bin/sh\\necho \"$*\" >>/run/events\\n' >/run/checks/log; chmod 755 /run/checks/log; \
           sed -i '/^kind/r /run/keys' /etc/holdfast/node.toml; systemctl restart holdfastd")?;
    wait_until_settled(&d1)?;
    d1.ok("holdfast listener set web --preferred-holder d1 --return-after 1s")?;
    wait_for(&d2, "holdfast status | grep 192.0.2.100.*VIP", "d1")?;

    d2.ok("sed -i '/^director d1 down/d' /run/events")?;
    d1.ok("ip link set eth1 down")?;
    wait_for(&d2, "cat /run/events", "director d1 down")?;
    wait_for(&d2, "grep address /run/events | tail -n 1", "address 192.0.2.100 held")?;
    for change in ["holdfast backend set web web1 --weight 7", "holdfast node drain d1"] {
        assert_contains(&d2.expect(5, change)?, "holdfast cluster take-over");
    }
    d2.ok("holdfast cluster take-over && holdfast backend set web web1 --weight 7")?;
    d1.ok("holdfast backend set web web1 --weight 8")?;
    fetch(&host, "192.0.2.100")?;

    d1.ok("ip link set eth1 up")?;
    for director in [&d1, &d2] {
        wait_for(
            director,
            "holdfast status",
            "the leader's configuration was kept: revision 5 is not in force",
        )?;
        wait_for(director, "holdfast config show", "weight = 7")?;
    }
    wait_for(&d2, "grep address /run/events | tail -n 1", "address 192.0.2.100 released")?;
    wait_until_settled(&d1)?;

    d2.ok("systemctl stop holdfastd")?;
    d1.ok("holdfast config rollback 5 --yes")?;
    assert_contains(&d1.ok("holdfast config show")?, "weight = 8");
    fetch(&host, "192.0.2.100")
}

#[test]
fn two_machines_run_a_site_without_a_gateway() -> Result<()> {
    let site = Site::new("alone", Sysctls::Rhel)?;
    let ([d1, d2, host], server) = install(&site)?;
    drop(server);
    let _server = serve_http(&d2)?;
    for (machine, n) in [&d1, &d2, &host].into_iter().zip(1..) {
        machine.ok(&format!("ip route flush default; ip address add 198.18.0.{n}/24 dev eth1"))?;
    }
    for director in [&d1, &d2] {
        director
            .ok("mkdir /etc/holdfast/discovery; echo 192.0.2.21 >/etc/holdfast/discovery/web")?;
    }
    d1.ok("holdfast backend add web local 192.0.2.12:8080; holdfast group add found; \
           holdfast discovery add found list --type file --file web --port 8080; \
           holdfast listener add outside --vip 203.0.113.9 --port 80 --group found --outside-subnet true")?;
    wait_for(
        &d1,
        "holdfast listener add new --vip 198.18.0.250 --port 80 --group web && echo added",
        "added",
    )?;
    host.ok("ip route add 203.0.113.9 dev eth1")?;
    // Test both cases: the backend runs on the VIP's holder, or on the other director.
    for holder in ["d1", "d2"] {
        d1.ok(&format!("holdfast listener set web --preferred-holder {holder} --return-after 0s"))?;
        wait_for(&d2, "holdfast status | grep 198.18.0.250.*VIP", holder)?;
        for client in [&d1, &d2, &host] {
            fetch(client, "192.0.2.100")?;
            fetch(client, "198.18.0.250")?;
        }
    }

    // While the holder's daemon hangs, a client on the same machine must reach the VIP through the next holder.
    d2.ok("kill -STOP $(cat /run/holdfastd.pid)")?;
    fetch(&d2, "192.0.2.100")?;
    d2.ok("kill -CONT $(cat /run/holdfastd.pid)")?;
    wait_until_settled(&d2)?;

    // Disconnect d1. Then d2 must use its own discovery file, which is the only file that lists a working backend.
    d1.ok("ip link set eth1 down")?;
    d2.ok("echo 192.0.2.12 >/etc/holdfast/discovery/web")?;
    fetch(&host, "203.0.113.9")?;

    let data = "/var/lib/holdfast";
    d2.ok(&format!(
        "systemctl stop holdfastd; mount --bind -o ro {data} {data}; systemctl restart holdfastd"
    ))?;
    fetch(&host, "192.0.2.100")?;
    wait_for(&d2, "holdfast status", "the disk is read-only")
}
