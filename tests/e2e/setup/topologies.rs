//! Follows the recipes of `docs/how-to/routers.md#several-routers`. Two directors are behind the routers r1 and r2, and those are behind a spine
//! with the client and the backend.

use std::net::SocketAddr;

use super::bgp::start_frr;
use super::*;

const VIPS: [&str; 2] = ["203.0.113.10", "2001:db8:113::10"];
const ACCEPT: &str = "--accept 10.255.0.0/24 --accept fd00:255::/64 --accept 2001:db8:113::/64";
const BFD: &str = "protocol bfd { interface \"*\" { interval 100 ms; multiplier 3; }; }";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Topology {
    Lan,
    DualHomed,
    Unnumbered,
    Racks,
}

impl Topology {
    /// The number of the subnet between router `r` and director `d`, if they are connected. In that subnet, the
    /// router's host number is `r`, and the director's is `10 + d`.
    fn subnet(self, r: usize, d: usize) -> Option<usize> {
        match self {
            Topology::Lan => Some(100),
            Topology::Racks if r != d => None,
            _ => Some(100 + 10 * r + d),
        }
    }
}

struct Fabric {
    routers: [Machine; 2],
    directors: [Machine; 2],
    client: Machine,
    site: Site,
    servers: (Vec<Background>, Machine),
}

fn add_address(machine: &Machine, interface: &str, subnet: usize, host: usize) -> Result<()> {
    let add = format!("ip address add dev {interface}");
    machine
        .ok(&format!("{add} 10.{subnet}.0.{host}/24; {add} fd00:{subnet}::{host}/64 nodad"))
        .map(drop)
}

/// Returns the BIRD configuration for the BGP session between the spine and a router.
fn fabric_session(local_as: usize, neighbour: &str, remote_as: usize) -> String {
    let channel = "{ import all; export all; };";
    format!(
        "protocol bgp {{ local as {local_as}; neighbor {neighbour} as {remote_as}; bfd on; graceful restart off; \
         connect delay time 1; connect retry time 1; error wait time 1, 2; ipv4 {channel} ipv6 {channel} }}\n"
    )
}

fn configure_kernel(router: &Machine, director: &Machine) -> Result<()> {
    router.write("/run/sysctl.conf", &director.ok("holdfast router-config linux")?)?;
    router.write("/run/rules.nft", &director.ok("holdfast router-config nftables")?)?;
    router.ok("sysctl -qp /run/sysctl.conf; nft -f /run/rules.nft").map(drop)
}

fn start_bird(router: &Machine, configuration: &str) -> Result<()> {
    router.write("/etc/bird/bird.conf", configuration)?;
    router.ok("bird -p; systemctl restart bird").map(drop)
}

impl Fabric {
    /// Creates and connects the machines.
    fn new(name: &str, topology: Topology) -> Result<Fabric> {
        let site = Site::new(name, Sysctls::Debian)?;
        let (backend, client) =
            (site.behind_router("backend", 1)?, site.behind_router("client", 2)?);
        Echo::start(&backend.netns, "10.0.1.2:7".parse()?)?;
        let fabric = Fabric {
            routers: [site.machine("r1")?, site.machine("r2")?],
            directors: [site.machine("d1")?, site.machine("d2")?],
            client,
            site,
            servers: (Vec::new(), backend),
        };
        fabric.connect(topology)?;
        Ok(fabric)
    }

    /// Creates and starts the fabric. `keys` is appended to each `--peer` option.
    fn start(topology: Topology, speakers: [&str; 2], keys: &str) -> Result<Fabric> {
        let mut fabric =
            Fabric::new(&format!("{topology:?}-{}", speakers[1]).to_lowercase(), topology)?;
        let peer = |r, d| {
            let at = match topology {
                Topology::Unnumbered => format!("interface=eth{r}"),
                _ => format!("address=10.{}.0.{r}", topology.subnet(r, d)?),
            };
            Some(format!("--peer name=r{r},{at},as=6500{r}{keys} "))
        };
        let options = |d| {
            [1, 2].into_iter().filter_map(|r| peer(r, d)).collect::<String>()
                + "--local-as 65100 --yes"
        };
        let [d1, d2] = &fabric.directors;
        let printed = d1.expect(0, &format!("holdfast setup {}", options(1)))?;
        d1.write("/run/cluster.toml", &cluster_file())?;
        d1.ok("holdfast apply -f /run/cluster.toml")?;
        for router in fabric.routers.iter().chain([&fabric.site.router]) {
            configure_kernel(router, d1)?;
        }
        for ((r, router), speaker) in (1..).zip(&fabric.routers).zip(speakers) {
            let ends = match topology {
                Topology::Unnumbered => "--interface to-d1 --interface to-d2".to_owned(),
                _ => topology
                    .subnet(r, 2)
                    .map(|n| format!("--director 10.{n}.0.12"))
                    .unwrap_or_default(),
            };
            let which = peer(r, 1)
                .map_or_else(|| peer(r, 2).unwrap_or_default(), |_| format!("--peer r{r}"));
            let generated =
                d1.ok(&format!("holdfast router-config {speaker} {which} {ends} {ACCEPT}"))?;
            fabric.servers.0.extend(start_router(router, r, speaker, &generated)?);
        }
        let join = next_command(&printed)?;
        d2.expect(
            0,
            &format!("{} {}", join.split(" --peer").next().unwrap_or_default(), options(2)),
        )?;
        assert_contains(&d2.expect(0, "holdfast setup")?, "nothing to change");
        wait_until_faultless(d1)?;
        Ok(fabric)
    }

