//! Builds a lab for each build of Holdfast. Spare clients of the first lab serve as the other balancers' machines.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use holdfast_chaos::DATA_INTERFACE;
use holdfast_tests::prelude::*;

use crate::machine::{Machine, SHARED_CPU};
use crate::peers;
use crate::traffic::{Traffic, backends};

/// The connections or queries that precede a measurement of CPU time. Until a new director has touched the pages of its
/// tables, it needs much more time for each.
pub const WARM_UP: usize = 32_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Balancer {
    Routing,
    Nat,
    SecondNat,
    Conntrackd,
    Stateless,
    Haproxy,
    Nginx,
    Holdfast,
    Logging,
    OtherBuild,
}

impl Balancer {
    pub fn name(self) -> &'static str {
        match self {
            Balancer::Routing => "plain routing",
            Balancer::Nat => "kernel NAT",
            Balancer::SecondNat => "a second kernel NAT",
            Balancer::Conntrackd => "kernel NAT with conntrackd",
            Balancer::Stateless => "stateless nftables",
            Balancer::Haproxy => "haproxy",
            Balancer::Nginx => "nginx",
            Balancer::Holdfast => "Holdfast",
            Balancer::Logging => "Holdfast with an access log",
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
    pub traffic: Traffic,
    programs: Vec<Background>,
    labs: Vec<Lab>,
}

impl Testbed {
    /// Starts the balancers, with all their programs on [`SHARED_CPU`].
    pub fn start(builds: &[Build], peers: &[Balancer], traffic: Traffic) -> Result<Testbed> {
        // One client is the real one, and conntrackd needs a second machine.
        let (labs, mut setups): (Vec<_>, Vec<_>) =
            concurrently(builds.iter().enumerate(), |(at, build)| {
                start_pair(build, at, peers.len() as u32 + 2, traffic)
            })?
            .into_iter()
            .unzip();
        let mut spare = labs[0].clients[1..].iter().map(|c| Machine::new(&c.name, &c.netns));
        let mut programs = Vec::new();
        for peer in peers {
            let count = if *peer == Balancer::Conntrackd { 2 } else { 1 };
            let machines = spare.by_ref().take(count).collect::<Result<_>>()?;
            setups.push(start_peer(&labs[0], *peer, machines, traffic, &mut programs)?);
        }
        let testbed = Testbed { setups, traffic, programs, labs };
        for machine in testbed.machines() {
            machine.pin(SHARED_CPU)?;
        }
        Ok(testbed)
    }

    pub fn lab(&self, setup: &Setup) -> &Lab {
        &self.labs[setup.lab]
    }

    /// The setups in an order that rotates with the rounds.
    pub fn in_turn(&self, round: usize) -> impl Iterator<Item = &Setup> {
        self.setups.iter().cycle().skip(round).take(self.setups.len())
    }

    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.setups.iter().flat_map(|setup| &setup.machines)
    }

    /// Warns if a pair has skipped the second copy of many sessions, which lowers its CPU time.
    pub fn warn_if_unprotected(&self) -> Result<()> {
        for (lab, setup) in self.labs.iter().zip(&self.setups) {
            let count = |event| {
                let label = format!("event=\"{event}\"");
                lab.directors[0].metric("holdfast_core_events_total", &[&label])
            };
            let skipped = count("opened_unprotected")? + count("opened_in_flood")?;
            let opened = skipped + count("committed")?;
            if skipped > 0.01 * opened {
                let name = setup.balancer.name();
                println!("warning: {name} opened {skipped} of {opened} sessions unprotected");
            }
        }
        Ok(())
    }

    pub fn end(self) -> Result<()> {
        drop(self.programs);
        self.labs.into_iter().try_for_each(Lab::down)
    }
}

fn start_pair(build: &Build, index: usize, clients: u32, traffic: Traffic) -> Result<(Lab, Setup)> {
    let dir = build.dir.display();
    let options =
        format!("--lan --no-settle --max-sessions 1000000 --guard-timeout 1000 --bin-dir '{dir}'");
    let mut options = Vec::from_iter(words(&options));
    if traffic == Traffic::Http {
        options.push("--proxies");
    }
    let lab = Lab::up_with_guard(2, 1, clients, &options, &build.dir.join("holdfast-guard"))?;
    for address in backends() {
        run_in(lab.backend(), &format!("ip address add {address} dev {DATA_INTERFACE}"))?;
    }
    // Sockets in TIME_WAIT would carry over from one balancer to the next.
    for end in [lab.client(), lab.backend()] {
        run_in(end, "sysctl -qw net.ipv4.tcp_max_tw_buckets=0")?;
    }
    let IpAddr::V4(front) = lab.spare_vips[0] else { bail!("the lab has no IPv4 VIP") };
    let has_log = build.balancer == Balancer::Logging;
    let file = lab.write("cluster.toml", traffic.cluster_file(&lab, has_log))?;
    lab.holdfast(&format!("apply --yes {file}"))?;
    lab.settle()?;
    Cluster::of(&lab).wait_until_protected()?;
    let machines = lab.directors.iter().map(|d| Machine::new(&d.id, &d.netns));
    let machines = machines.collect::<Result<_>>()?;
    Ok((lab, Setup { balancer: build.balancer, front, machines, lab: index }))
}

fn start_peer(
    lab: &Lab,
    balancer: Balancer,
    machines: Vec<Machine>,
    traffic: Traffic,
    programs: &mut Vec<Background>,
) -> Result<Setup> {
    let mut front = machines[0].address;
    let backend = Machine::new(&lab.backends[0].name, lab.backend())?;
    match (balancer, &machines[..]) {
        (Balancer::Routing, [router]) => {
            let client = Machine::new(&lab.clients[0].name, lab.client())?;
            front = peers::routing(router, &client, &backend)?;
        }
        (Balancer::Nat | Balancer::SecondNat, [machine]) => peers::nat(machine, traffic.port())?,
        (Balancer::Stateless, [machine]) => peers::stateless(machine, &backend)?,
        (Balancer::Conntrackd, [active, standby]) => {
            programs.push(peers::conntrackd(lab, standby, active)?);
            programs.push(peers::conntrackd(lab, active, standby)?);
        }
        (Balancer::Haproxy, [machine]) => programs.push(peers::haproxy(lab, machine)?),
        (Balancer::Nginx, [machine]) => programs.push(peers::nginx(lab, machine)?),
        _ => bail!("cannot start {} as a peer", balancer.name()),
    }
    Ok(Setup { balancer, front, machines, lab: 0 })
}
