//! Installs two directors by following README.md, and tests that either director can run the cluster alone.

use super::*;

const README: &str = include_str!("../../../../README.md");

/// Returns the README's code blocks that are tagged with `language`, from the heading "Install" on. Each block is a
/// list of lines.
fn blocks(language: &str) -> Vec<Vec<&'static str>> {
    let section = README.split_once("## Install").map_or("", |(_, rest)| rest);
    let blocks =
        section.split("```").filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    blocks.map(|block| block.lines().collect()).collect()
}

/// Runs the block's `holdfast` commands on a terminal, and answers their prompts as each command's comment specifies.
fn run_block(machine: &Machine, block: &[&str], token: &str) -> Result<String> {
    let mut output = String::new();
    for line in block.iter().filter(|line| line.starts_with("holdfast ")) {
        let (command, comment) = line.split_once('#').unwrap_or((line, ""));
        let answer = comment.split_once("answer ").map_or("", |(_, rest)| &rest[..1]);
        let command = command.replace("hfj1-...", token);
        output += &machine
            .expect(0, &format!("cd /run; echo {answer} | script -qec '{command}' /dev/null"))?;
    }
    Ok(output)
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
    let commands = blocks("sh");
    d1.write("/run/cluster.toml", &blocks("toml")[0].join("\n").replace(":80\"", ":8080\""))?;
    let output = run_block(&d1, &commands[0], "")?;
    assert_contains(&output, "at most 100000");
    let command = next_command(&output)?;
    run_block(&d2, &commands[1], command.split(' ').nth(3).context("no token")?)?;
    fetch(&host, "192.0.2.100")?;
    wait_for(&d2, "holdfast doctor || true", "directors answer for 3 of 3")?;
    Ok(([d1, d2, host], server))
}

#[test]
fn readme_installs_two_equal_directors() -> Result<()> {
    let site = Site::new("readme", Sysctls::Debian)?;
    let ([d1, d2, host], _server) = install(&site)?;
    assert_contains(&d2.expect(6, "holdfast cluster take-over")?, "d1 is running");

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
    d2.ok("mkdir /etc/holdfast/discovery; echo 192.0.2.12 >/etc/holdfast/discovery/web")?;
    d1.ok("mkdir /etc/holdfast/discovery; echo 192.0.2.21 >/etc/holdfast/discovery/web")?;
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
    fetch(&host, "203.0.113.9")?;

    let data = "/var/lib/holdfast";
    d2.ok(&format!(
        "systemctl stop holdfastd; mount --bind -o ro {data} {data}; systemctl restart holdfastd"
    ))?;
    fetch(&host, "192.0.2.100")?;
    wait_for(&d2, "holdfast status", "the disk is read-only")
}