    fn connect(&self, topology: Topology) -> Result<()> {
        let spine = &self.site.router;
        let mut conf = format!(
            "router id 10.0.0.1; protocol device {{ }} protocol direct {{ ipv4; ipv6; }} {BFD}\n"
        );
        for (family, default) in [("ipv4", "0.0.0.0/0"), ("ipv6", "::/0")] {
            conf += &format!(
                "protocol static {{ {family}; route {default} blackhole; }} \
                 protocol kernel {{ merge paths on; {family} {{ export where source != RTS_DEVICE; }}; }}\n"
            );
        }
        for (r, router) in (1..).zip(&self.routers) {
            router.plug("spine", spine, &format!("to-r{r}"))?;
            add_address(spine, &format!("to-r{r}"), r, 1)?;
            add_address(router, "spine", r, 2)?;
            conf += &fabric_session(64900, &format!("10.{r}.0.2"), 65000 + r);
            for (d, director) in (1..).zip(&self.directors).filter(|_| topology != Topology::Lan) {
                let Some(subnet) = topology.subnet(r, d) else { continue };
                let (near, far) = (format!("eth{r}"), format!("to-d{d}"));
                director.plug(&near, router, &far)?;
                if topology != Topology::Unnumbered {
                    add_address(router, &far, subnet, r)?;
                    add_address(director, &near, subnet, 10 + d)?;
                }
            }
        }
        for (host, machine) in
            [1, 2, 11, 12].into_iter().zip(self.routers.iter().chain(&self.directors))
        {
            machine.write("/etc/bgp-password", "s3cret#\r\n")?;
            if topology == Topology::Lan {
                machine.plug("eth1", spine, &format!("port{host}"))?;
                spine.ok(&format!("ip link set port{host} master lan"))?;
                add_address(machine, "eth1", 100, host)?;
            } else if host > 10 && topology != Topology::Racks {
                machine.ok(&format!(
                    "ip address add 10.255.0.{host} dev lo; ip address add fd00:255::{host} dev lo"
                ))?;
            }
        }
        start_bird(spine, &conf)
    }

    /// Opens TCP connections and UDP flows in both families.
    fn exchanges(&self) -> Result<Vec<Exchange>> {
        let open = |n: usize| {
            let to = SocketAddr::new(VIPS[n % 2].parse()?, 7);
            Exchange::over(["tcp", "udp"][n / 2 % 2], &self.client.netns, to)
        };
        (0..12).map(open).collect()
    }

    fn wait_for_status(&self, parts: &[&str]) -> Result<()> {
        wait_for_text(parts, DEADLINE, || self.directors[0].ok("holdfast status | tr -s ' '"))
            .map(drop)
    }

    /// Makes router r1 drop all packets, and then drains and stops a director.
    fn lose_first_router(&self) -> Result<()> {
        let exchanges = self.exchanges()?;
        self.wait_for_status(&["r1 d1 eth1 up up ok 50 %", "r1 d2 eth1 up up ok 50 %"])?;
        let drop_all =
            |hook| format!("chain {hook}s {{ type filter hook {hook} priority 0; policy drop; }};");
        self.routers[0].ok(&format!(
            "nft 'table inet silent {{ {} {} }}'",
            drop_all("prerouting"),
            drop_all("output")
        ))?;
        wait_for_rounds(&exchanges, 20).with_context(|| self.routes())?;
        self.wait_for_status(&[
            "d1 eth1 DOWN",
            "up up ok 100 %",
            "another session is up",
            "state settled",
        ])?;
        self.directors[0].ok("holdfast status --check-services; holdfast node drain d2")?;
        self.directors[1].ok("systemctl stop holdfastd")?;
        wait_for_rounds(&exchanges, 20)?;
        exchanges.into_iter().chain(self.exchanges()?).try_for_each(Exchange::finish)
    }

