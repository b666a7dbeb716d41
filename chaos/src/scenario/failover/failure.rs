//! Injects and repairs the single failures.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use nix::sys::signal::Signal;

use super::site::{Site, sole_holder};
use crate::command::{ip_batch, run_in};
use crate::lab::bridge::PREFIX_LENGTHS;
use crate::lab::lan::GATEWAY_PORT;
use crate::lab::plan::{DATA_INTERFACE, Machine};
use crate::lab::{Plan, backends, cluster, disks, links, second_lan, spawn};

/// The length of a pause, in milliseconds.
const PAUSE_MS: u64 = 1_000;

/// The VIP in the added subnet.
const NEW_VIP: Ipv4Addr = Ipv4Addr::new(10, 92, 0, 100);

/// The single failures that the failover scenario can inject.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Failure {
    /// The first link loses its carrier
    LinkDown,
    /// The first link carries nothing
    LinkSilent,
    /// The machine can only send on the first link
    LinkSendOnly,
    /// The machine can only receive on the first link
    LinkReceiveOnly,
    /// The second link loses its carrier
    SecondDown,
    /// The second link carries nothing
    SecondSilent,
    /// The machine can only send on the second link
    SecondSendOnly,
    /// The machine can only receive on the second link
    SecondReceiveOnly,
    /// The gateway fails
    Gateway,
    /// The machine's MAC addresses change
    NewMac,
    /// The machine's address changes
    NewAddress,
    /// The addresses of both machines change
    NewAddresses,
    /// Both machines get a further subnet, and Holdfast gets a VIP in it
    NewSubnet,
    /// The machine pauses for a second
    Pause,
    /// Both machines pause for a second
    PauseAll,
    /// The disk is full
    DiskFull,
    /// The disk is full when the daemon starts
    DiskFullAtStart,
    /// The disk becomes read-only
    DiskReadOnly,
    /// The disk is read-only when the daemon starts
    DiskReadOnlyAtStart,
}

use Failure::*;

impl Failure {
    fn is_on_second_link(self) -> bool {
        matches!(self, SecondDown | SecondSilent | SecondSendOnly | SecondReceiveOnly)
    }

