//! Tests `holdfast doctor` and the files of `holdfast setup` on a machine without a daemon.

use super::*;

#[test]
fn doctor_finds_each_fault_before_setup() -> Result<()> {
    let site = Site::new("doctor", Sysctls::Debian)?;
    let machine = site.on_lan("d1", 11)?;
    machine.expect(0, "holdfast doctor")?;
    let second_link = "ip link add name eth2 type veth peer name end2; ip link set eth2 up; ip link set end2 up; \
                       ip address add 10.9.0.2/24 dev eth2; ip route replace default via 10.9.0.1; \
                       ip route add 10.0.0.0/16 via 192.0.2.1";
    let single_link =
        "ip link delete eth2; ip route add default via 192.0.2.1; ip route delete 10.0.0.0/16";
    let strict = format!("{second_link}; sysctl -qw net.ipv4.conf.eth1.rp_filter=1");
    let node_file = |keys: &str| {
        format!(
            "mkdir -p /etc/holdfast; printf 'kind=\"node\"\\nid=\"d1\"\\n{keys}\\n' >/etc/holdfast/node.toml"
        )
    };
    let foreign_address = node_file("interface=\"eth1\"\\npeer-address=\"192.0.2.99:7400\"");
    for (fault, options, finding, repair) in [
        (
            "ip link set eth1 mtu 9300",
            "",
            "problem mtu: eth1 has MTU 9300",
            "ip link set eth1 mtu 1500",
        ),
        (
            "ip link set eth1 mtu 1400",
            "",
            "warning mtu: eth1 has MTU 1400",
            "ip link set eth1 mtu 1500",
        ),
        (
            "ip address change 192.0.2.11/24 dev eth1 valid_lft 900 preferred_lft 900",
            "",
            "warning interface: 192.0.2.11 on eth1 comes from DHCP",
            "ip address change 192.0.2.11/24 dev eth1 valid_lft forever preferred_lft forever",
        ),
        (
            "ip route delete default; ip -6 route delete default",
            "--bgp",
            "problem routes: no route leads through a gateway",
            "ip route add default via 192.0.2.1",
        ),
        (
            "ip route replace default via 192.0.2.2",
            "--bgp",
            "problem routes: gateway 192.0.2.2 does not answer",
            "ip route replace default via 192.0.2.1",
        ),
        (second_link, "", "problem interface: the data interface could be any of", single_link),
        (
            second_link,
            "--interface eth1",
            "warning routes: the default route uses eth2",
            single_link,
        ),
        (
            strict.as_str(),
            "--interface eth1",
            "warning reverse-path: eth1 has a strict",
            single_link,
        ),
        (
            "ip link add name br0 up type bridge; ip link set eth1 master br0",
            "--interface eth1",
            "problem interface: eth1 is a member of br0",
            "ip link delete br0",
        ),
        (
            "mount -t tmpfs tmpfs /dev/net",
            "--bgp",
            "problem kernel: /dev/net/tun is missing",
            "umount /dev/net",
        ),
        (
            "mount --bind /dev/null /usr/sbin/bird",
            "--bgp",
            "problem bgp: BIRD is not",
            "umount /usr/sbin/bird",
        ),
        (
            foreign_address.as_str(),
            "",
            "problem ports: holdfastd cannot listen",
            "rm -r /etc/holdfast",
        ),
        (
            node_file("").as_str(),
            "",
            "problem daemon: /etc/holdfast/node.toml",
            "rm -r /etc/holdfast",
        ),
    ] {
        machine.ok(fault)?;
        wait_for_faults(&machine, options, &[finding])?;
        machine.ok(repair)?;
        assert_eq!(faults(&machine, "--bgp")?, "", "after `{repair}`");
    }
    site.router.ok("ip link set to-d1 down")?;
    wait_for_faults(&machine, "--interface eth1", &["problem interface: eth1 has no carrier"])
}