    /// Lists the routes of all routers and directors, for use in a failure message.
    fn routes(&self) -> String {
        let all = [&self.site.router].into_iter().chain(&self.routers).chain(&self.directors);
        let script = "ip route; ip -6 route; ip neighbour; birdc show protocols || true";
        all.map(|m| format!("{}:\n{}", m.netns, m.ok(script).unwrap_or_default())).collect()
    }
}

fn cluster_file() -> String {
    let mut text = "kind = 'cluster'\nlip-pool = ['198.51.100.0/26']\n[[group]]\nname = 'echo'\n\
                    [[group.backend]]\nname = 'b1'\naddress = '10.0.1.2:7'\n"
        .to_owned();
    for n in 0..4 {
        let (vip, protocol) = (VIPS[n % 2], ["tcp", "udp"][n / 2]);
        text += &format!(
            "[[listener]]\nname = 'l{n}'\nvip = '{vip}'\nport = 7\nprotocol = '{protocol}'\ngroup = 'echo'\n"
        );
    }
    text
}

/// Starts a router with the generated configuration, and adds a BGP session to the spine.
fn start_router(
    router: &Machine,
    r: usize,
    speaker: &str,
    generated: &str,
) -> Result<Vec<Background>> {
    let spine = format!("10.{r}.0.1");
    if speaker == "bird" {
        let session = fabric_session(65000 + r, &spine, 64900);
        start_bird(router, &format!("{generated}protocol direct {{ ipv4; ipv6; }}\n{session}"))?;
        return Ok(Vec::new());
    }
    let daemons = start_frr(router)?;
    let family = |name| {
        format!(
            " address-family {name} unicast\n  neighbor {spine} activate\n  redistribute connected\n"
        )
    };
    let fabric = format!(
        "router bgp 6500{r}\n no bgp ebgp-requires-policy\n neighbor {spine} remote-as 64900\n \
         neighbor {spine} timers connect 1\n neighbor {spine} bfd profile holdfast\n{}{}",
        family("ipv4"),
        family("ipv6")
    );
    router.write("/run/frr.conf", &format!("{generated}{fabric}"))?;
    router.expect(0, "vtysh -f /run/frr.conf").map(|_| daemons)
}

#[test]
fn unnumbered_directors_survive_a_silent_router() -> Result<()> {
    Fabric::start(Topology::Unnumbered, ["frr"; 2], "")?.lose_first_router()
}

#[test]
fn dual_homed_directors_with_passwords_survive_a_silent_router() -> Result<()> {
    let fabric =
        Fabric::start(Topology::DualHomed, ["bird", "frr"], ",password-file=/etc/bgp-password")?;
    let second = fabric.directors[0].ok("holdfast router-config frr --peer r2")?;
    ensure_contains(
        &second,
        &["neighbor 10.121.0.11 ", "neighbor 10.122.0.12 ", "10.255.0.12/32", "password s3cret# "],
    )?;
    let d1 = &fabric.directors[0];
    assert_contains(&d1.expect(2, "holdfast router-config frr --router-as 7")?, "peers are r1, r2");
    let preview = d1.ok(
        "echo n3w >/etc/bgp-password; holdfast setup --dry-run; holdfast setup --dry-run -o json",
    )?;
    ensure!(preview.contains("[hidden]") && !preview.contains("n3w"), "{preview}");
    let invalid = "sed -i 's/^as = 65001/as = 65535/' /etc/holdfast/node.toml; holdfast setup 2>&1";
    assert_contains(&d1.run(invalid)?.stdout, "reserved AS number");
    ensure!(!second.contains("neighbor 10.11"), "{second}");
    fabric.lose_first_router()
}

#[test]
fn static_route_on_a_lan_leaves_a_silent_router() -> Result<()> {
    let fabric = Fabric::start(Topology::Lan, ["bird"; 2], "")?;
    for director in &fabric.directors {
        // Add a static route through both routers. The failed router still answers ARP, so the kernel keeps using it,
        // and only its BGP session shows the failure.
        director.ok("ip route add 10.0.2.0/24 nexthop via 10.100.0.1 nexthop via 10.100.0.2")?;
    }
    fabric.lose_first_router()
}