    /// Returns one entry for each measurement to run. The entry is true if the failure targets the holder of the VIP,
    /// and false if it targets the other machine.
    pub(super) fn targets(self, site: &Site) -> &'static [bool] {
        match self {
            _ if self.is_on_second_link() && !site.plan.second_interface => &[],
            // Skip the disk failures for keepalived, because it stores nothing on disk.
            DiskFull | DiskFullAtStart | DiskReadOnly | DiskReadOnlyAtStart
                if !site.is_holdfast =>
            {
                &[]
            }
            Gateway | NewAddresses | NewSubnet | PauseAll => &[true],
            _ => &[true, false],
        }
    }

    /// The time for which machines pause, in milliseconds.
    pub(super) fn pause_ms(self) -> u64 {
        if matches!(self, Pause | PauseAll) { PAUSE_MS } else { 0 }
    }

    /// The texts that each director's status must contain during this failure. The first text is for the target, and
    /// the second for the other director. `|` separates alternatives.
    pub(super) fn causes(self) -> [&'static str; 2] {
        match self {
            LinkDown => ["interface data0 has no carrier", "is down"],
            LinkSilent | LinkSendOnly | LinkReceiveOnly => ["backend replies on data0", "is down"],
            SecondDown => ["interface data1 has no carrier"; 2],
            SecondSilent | SecondSendOnly | SecondReceiveOnly => ["backend replies on data1"; 2],
            Gateway => ["the gateway 10.64.0.1 does not answer"; 2],
            NewAddress => ["no longer has its `peer-address`", "is running on the LAN"],
            NewAddresses => ["no longer has its `peer-address`"; 2],
            // Accept alternative texts, because the daemon may restart and then serve without its store.
            DiskFull => ["the disk is full", "No space left on device|is running on the LAN"],
            DiskReadOnly => [
                "Read-only file system|the disk is read-only",
                "Read-only file system|is running on the LAN",
            ],
            DiskFullAtStart => ["the disk is full", "is running on the LAN"],
            DiskReadOnlyAtStart => ["the disk is read-only", "is running on the LAN"],
            NewMac | NewSubnet | Pause | PauseAll => [""; 2],
        }
    }

    fn port(self, target: Machine) -> String {
        match self {
            Gateway => GATEWAY_PORT.to_owned(),
            _ if self.is_on_second_link() => second_lan::port(target),
            _ => target.name(),
        }
    }

    fn machines(self, plan: &Plan, target: Machine) -> Vec<Machine> {
        let hits_both = matches!(self, NewAddresses | NewSubnet | PauseAll);
        plan.directors().filter(|machine| hits_both || *machine == target).collect()
    }

    /// Begins the failure. If the failure is a pause, this function returns only after the pause has ended.
    pub(super) async fn inject(self, site: &Site, target: Machine) -> Result<()> {
        let (plan, port) = (&site.plan, self.port(target));
        let machines = self.machines(plan, target);
        match self {
            LinkDown | SecondDown => set_port(plan, &port, "down").await,
            LinkSilent | SecondSilent | Gateway => {
                links::cut_port(&plan.switch(), &port, &["ingress", "egress"]).await
            }
            LinkSendOnly | SecondSendOnly => {
                links::cut_port(&plan.switch(), &port, &["egress"]).await
            }
            LinkReceiveOnly | SecondReceiveOnly => {
                links::cut_port(&plan.switch(), &port, &["ingress"]).await
            }
            NewMac => set_macs(plan, target, "06").await,
            NewAddress | NewAddresses => swap_addresses(plan, &machines).await,
            NewSubnet => {
                change_subnet(plan, "add").await?;
                let listener = format!(
                    "\n[[listener]]\nname = \"new\"\nvip = \"{NEW_VIP}\"\nport = 1\ngroup = \"bulk\"\n"
                );
                if site.is_holdfast {
                    apply(plan, target, &listener).await?;
                    sole_holder(plan, NEW_VIP.into()).await?;
                }
                Ok(())
            }
            Pause | PauseAll => pause(plan, &machines).await,
            DiskFull => disks::fill(plan, target).map(drop),
            DiskReadOnly => disks::abort(plan, target).await,
            DiskFullAtStart | DiskReadOnlyAtStart => {
                site.stop(target).await?;
                match self {
                    DiskFullAtStart => disks::fill(plan, target).map(drop)?,
                    _ => disks::abort(plan, target).await?,
                }
                cluster::launch(plan, target, None).await.map(drop)
            }
        }
    }

    /// Does what an operator does to end the failure.
    pub(super) async fn repair(self, site: &Site, target: Machine) -> Result<()> {
        let (plan, port) = (&site.plan, self.port(target));
        let machines = self.machines(plan, target);
        match self {
            LinkDown | SecondDown => set_port(plan, &port, "up").await,
            LinkSilent | LinkSendOnly | LinkReceiveOnly | SecondSilent | SecondSendOnly
            | SecondReceiveOnly | Gateway => links::restore_port(&plan.switch(), &port).await,
            NewMac => set_macs(plan, target, "02").await,
            NewAddress | NewAddresses if !site.is_holdfast => swap_addresses(plan, &machines).await,
            NewAddress | NewAddresses => {
                for machine in machines {
                    let (file, [new, old]) =
                        (plan.file(&machine.name(), "node.toml"), addresses(plan, machine).await?);
                    let text = std::fs::read_to_string(&file)?;
                    std::fs::write(&file, text.replace(&old.to_string(), &new.to_string()))?;
                    site.stop(machine).await?;
                    site.start(machine).await?;
                }
                Ok(())
            }
            NewSubnet => {
                if site.is_holdfast {
                    apply(plan, target, "").await?;
                }
                change_subnet(plan, "delete").await
            }
            Pause | PauseAll => Ok(()),
            DiskFull | DiskFullAtStart => disks::free_space(plan, target),
            DiskReadOnly | DiskReadOnlyAtStart => {
                site.stop(target).await?;
                disks::mount_again(plan, target).await?;
                site.start(target).await
            }
        }
    }
}

