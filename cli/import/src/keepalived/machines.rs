//! Turns a floating address without a virtual server into listeners, whose backends are the VRRP machines themselves.

use std::net::IpAddr;

use holdfast_schema::config::{CheckType, HealthCheck};
use holdfast_schema::flow::Protocol;

use crate::context::Context;
use crate::model::{Front, Host, Model, Pool, Server, Service};
use crate::statement::Statement;
use crate::{Class, Error, values};

const ADDRESS_REASON: &str = "the programs on the machines must listen on the machines' own addresses, and see a LIP in \
    place of the client's address, so their rules on addresses stop working; move those to `allow` and `deny`, or set \
    `client-address` (docs/how-to/import.md#a-floating-address-without-virtual-servers)";

/// The addresses of an instance's machines, beginning with the master's.
fn machines(context: &Context<'_>, instance: &Statement) -> Vec<IpAddr> {
    if !context.options.machines.is_empty() {
        return context.options.machines.clone();
    }
    let Some(own) = instance.setting("unicast_src_ip mcast_src_ip", values::address) else {
        return Vec::new();
    };
    let peers = instance.all("unicast_peer").flat_map(|block| &block.children);
    let mut all = Vec::from_iter(
        peers.filter_map(|peer| values::address(peer.keyword())).filter(|peer| *peer != own),
    );
    let is_master =
        instance.last("state").is_some_and(|state| state.word(1).eq_ignore_ascii_case("master"));
    all.insert(if is_master { 0 } else { all.len() }, own);
    all
}

/// Adds a service for the ports that the user has named, on those of an instance's `addresses` that have none.
pub fn serve<'s>(
    context: &mut Context<'_>,
    instance: &Statement,
    addresses: impl Iterator<Item = (&'s Statement, IpAddr)>,
    model: &mut Model,
) -> Result<(), Error> {
    let ports = &context.options.ports;
    if ports.is_empty() {
        return Ok(());
    }
    let mut service = Service::new(instance.origin(), instance.word(1), model.pools.len());
    for (statement, address) in addresses {
        let (host, known) =
            (Host::Address(address), || model.services.iter().flat_map(|service| &service.fronts));
        context.spend(statement.place, known().count() / 16)?;
        for (protocol, ports) in ports.iter().filter(|_| known().all(|front| front.host != host)) {
            service.fronts.push(Front {
                ports: ports.clone(),
                ..Front::new(statement.origin(), host.clone(), 0, *protocol)
            });
        }
    }
    if service.fronts.is_empty() {
        return Ok(());
    }
    let machines = machines(context, instance);
    if machines.len() < 2 {
        let hint = "name at least two machines with `--machine ADDRESS`, beginning with the master";
        return Err(context.error(
            instance.place,
            "the addresses of the instance's machines are unknown",
            hint,
        ));
    }
    let (protocol, checked) = &ports[0];
    let kind = if *protocol == Protocol::Tcp { CheckType::Tcp } else { CheckType::Udp };
    let server = |address| {
        let mut server = Server::new(instance.origin(), Host::Address(address), 0);
        server.health.check = HealthCheck { port: Some(checked.first()), ..HealthCheck::new(kind) };
        server
    };
    let (origin, name) = (instance.origin(), instance.word(1).to_owned());
    let mut pool = Pool {
        origin,
        name,
        servers: machines.into_iter().map(server).collect(),
        ..Default::default()
    };
    // One machine serves at a time. By default, VRRP returns to the master.
    match instance.last("nopreempt") {
        Some(statement) => pool.single_active = Some(statement.origin()),
        None => pool.stand_by(1..pool.servers.len()),
    }
    context.note(&pool.origin, Class::LeftOut, ADDRESS_REASON);
    for statement in instance.all("track_script track_process") {
        let reason = format!(
            "became a check of port {} on each machine; `health` can test more",
            checked.first()
        );
        context.explain(statement, Class::Approximated, reason);
    }
    model.services.push(service);
    model.pools.push(pool);
    Ok(())
}