#[test]
fn policy_adds_communities_and_limits_a_vip_to_one_router() -> Result<()> {
    let policies = " --policy prefixes=203.0.113.0/24+2001:db8:113::/64,communities=65000:7+4200000000:1:2 \
                    --policy prefixes=2001:db8:113::10,peers=r2";
    let fabric = Fabric::start(Topology::DualHomed, ["bird"; 2], policies)?;
    let ([r1, r2], [d1, _]) = (&fabric.routers, &fabric.directors);
    let route = |router: &Machine, vip| router.ok(&format!("birdc show route all for {vip}"));
    ensure_contains(&route(r1, VIPS[0])?, &["to-d1", "(65000,7)", "(4200000000, 1, 2)"])?;
    ensure_contains(&route(r2, VIPS[1])?, &["to-d1", "(65000,7)"])?;
    ensure!(!route(r1, VIPS[1])?.contains("to-d"));
    fabric.exchanges()?.into_iter().try_for_each(Exchange::finish)?;
    assert_contains(
        &d1.ok("echo '# a note' >>/etc/bird/bird.conf; holdfast setup")?,
        "nothing to change",
    );
    // The second VIP is announced only to r2. Losing r2's session is therefore an outage, although r1 remains healthy.
    r2.ok("systemctl stop bird")?;
    fabric.wait_for_status(&[
        "listeners DOWN: ",
        "BGP session router2 is down",
        "r1 d1 eth1 up up ok",
        "deliver VIP 2001:db8:113::10",
    ])?;
    assert_contains(
        &d1.run("sed -i s/65000:7/65000:8/ /etc/holdfast/node.toml; holdfast doctor")?.stdout,
        "policies in bird.conf differ",
    );
    Ok(())
}

#[test]
fn machines_that_run_frr_become_directors() -> Result<()> {
    let fabric = Fabric::new("frr-hosts", Topology::Racks)?;
    let (spine, mut daemons) = (&fabric.site.router, Vec::new());
    let mut setup = "holdfast setup".to_owned();
    for (r, host) in (1..).zip(&fabric.routers) {
        daemons.extend(start_router(host, r, "frr", "")?);
        wait_for_text(&["default"], DEADLINE, || host.ok("ip -6 route"))?;
        let printed = host.expect(
            0,
            &format!("{setup} --yes --local-as 65100 --peer address=127.0.0.1,as=6500{r}"),
        )?;
        setup = next_command(&printed)?.split(" --peer").next().unwrap_or_default().to_owned();
        host.write("/run/cluster.toml", &cluster_file())?;
        host.ok("holdfast apply -f /run/cluster.toml")?;
        configure_kernel(spine, host)?;
        host.ok("holdfast router-config frr >/run/holdfast.frr && vtysh -f /run/holdfast.frr")?;
    }
    let [d1, d2] = &fabric.routers;
    let wait_for_paths = |count| {
        eventually("the spine has the paths", DEADLINE, || {
            let routes =
                spine.ok(&format!("ip route show {}; ip -6 route show {}", VIPS[0], VIPS[1]))?;
            ensure!(routes.matches("via ").count() == count, "{}", fabric.routes());
            Ok(())
        })
    };
    wait_for_paths(4)?;
    wait_until_faultless(d1)?;
    let exchanges = fabric.exchanges()?;
    d1.ok("holdfast node drain d2")?;
    wait_for_paths(2)?;
    wait_for_rounds(&exchanges, 20)?;
    d2.ok("holdfast node undrain d2")?;
    wait_for_paths(4)?;
    d1.ok("systemctl stop holdfastd")?;
    wait_for_paths(2)?;
    wait_for_rounds(&exchanges, 20)?;
    exchanges.into_iter().try_for_each(Exchange::finish)
}

#[test]
fn drain_between_racks_needs_standby_routes() -> Result<()> {
    let fabric = Fabric::start(Topology::Racks, ["bird"; 2], "")?;
    let ([r1, r2], [d1, _]) = (&fabric.routers, &fabric.directors);
    assert_contains(&r2.ok("ip route show 198.51.100.0")?, "dev spine");
    let exchanges = fabric.exchanges()?;
    let edit = |script: &str| {
        [r1, r2].iter().try_for_each(|r| {
            r.ok(&format!("sed -i '{script}' /etc/bird/bird.conf; birdc configure")).map(drop)
        })
    };
    edit("/^filter from_directors/a if bgp_path.len > 1 then reject;")?;
    wait_for_faults(d1, "", &["warning routes: d1, d2: a router rejects standby routes"])?;
    assert_contains(&d1.expect(6, "holdfast node drain d2")?, "reached no other director");
    wait_for_rounds(&exchanges, 20)?;
    edit("/bgp_path.len/d")?;
    wait_until_faultless(d1)?;
    d1.ok("holdfast node drain d2")?;
    wait_for_rounds(&exchanges, 20)?;
    exchanges.into_iter().try_for_each(Exchange::finish)
}