async fn set_port(plan: &Plan, port: &str, state: &str) -> Result<()> {
    ip_batch(Some(&plan.switch()), &format!("link set {port} {state}\n")).await.map(drop)
}

/// Replaces the first byte of a machine's MAC addresses.
async fn set_macs(plan: &Plan, machine: Machine, first_byte: &str) -> Result<()> {
    let second = plan.second_interface.then(|| (second_lan::INTERFACE, second_lan::mac(machine)));
    let links = [(DATA_INTERFACE, machine.mac())].into_iter().chain(second);
    let commands =
        links.map(|(name, mac)| format!("link set {name} address {first_byte}{}\n", &mac[2..]));
    ip_batch(Some(&plan.netns(machine)), &String::from_iter(commands)).await.map(drop)
}

/// The two addresses between which a machine alternates. The current address comes first.
async fn addresses(plan: &Plan, machine: Machine) -> Result<[Ipv4Addr; 2]> {
    let (usual, other) = (machine.addr(), Ipv4Addr::from_bits(machine.addr().to_bits() + 1));
    let listed = ip_batch(Some(&plan.netns(machine)), "addr show\n").await?;
    Ok(if listed.contains(&format!("{usual}/")) { [usual, other] } else { [other, usual] })
}

async fn swap_addresses(plan: &Plan, machines: &[Machine]) -> Result<()> {
    for &machine in machines {
        let (netns, [old, new], length) =
            (plan.netns(machine), addresses(plan, machine).await?, PREFIX_LENGTHS.0);
        // Enable `promote_secondaries`, because the kernel would otherwise delete the new address together with the
        // old, primary address.
        run_in(&netns, &["sysctl", "-qw", "net.ipv4.conf.all.promote_secondaries=1"]).await?;
        let commands = format!(
            "addr add {new}/{length} dev {DATA_INTERFACE}\naddr delete {old}/{length} dev {DATA_INTERFACE}\n"
        );
        ip_batch(Some(&netns), &commands).await?;
    }
    Ok(())
}

async fn change_subnet(plan: &Plan, verb: &str) -> Result<()> {
    for machine in plan.directors() {
        let command = format!("addr {verb} 10.92.0.{}/24 dev {DATA_INTERFACE}\n", machine.number);
        ip_batch(Some(&plan.netns(machine)), &command).await?;
    }
    Ok(())
}

/// Applies the lab's cluster file with `addition` appended. Retries on failure, because the directors need a moment to
/// report a new subnet.
async fn apply(plan: &Plan, at: Machine, addition: &str) -> Result<()> {
    let file = plan.dir().join("cluster.toml").display().to_string();
    std::fs::write(&file, backends::cluster_file(plan) + addition)?;
    let apply = async || cluster::holdfast(plan, at, &["apply", "-f", &file]).await.map(drop);
    crate::wait::until("the configuration is applied", Duration::from_secs(10), apply).await
}

/// Stops the processes of machines and drops their frames, as the pause of a virtual machine does.
async fn pause(plan: &Plan, machines: &[Machine]) -> Result<()> {
    let mut processes = Vec::new();
    for &machine in machines {
        processes.extend(spawn::processes(&plan.netns(machine)).await?);
    }
    let signal =
        |signal| processes.iter().try_for_each(|process| spawn::signal(process.pid, signal));
    let end = tokio::time::sleep(Duration::from_millis(PAUSE_MS));
    signal(Signal::SIGSTOP)?;
    for &machine in machines {
        links::cut(plan, machine).await?;
    }
    end.await;
    for &machine in machines {
        links::restore(plan, machine).await?;
    }
    signal(Signal::SIGCONT)
}
