//! Implements `holdfast router-config`, which prints the configuration of a router in front of the running cluster.

mod neighbours;
mod render;

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use holdfast_admin::{MachineList, Status};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;
use serde_json::json;

use crate::failure::Failure;
use crate::machine::bird;
use crate::machine::{interface_name, unicast_address};
use crate::operations::edit;
use crate::output::Context;

#[derive(Args, Debug)]
pub struct RouterConfigArgs {
    /// The part of the router to configure
    #[arg(value_enum)]
    target: Target,
    /// Also accept VIPs, LIPs and loopback addresses from this prefix, so that adding one needs no change on the router; repeatable
    #[arg(long, value_name = "PREFIX")]
    accept: Vec<Prefix>,
    /// Also peer with a director that has yet to join; repeatable
    #[arg(long = "director", value_name = "ADDRESS", value_parser = unicast_address)]
    directors: Vec<IpAddr>,
    /// The router's address, which selects its BGP identifier and the sessions' address family [default: the first
    /// router in BIRD's configuration]
    #[arg(long, value_name = "ADDRESS", value_parser = unicast_address)]
    router: Option<IpAddr>,
    /// The name under which the directors declare the router as a peer. If no director declares it yet, give the same
    /// value as for `holdfast setup --peer` [default: the only one]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["router", "router_as", "local_as", "bird_config"])]
    peer: Option<String>,
    /// With declared peers: send the directors a default route even if the router has none from BGP
    #[arg(long)]
    originate: bool,
    /// The router's AS number [default: from BIRD's configuration]
    #[arg(long, value_name = "N", value_parser = bird::as_number)]
    router_as: Option<u32>,
    /// The directors' AS number [default: from BIRD's configuration]
    #[arg(long, value_name = "N", value_parser = bird::as_number)]
    local_as: Option<u32>,
    /// For `linux`, `nftables` and unnumbered peers: the router's interface towards directors; repeatable [default for
    /// the first two: all interfaces]
    #[arg(long = "interface", value_name = "NAME", value_parser = interface_name)]
    interfaces: Vec<String>,
    /// This director's BIRD configuration, which also gives the interval of BFD [default: /etc/bird/bird.conf, or /etc/bird.conf if only that exists]
    #[arg(long, value_name = "FILE")]
    bird_config: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Target {
    /// A complete configuration for BIRD 2 or 3
    Bird,
    /// Commands for FRR's `vtysh -f`
    Frr,
    /// The kernel parameters of a Linux router, for sysctl.d
    Linux,
    /// The rule that suppresses IPv6 redirects on a Linux router
    Nftables,
}

pub async fn run(context: &Context, args: RouterConfigArgs) -> Result<(), Failure> {
    let status = context.client.get_parsed::<Status>("/v1/status").await?;
    if status.lan.is_some() {
        let message = "this cluster is in LAN mode, in which routers need no configuration";
        return Err(Failure::precondition(message, "see docs/how-to/lan.md"));
    }
    let spec = edit::current(&context.client).await?.value.spec;
    let accepted = accepted(&spec, &args.accept);
    let machines = context.client.get_parsed::<MachineList>("/v1/machines").await.ok();
    let mut notes = Vec::new();
    let text = match args.target {
        Target::Linux => {
            let mut peers =
                machines.iter().flat_map(|l| &l.machines).flat_map(|m| &m.machine.peers);
            render::linux(
                &args.interfaces,
                accepted.iter().any(|p| p.address().is_ipv6()),
                peers.any(|peer| peer.interface.is_some()),
            )
        }
        Target::Nftables => render::nftables(&args.interfaces),
        Target::Bird | Target::Frr => {
            let nodes = status.cluster.map(|cluster| cluster.nodes).unwrap_or_default();
            let cluster =
                neighbours::cluster(&args, accepted, &nodes, machines.as_ref(), &mut notes)?;
            if spec.listeners.iter().any(|listener| listener.mode == ForwardingMode::Dnat) {
                notes.push(
                    "`dnat` listeners also need a policy route for replies; see docs/how-to/forwarding.md#dnat"
                        .to_owned(),
                );
            }
            if args.target == Target::Bird { cluster.bird() } else { cluster.frr() }
        }
    };
    if !context.output.is_json() {
        for note in notes.iter() {
            context.output.note(&format!("note: {note}"));
        }
    }
    context.output.result(&json!({ "configuration": text, "notes": notes }), || text.clone())
}

fn accepted(spec: &ClusterSpec, further: &[Prefix]) -> Vec<Prefix> {
    let vips = spec.listeners.iter().map(|listener| Prefix::host(listener.vip));
    render::without_contained(
        vips.chain(spec.pools().map(|(_, pool)| pool).chain(further).copied()).collect(),
    )
}
