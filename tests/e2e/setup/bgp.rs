//! Sets up two directors behind a router that runs first FRR and then BIRD.

use super::*;

const CLUSTER_FILE: &str = r#"kind = "cluster"
lip-pool = ["198.51.100.0/26", "2001:db8:51::/120"]

[[group]]
name = "web"
[[group.backend]]
name = "web1"
address = "10.0.1.2:8080"

[[listener]]
name = "web"
vip = "203.0.113.10"
port = 80
group = "web"

[[listener]]
name = "web6"
vip = "2001:db8:113::10"
port = 80
group = "web"
"#;

const SETUP: &str = "holdfast setup --router 192.0.2.1 --router-as 65000 --local-as 65100";

#[test]
fn directors_serve_behind_generated_frr_and_bird_routers() -> Result<()> {
    let site = Site::new("bgp", Sysctls::Rhel)?;
    let (d1, d2) = (site.on_lan("d1", 11)?, site.on_lan("d2", 12)?);
    let (backend, client) = (site.behind_router("backend", 1)?, site.behind_router("client", 2)?);
    let _server = serve_http(&backend)?;
    let command = create_cluster(&d1)?;
    join_after_a_failure(&d1, &d2, &command)?;

    let router = &site.router;
    router.ok("sysctl -qw net.ipv4.conf.all.rp_filter=1")?;
    router.write(
        "/run/sysctl.conf",
        &d1.expect(0, "holdfast router-config linux --interface lan")?,
    )?;
    router.write(
        "/run/rules.nft",
        &d1.expect(0, "holdfast router-config nftables --interface lan")?,
    )?;
    router.ok("sysctl -qp /run/sysctl.conf; nft -f /run/rules.nft; nft -f /run/rules.nft")?;
    let settings = "sysctl -n net.ipv4.fib_multipath_hash_policy net.ipv6.fib_multipath_hash_policy \
                    net.ipv4.conf.lan.rp_filter net.ipv4.conf.lan.send_redirects; nft list ruleset | grep -c redirect";
    assert_eq!(router.ok(settings)?, "1\n1\n2\n0\n1\n");

    let frr = start_frr(router)?;
    let configure_frr = || {
        router.write("/run/holdfast.conf", &d2.expect(0, "holdfast router-config frr")?)?;
        router.expect(0, "vtysh -f /run/holdfast.conf")
    };
    configure_frr()?;
    check_router(router, &client, "vtysh -c 'show bfd peers brief' | grep -cw up")?;
    assert_contains(
        &router.ok("vtysh -c 'show bgp neighbors 192.0.2.11'")?,
        "Remote GR Mode: Disable",
    );

    // The router rejects a new VIP until its configuration is applied again.
    d1.ok("holdfast listener add more --vip 203.0.113.11 --port 80 --group web")?;
    wait_for_rejection(router, &d1, "203.0.113.11")?;
    configure_frr()?;
    fetch(&client, "203.0.113.11")?;
    for mut daemon in frr.into_iter().rev() {
        daemon.signal("TERM")?;
        daemon.wait(DEADLINE)?;
    }
    wait_for_faults(&d1, "", &["problem bgp: "])?;
    ensure!(router.ok("ip route show 203.0.113.10")?.is_empty(), "FRR left its routes behind");

    d1.expect(2, "holdfast router-config bird --accept 192.0.0.0/8")?;
    router.write(
        "/etc/bird/bird.conf",
        &d1.expect(0, "holdfast router-config bird --accept 203.0.113.0/28")?,
    )?;
    router.ok("systemctl restart bird")?;
    check_router(router, &client, "birdc show bfd sessions | grep -cw Up")?;
    assert_contains(&router.ok("ip -6 route")?, "blackhole 2001:db8:51::/120");
    wait_until_faultless(&d1)?;
    d1.expect(0, "holdfast doctor")?;
    d1.ok("holdfast listener add inside --vip 203.0.113.12 --port 80 --group web; \
           holdfast listener add outside --vip 203.0.113.99 --port 80 --group web")?;
    fetch(&client, "203.0.113.12")?;
    wait_for_rejection(router, &d1, "203.0.113.99")
}

