//! Implements `holdfast listener`, which lists, adds, changes and removes listeners.

use std::net::SocketAddr;

use holdfast_schema::config::{
    ClientAddress, ClusterSpec, ListenerSpec, NewUdp, ReplicateAfter, Tunnel, UnknownSession,
    format_millis,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;
use serde_json::json;

use super::{Context, unknown_name};
use crate::args::{ListenerCommand, ListenerPolicy};
use crate::diff::{replicate_after, variant_name};
use crate::edit;
use crate::failure::Failure;
use crate::table::Table;

pub async fn run(context: &Context, command: ListenerCommand) -> Result<(), Failure> {
    let Context { output, client } = context;
    match command {
        ListenerCommand::List => list(context).await,
        ListenerCommand::Add { name, vip, port, protocol, group, policy } => {
            let protocol = if protocol == "udp" { Protocol::Udp } else { Protocol::Tcp };
            let mut listener = ListenerSpec::new(&name, vip, port, protocol, group);
            set(&mut listener, &policy)?;
            edit::edit(client, *output, None, &format!("listener {name} added"), |spec| {
                if spec.listeners.iter().any(|l| l.name == name) {
                    let hint = format!("change it with `holdfast listener set {name}`");
                    return Err(already_exists(&format!("listener \"{name}\""), hint));
                }
                spec.listeners.push(listener.clone());
                Ok(())
            })
            .await
        }
        ListenerCommand::Set { name, vip, port, group, policy, force } => {
            let message = format!("listener {name} changed");
            edit::edit(client, *output, force.force, &message, |spec| {
                let listener = find(spec, &name)?;
                listener.vip = vip.unwrap_or(listener.vip);
                listener.port = port.unwrap_or(listener.port);
                if let Some(group) = &group {
                    listener.group.clone_from(group);
                }
                set(listener, &policy)
            })
            .await
        }
        ListenerCommand::Remove { name, force } => {
            let message = format!("listener {name} removed");
            edit::edit(client, *output, force.force, &message, |spec| {
                find(spec, &name)?;
                spec.listeners.retain(|l| l.name != name);
                Ok(())
            })
            .await
        }
    }
}

/// The error for a name that is already in use.
pub fn already_exists(item: &str, hint: impl Into<String>) -> Failure {
    Failure::error(format!("{item} already exists"), hint)
}

fn find<'s>(spec: &'s mut ClusterSpec, name: &str) -> Result<&'s mut ListenerSpec, Failure> {
    match spec.listeners.iter().position(|l| l.name == name) {
        Some(index) => Ok(&mut spec.listeners[index]),
        None => Err(unknown_name("listener", name, spec.listeners.iter().map(|l| l.name.as_str()))),
    }
}

fn set(listener: &mut ListenerSpec, policy: &ListenerPolicy) -> Result<(), Failure> {
    // `scheduler` has only one possible value so far, so there is nothing to set.
    let ListenerPolicy { scheduler: _, .. } = policy;
    match policy.mode {
        None => {}
        Some("dnat") => listener.mode = ForwardingMode::Dnat,
        Some("dsr-l2") => listener.mode = ForwardingMode::DsrL2,
        Some("dsr-tunnel") => listener.mode = ForwardingMode::DsrTunnel,
        Some(_) => listener.mode = ForwardingMode::FullNat,
    }
    set_options(listener, policy)?;
    if let Some(after) = policy.replicate_after {
        listener.replicate_after = after.0.map_or(ReplicateAfter::Never, ReplicateAfter::Millis);
    }
    listener.idle_timeout_ms = policy.idle_timeout.unwrap_or(listener.idle_timeout_ms);
    match (policy.unknown_session, listener.protocol) {
        (None, _) => {}
        (Some("reset"), Protocol::Udp) => {
            return Err(Failure::usage(
                "--unknown-session cannot be `reset` for a UDP listener",
                "UDP has no resets; omit it",
            ));
        }
        (Some("reset"), Protocol::Tcp) => listener.unknown_session = UnknownSession::Reset,
        (Some(_), _) => listener.unknown_session = UnknownSession::Drop,
    }
    match (policy.new_udp, listener.protocol) {
        (None, _) => {}
        (Some(_), Protocol::Tcp) => {
            return Err(Failure::usage(
                "--new-udp has no effect for a TCP listener",
                "omit it, or add the listener with --protocol udp",
            ));
        }
        (Some("ask"), Protocol::Udp) => listener.new_udp = NewUdp::Ask,
        (Some(_), Protocol::Udp) => listener.new_udp = NewUdp::Schedule,
    }
    Ok(())
}

fn set_options(listener: &mut ListenerSpec, policy: &ListenerPolicy) -> Result<(), Failure> {
    if policy.tunnel.is_some() && listener.mode != ForwardingMode::DsrTunnel {
        let hint = "add --mode dsr-tunnel, or omit it";
        return Err(Failure::usage("--tunnel has no effect without mode `dsr-tunnel`", hint));
    }
    for (flag, is_set) in [
        ("--client-address", policy.client_address.is_some()),
        ("--mss", policy.mss.is_some()),
        ("--reset-dead-after", policy.reset_dead_after.is_some()),
    ] {
        if is_set && listener.protocol == Protocol::Udp {
            let message = format!("{flag} has no effect for a UDP listener");
            return Err(Failure::usage(message, "omit it"));
        }
    }
    let options = &mut listener.options;
    match policy.tunnel {
        None => {}
        Some("gre") => options.tunnel = Tunnel::Gre,
        Some("gue") => options.tunnel = Tunnel::Gue,
        Some(_) => options.tunnel = Tunnel::Ipip,
    }
    match policy.client_address {
        None => {}
        Some("toa") => options.client_address = ClientAddress::Toa,
        Some("proxy-v2") => options.client_address = ClientAddress::ProxyV2,
        Some(_) => options.client_address = ClientAddress::None,
    }
    options.mss = policy.mss.or(options.mss);
    if let Some(after) = policy.reset_dead_after {
        options.reset_dead_after_ms = after.0;
    }
    options.fast_lane = policy.fast_lane.unwrap_or(options.fast_lane);
    Ok(())
}

async fn list(context: &Context) -> Result<(), Failure> {
    let response = edit::current(&context.client).await?;
    let raw = &response.json;
    let json = json!({ "revision": raw["revision"], "listeners": raw["spec"]["listeners"] });
    context.output.result(&json, || {
        let mut table = Table::new(&[
            "LISTENER",
            "PROTOCOL",
            "VIP",
            "GROUP",
            "MODE",
            "REPLICATE AFTER",
            "IDLE TIMEOUT",
            "UNKNOWN",
        ]);
        for l in &response.value.spec.listeners {
            let unknown = match l.protocol {
                Protocol::Tcp => variant_name(&l.unknown_session),
                Protocol::Udp => variant_name(&l.new_udp),
            };
            table.row([
                l.name.clone(),
                l.protocol.to_string(),
                SocketAddr::new(l.vip, l.port).to_string(),
                l.group.clone(),
                variant_name(&l.mode),
                replicate_after(l.replicate_after),
                format_millis(l.idle_timeout_ms),
                unknown,
            ]);
        }
        table.print()
    })
}