#[test]
fn setup_replaces_no_edited_file_unasked() -> Result<()> {
    let site = Site::new("files", Sysctls::Rhel)?;
    let machine = site.on_lan("d1", 11)?;
    let setup = "holdfast setup --yes --router 192.0.2.1 --router-as 65000 --local-as 65100";
    machine.ok("echo '# my routes' >>/etc/bird/bird.conf; cp /etc/bird/bird.conf /run/mine")?;
    let before = snapshot(&machine)?;
    for (code, command, message) in [
        (6, setup, "setup would replace /etc/bird/bird.conf"),
        (2, "holdfast setup --yes", "the mode is missing"),
        (
            2,
            "holdfast setup --yes --router 10.7.0.1 --router-as 1 --local-as 2",
            "not in a subnet of eth1",
        ),
        (2, "holdfast setup --yes --router 192.0.2.1 --router-as 1 --local-as 1", "need eBGP"),
        (2, "holdfast setup --yes --lan --workers 65", "65"),
        (2, "holdfast setup --yes --lan --address 192.0.2.99", "not an address of this machine"),
        (2, "holdfast setup --yes --lan --name 'a\"b'", "a name has"),
        (2, "holdfast setup --yes --lan --join hfj1-AQ", "truncated"),
        (4, "setpriv --reuid 65534 holdfast setup --yes --lan", "run it as root"),
    ] {
        assert_contains(&machine.expect(code, command)?, message);
    }
    machine.ok("mount --bind /dev/null /usr/sbin/bird")?;
    assert_contains(&machine.expect(6, &format!("{setup} --overwrite"))?, "apt install bird2");
    machine.ok("umount /usr/sbin/bird")?;
    assert_eq!(snapshot(&machine)?, before);

    // systemd hides the directory of these programs from the daemon, and the name of the directory is unit syntax.
    machine.ok("mkdir -p '/var/tmp/a %h' /run/systemd/netif; touch /run/systemd/netif/state; cd '/var/tmp/a %h'; \
                touch holdfast; mount --bind /usr/local/bin/holdfast holdfast; \
                cp /bin/true holdfastd; cp /bin/false holdfast-guard")?;
    let write_files = format!("'/var/tmp/a %h/'{setup} --router 2001:db8::1 --no-start");
    machine.expect(0, &format!("{write_files} --overwrite"))?;
    machine.ok("cmp /etc/bird/bird.conf.before-setup /run/mine; bird -p; cmp /usr/local/sbin/holdfastd /bin/true; \
                cmp /usr/local/sbin/holdfast-guard /bin/false; holdfast config check /etc/holdfast/node.toml; \
                grep -q '^ExecStart=/usr/local/sbin/holdfastd --config' /etc/systemd/system/holdfastd.service; \
                grep -qx ManageForeignRoutes=no /etc/systemd/networkd.conf.d/holdfast.conf; \
                test ! -e /var/log/systemctl.log")?;
    let written = snapshot(&machine)?;
    assert_contains(&machine.expect(0, &write_files)?, "nothing to change");
    assert_eq!(snapshot(&machine)?, written);

    machine.ok("sed -i 's/^workers.*/&\\nmax-young-sessions = 5000/' /etc/holdfast/node.toml")?;
    assert_contains(&machine.expect(0, &write_files)?, "nothing to change");
    assert_contains(
        &machine.expect(6, &format!("{write_files} --port 7500"))?,
        "- max-young-sessions = 5000",
    );

    let edited = snapshot(&machine)?;
    let result: Value =
        serde_json::from_str(&machine.ok("holdfast setup --lan --yes --root /var/image -o json")?)?;
    let files = result["changes"].as_array().context("no changes")?.iter();
    let node_file =
        files.filter(|change| change["path"] == "/etc/holdfast/node.toml").map(|c| &c["contents"]);
    assert_eq!(
        node_file.collect::<Vec<_>>(),
        [machine.ok("cat /var/image/etc/holdfast/node.toml")?.as_str()]
    );
    assert_eq!(snapshot(&machine)?, edited);

    machine.ok("ip link set eth1 down; ip link set eth1 name 'e\";x'; ip link set 'e\";x' up; rm -r /etc/holdfast")?;
    until("the name is rejected", DEADLINE, || {
        Ok(machine.expect(2, "holdfast setup --yes --lan")?.contains("rename it"))
    })
}