/// Sets up the first director, and returns the command for the second.
fn create_cluster(d1: &Machine) -> Result<String> {
    // Debian starts BIRD when it is installed.
    d1.ok("systemctl restart bird")?;
    let before = snapshot(d1)?;
    assert_contains(&d1.expect(2, SETUP)?, "pass --yes");
    assert_contains(&d1.ok(&format!("{SETUP} --dry-run"))?, "neighbor 192.0.2.1 as 65000;");
    assert_eq!(snapshot(d1)?, before);

    let command = next_command(&d1.expect(0, &format!("umask 077; {SETUP} --yes"))?)?;
    d1.ok("cmp /etc/bird/bird.conf.before-setup /usr/share/bird2/bird.conf; systemctl is-enabled holdfastd")?;
    assert_eq!(d1.ok("stat -c '%U %a' /etc/bird/bird.conf /etc/holdfast")?, "bird 640\nroot 755\n");
    assert_contains(&d1.expect(6, "holdfast router-config frr")?, "holdfast apply");
    d1.write("/run/cluster.toml", CLUSTER_FILE)?;
    d1.ok("holdfast apply -f /run/cluster.toml")?;

    let after = snapshot(d1)?;
    for again in [format!("{SETUP} --yes"), "holdfast setup".to_owned()] {
        assert_contains(&d1.expect(0, &again)?, "nothing to change");
    }
    assert_eq!(snapshot(d1)?, after);
    Ok(command)
}

fn join_after_a_failure(d1: &Machine, d2: &Machine, outdated: &str) -> Result<()> {
    let current = next_command(&d1.expect(0, "holdfast setup --invite")?)?;
    assert_contains(&d1.expect(6, &format!("{current} --yes"))?, "cannot become d2");
    assert_contains(&d2.expect(1, &format!("{outdated} --yes"))?, "replaced by a newer one");
    assert_eq!(d2.ok("stat -c %a /etc/holdfast/environment")?, "600\n");
    // The mode's options alone must not create a second cluster, with the stored token or without it.
    assert_contains(&d2.expect(1, &format!("{SETUP} --yes"))?, "replaced by a newer one");
    d2.ok("rm /etc/holdfast/environment")?;
    assert_contains(&d2.expect(6, &format!("{SETUP} --yes"))?, "no new cluster was created");

    assert_contains(&d2.expect(0, &format!("{current} --yes"))?, "To add director d3");
    assert_eq!(d2.ok("ls /etc/holdfast")?, "node.toml\n");
    assert_contains(&d2.expect(0, &current)?, "nothing to change");
    Ok(())
}

pub fn start_frr(router: &Machine) -> Result<Vec<Background>> {
    router.ok("install -d -o frr -g frr /run/frr /var/lib/frr; touch /etc/frr/vtysh.conf")?;
    let start = |daemon: &&str| {
        let script = format!("exec /usr/lib/frr/{daemon} -P 0 -f /dev/null --log stdout");
        let process = Background::start(&mut router.command(&script))?;
        eventually("FRR starts", DEADLINE, || {
            router.ok(&format!("test -S /run/frr/{daemon}.vty"))
        })?;
        Ok(process)
    };
    ["zebra", "staticd", "bfdd", "bgpd"].iter().map(start).collect()
}

/// Checks BFD, the routes of both families, and requests. `count_bfd` prints the number of BFD sessions that are up.
fn check_router(router: &Machine, client: &Machine, count_bfd: &str) -> Result<()> {
    eventually("the router has its sessions and routes", DEADLINE, || {
        ensure!(router.ok(count_bfd)? == "2\n", "BFD is not up");
        for (route, paths) in [
            ("route show 203.0.113.10", 2),
            ("-6 route show 2001:db8:113::10", 2),
            ("route show 198.51.100.0", 1),
            ("-6 route show 2001:db8:51::1/128", 1),
        ] {
            let found = router.ok(&format!("ip {route}"))?;
            ensure!(found.matches("via ").count() == paths, "ip {route}: {found}");
        }
        Ok(())
    })?;
    fetch(client, "203.0.113.10")?;
    fetch(client, "[2001:db8:113::10]")
}

fn wait_for_rejection(router: &Machine, director: &Machine, vip: &str) -> Result<()> {
    eventually("doctor reports the VIP", DEADLINE, || {
        let found = faults(director, "")?;
        ensure!(
            found.lines().any(|line| line.starts_with("problem routes") && line.contains(vip)),
            "{found}"
        );
        Ok(())
    })?;
    ensure!(router.ok(&format!("ip route show {vip}"))?.is_empty(), "the router accepted {vip}");
    Ok(())
}
