//! Runs keepalived with nftables NAT on the two directors' machines of a LAN, as a baseline for Holdfast. VRRP moves the
//! VIP together with the address from which the machines connect to the backends, which corresponds to full NAT.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result};

use super::backends::{DRIP_PORT, ECHO_PORT};
use super::bridge::PREFIX_LENGTHS;
use super::links::sysctl;
use super::plan::{DATA_INTERFACE, Machine, Plan};
use super::second_lan;
use super::spawn::{Priority, spawn};
use crate::command::run_in;

/// The source address of packets to backends, with its prefix length and its interface.
fn source(plan: &Plan) -> (&'static str, u8, &'static str) {
    if plan.second_interface {
        ("10.96.0.1", second_lan::PREFIX_LENGTH, second_lan::INTERFACE)
    } else {
        ("10.76.0.1", PREFIX_LENGTHS.0, DATA_INTERFACE)
    }
}

/// A configuration of keepalived and nftables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Setup {
    /// The interval of VRRP advertisements, in milliseconds.
    pub advert_ms: u32,
    /// Whether backends are chosen by a hash of the client's address and port instead of in turn. The backup machine then
    /// chooses the same backend for a connection that it does not know.
    pub hashes: bool,
    /// Whether conntrackd copies each connection into the other machine's kernel.
    pub conntrackd: bool,
}

/// Starts the balancer on both machines. The first machine has the higher priority.
pub async fn start(plan: &Plan, vip: IpAddr, setup: Setup) -> Result<()> {
    for machine in plan.directors() {
        let (name, netns) = (machine.name(), plan.netns(machine));
        let path = |file: &str| plan.file(&name, file).display().to_string();
        std::fs::create_dir_all(path(""))?;
        run_in(&netns, &["nft", &rules(plan, vip, setup)]).await?;
        // The backup has not seen a connection's window, so it must accept any sequence number.
        let settings = ["net.ipv4.ip_forward=1", "net.netfilter.nf_conntrack_tcp_be_liberal=1"];
        sysctl(&netns, settings.iter()).await?;
        if setup.conntrackd {
            let peer =
                plan.directors().find(|d| *d != machine).context("a second machine is needed")?;
            let file = path("conntrackd.conf");
            let text = conntrackd_file(machine.addr(), peer.addr(), &path("conntrackd"));
            std::fs::write(&file, text)?;
            let log = plan.file(&name, "conntrackd.log");
            spawn(&netns, &["conntrackd", "-C", &file], Priority::Normal, &log, &[]).await?;
        }
        let (file, pid, vrrp_pid) =
            (path("keepalived.conf"), path("keepalived.pid"), path("vrrp.pid"));
        std::fs::write(&file, keepalived_file(plan, machine, vip, setup))?;
        let argv = ["keepalived", "-nlGP", "-f", &file, "-p", &pid, "-r", &vrrp_pid];
        // A high priority keeps a busy host from delaying the advertisements.
        spawn(&netns, &argv, Priority::High, &plan.file(&name, "keepalived.log"), &[]).await?;
    }
    Ok(())
}

fn keepalived_file(plan: &Plan, machine: Machine, vip: IpAddr, setup: Setup) -> String {
    // Only version 3 has intervals below a second. A high priority shortens the backup's wait to three intervals.
    let version = if setup.advert_ms < 1_000 { 3 } else { 2 };
    let (priority, interval) = (251 - machine.number, f64::from(setup.advert_ms) / 1000.0);
    let (length, (source, source_length, interface)) = (PREFIX_LENGTHS.0, source(plan));
    format!(
        "vrrp_instance lab {{\n  version {version}\n  interface {DATA_INTERFACE}\n  virtual_router_id 1\n  \
         priority {priority}\n  advert_int {interval}\n  \
         virtual_ipaddress {{\n    {vip}/{length}\n    {source}/{source_length} dev {interface}\n  }}\n}}\n"
    )
}

fn rules(plan: &Plan, vip: IpAddr, setup: Setup) -> String {
    let (count, mut backends, (source, ..)) = (plan.backends, String::new(), source(plan));
    for backend in plan.backends() {
        write!(backends, "{} : {}, ", backend.number - 1, plan.backend_address(backend)).ok();
    }
    let choice = if setup.hashes {
        format!("jhash ip saddr . tcp sport mod {count} seed 1")
    } else {
        format!("numgen inc mod {count}")
    };
    format!(
        "table ip balancer {{\nchain incoming {{\ntype nat hook prerouting priority dstnat\n\
         ip daddr {vip} tcp dport {{ {ECHO_PORT}, {DRIP_PORT} }} dnat to {choice} map {{ {backends}}}\n}}\n\
         chain outgoing {{\ntype nat hook postrouting priority srcnat\nct status dnat snat to {source}\n}}\n}}"
    )
}

/// The configuration of conntrackd. Without the external cache, a failover needs no script that commits the copies.
/// `path` is the prefix of its lock file and its socket.
pub fn conntrackd_file(own: Ipv4Addr, peer: Ipv4Addr, path: &str) -> String {
    format!(
        "Sync {{\n  Mode FTFW {{\n    DisableExternalCache on\n  }}\n  UDP {{\n    IPv4_address {own}\n    \
         IPv4_Destination_Address {peer}\n    Port 3780\n    Interface {DATA_INTERFACE}\n  }}\n}}\n\
         General {{\n  Systemd off\n  LockFile {path}.lock\n  UNIX {{\n    Path {path}.sock\n  }}\n  \
         NetlinkBufferSize 2097152\n  NetlinkBufferSizeMaxGrowth 8388608\n  Filter From Userspace {{\n    Protocol Accept {{\n      TCP\n    }}\n  }}\n}}\n"
    )
}
