//! Builds a lab for each build of Holdfast. Spare clients of the first lab serve as the other balancers' machines.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use holdfast_chaos::DATA_INTERFACE;
use holdfast_tests::prelude::*;

use crate::machine::Machine;
use crate::peers;

/// The port of the backends and of all balancers.
pub const PORT: u16 = 9000;
/// The port of Holdfast's listener that sends the PROXY header.
pub const PROXY_PORT: u16 = 9001;

/// The backends' addresses, all on one machine. There are enough of them that no balancer runs out of ports.
pub fn backends() -> impl Iterator<Item = Ipv4Addr> {
    (1..=16).map(|host| Ipv4Addr::new(10, 77, 0, host))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Balancer {
    Routing,
    Nat,
    SecondNat,
    Conntrackd,
    Haproxy,
    Holdfast,
    OtherBuild,
}

impl Balancer {
    pub fn name(self) -> &'static str {
        match self {
            Balancer::Routing => "plain routing",
            Balancer::Nat => "kernel NAT",
            Balancer::SecondNat => "a second kernel NAT",
            Balancer::Conntrackd => "kernel NAT with conntrackd",
            Balancer::Haproxy => "haproxy",
            Balancer::Holdfast => "Holdfast",
            Balancer::OtherBuild => "the other build",
        }
    }
}

/// A directory with Holdfast's programs.
pub struct Build {
    pub balancer: Balancer,
    pub dir: PathBuf,
}

/// A running balancer.
pub struct Setup {
    pub balancer: Balancer,
    /// The address that clients connect to.
    pub front: Ipv4Addr,
    /// The machine that carries the traffic, followed by its standby if it has one.
    pub machines: Vec<Machine>,
    lab: usize,
}

pub struct Testbed {
    /// Holdfast's builds, followed by the other balancers.
    pub setups: Vec<Setup>,
    programs: Vec<Background>,
    labs: Vec<Lab>,
}

impl Testbed {
    pub fn start(builds: &[Build], peers: &[Balancer]) -> Result<Testbed> {
        // One client is the real one, and conntrackd needs a second machine.
        let (labs, mut setups): (Vec<_>, Vec<_>) =
            concurrently(builds.iter().enumerate(), |(at, build)| {
                start_pair(build, at, peers.len() as u32 + 2)
            })?
            .into_iter()
            .unzip();
        let mut spare = labs[0].clients[1..].iter().map(|c| Machine::new(&c.name, &c.netns));
        let mut programs = Vec::new();
        for peer in peers {
            let count = if *peer == Balancer::Conntrackd { 2 } else { 1 };
            let machines = spare.by_ref().take(count).collect::<Result<_>>()?;
            setups.push(start_peer(&labs[0], *peer, machines, &mut programs)?);
        }
        Ok(Testbed { setups, programs, labs })
    }

    pub fn lab(&self, setup: &Setup) -> &Lab {
        &self.labs[setup.lab]
    }

    /// The setups in an order that rotates with the rounds.
    pub fn in_turn(&self, round: usize) -> impl Iterator<Item = &Setup> {
        self.setups.iter().cycle().skip(round).take(self.setups.len())
    }

    pub fn pin(&self, cpu: usize) -> Result<()> {
        self.setups.iter().flat_map(|setup| &setup.machines).try_for_each(|m| m.pin(cpu))
    }

    pub fn end(self) -> Result<()> {
        drop(self.programs);
        self.labs.into_iter().try_for_each(Lab::down)
    }
}

fn start_pair(build: &Build, index: usize, clients: u32) -> Result<(Lab, Setup)> {
    let dir = build.dir.display();
    let options =
        format!("--lan --no-settle --max-sessions 1000000 --guard-timeout 1000 --bin-dir '{dir}'");
    let options = Vec::from_iter(words(&options));
    let lab = Lab::up_with_guard(2, 1, clients, &options, &build.dir.join("holdfast-guard"))?;
    for address in backends() {
        run_in(lab.backend(), &format!("ip address add {address} dev {DATA_INTERFACE}"))?;
    }
    // Sockets in TIME_WAIT would carry over from one balancer to the next.
    for end in [lab.client(), lab.backend()] {
        run_in(end, "sysctl -qw net.ipv4.tcp_max_tw_buckets=0")?;
    }
    let IpAddr::V4(front) = lab.spare_vips[0] else { bail!("the lab has no IPv4 VIP") };
    lab.holdfast(&format!("apply --yes {}", lab.write("cluster.toml", cluster_file(&lab))?))?;
    lab.settle()?;
    Cluster::of(&lab).wait_until_protected()?;
    let machines = lab.directors.iter().map(|d| Machine::new(&d.id, &d.netns));
    let machines = machines.collect::<Result<_>>()?;
    Ok((lab, Setup { balancer: build.balancer, front, machines, lab: index }))
}

/// Replaces the lab's own listeners, whose health checks would count as CPU time.
fn cluster_file(lab: &Lab) -> String {
    let (pools, vip, holder) = (&lab.lip_pools, lab.spare_vips[0], &lab.directors[0].id);
    let listener = |name, port| {
        format!(
            "[[listener]]\nname = '{name}'\nvip = '{vip}'\nport = {port}\ngroup = 'all'\n\
             preferred-holder = '{holder}'\nreturn-after = '0'\n"
        )
    };
    let (plain, proxy) = (listener("plain", PORT), listener("proxy", PROXY_PORT));
    let backend = |(n, to)| format!("{{ name = 'b{n}', address = '{to}:{PORT}' }},");
    let backends = String::from_iter(backends().enumerate().map(backend));
    format!(
        "kind = 'cluster'\nlip-pool = {pools:?}\n{plain}{proxy}client-address = 'proxy-v2'\n\
         [[group]]\nname = 'all'\nhealth = {{ type = 'none' }}\nbackend = [{backends}]\n"
    )
}

fn start_peer(
    lab: &Lab,
    balancer: Balancer,
    machines: Vec<Machine>,
    programs: &mut Vec<Background>,
) -> Result<Setup> {
    let mut front = machines[0].address;
    match (balancer, &machines[..]) {
        (Balancer::Routing, [router]) => {
            let client = Machine::new(&lab.clients[0].name, lab.client())?;
            let backend = Machine::new(&lab.backends[0].name, lab.backend())?;
            front = peers::routing(router, &client, &backend)?;
        }
        (Balancer::Nat | Balancer::SecondNat, [machine]) => peers::nat(machine)?,
        (Balancer::Conntrackd, [active, standby]) => {
            programs.push(peers::conntrackd(lab, standby, active)?);
            programs.push(peers::conntrackd(lab, active, standby)?);
        }
        (Balancer::Haproxy, [machine]) => programs.push(peers::haproxy(lab, machine)?),
        _ => bail!("cannot start {} as a peer", balancer.name()),
    }
    Ok(Setup { balancer, front, machines, lab: 0 })
}
