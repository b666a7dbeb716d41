//! In LAN mode, finds the directors that can be probed, and sends the [probes](super::peers) to them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use holdfast_director::tables::ForwardingTables;
use holdfast_node_cluster::Node;
use holdfast_node_os::interface::Interface;
use holdfast_node_traffic::lan::{Lan, PeerMachine, Settings};
use holdfast_schema::cluster::DirectorId;

use super::delivery::{Probe, Router, Test, family};
use super::peers::{Path, PeerProbes};
use super::socket::{Prober, Received};

/// Describes a peer as the router for probes to `address`. This also keeps the peer's MAC address resolved.
fn router(
    tables: &ForwardingTables,
    interface: &Interface,
    peer: &PeerMachine,
    address: IpAddr,
) -> Option<Router> {
    let of_family = || {
        interface
            .addresses
            .iter()
            .map(|(own, _)| *own)
            .find(|own| own.is_ipv4() == address.is_ipv4())
    };
    let gateway = peer.addresses_on(interface).next()?;
    tables.routes().next_hops(&gateway.into());
    let hop = tables.routes().neighbour(&gateway.into())?;
    Some(Router {
        interface: interface.name.clone(),
        own_mac: interface.mac(),
        mac: hop.dst_mac,
        source: interface.source_for(address).or_else(of_family)?,
        gateway,
        mtu: hop.mtu,
        is_uplink: false,
        withheld: Vec::new(),
    })
}

/// Sends one round of probes, and records the answers that arrive before `deadline`.
pub(super) fn probe(
    (node, lan, tables): (&Node, &Lan, &ForwardingTables),
    prober: &mut Prober,
    results: &mut PeerProbes,
    deadline: Instant,
) {
    let Some(settings) = lan.settings() else { return };
    let Settings { config, peers, interfaces, .. } = &*settings;
    // A peer's revision shows that its workers know the addresses.
    let should_answer = |id| {
        lan.view().alive.contains(&id)
            && node.summaries.get(id).is_some_and(|summary| summary.revision == tables.revision)
    };
    let ready = Vec::from_iter(peers.keys().copied().filter(|id| should_answer(*id)));
    let planned = results
        .plan(ready.iter().flat_map(|id| config.addresses.keys().map(|address| (*id, *address))));
    let to_probe = |path @ (id, address): Path| {
        let router = router(tables, settings.interface_of(address)?, peers.get(&id)?, address)?;
        Some((path, Probe { test: Test::Address(address), router }))
    };
    let (paths, mut probes): (Vec<_>, Vec<_>) = planned.into_iter().filter_map(to_probe).unzip();
    let control = |id: DirectorId, of: usize| {
        let peer = peers.get(&id)?;
        interfaces.iter().find_map(|interface| {
            let own = peer.addresses_on(interface).find(|own| family(*own) == of)?;
            Some((
                (id, of),
                Probe { test: Test::Control(own), router: router(tables, interface, peer, own)? },
            ))
        })
    };
    let controls =
        Vec::from_iter(ready.iter().flat_map(|id| [0, 1].map(|of| control(*id, of))).flatten());
    for (_, request @ Probe { router, .. }) in &controls {
        // Also send an echo reply, because the peer's firewall may keep its kernel from answering. Only a
        // stateful filter drops this reply and passes the answers.
        let to_peer = Router { source: request.echo().dst, ..router.clone() };
        probes.extend([
            request.clone(),
            Probe { test: Test::Source(router.source), router: to_peer },
        ]);
    }
    prober.links = BTreeMap::from_iter(
        interfaces.iter().map(|interface| (interface.name.clone(), interface.link)),
    );
    let Received { answered, senders, .. } =
        prober.exchange((&probes, rand::random()), 0..probes.len(), deadline);
    results.retain(|id| peers.contains_key(id));
    for ((id, of), probe) in controls {
        results.record_control((id, of), |kind| senders.contains(&(probe.router.mac, of, kind)));
    }
    let outcomes =
        paths.into_iter().enumerate().map(|(index, path)| (path, answered.contains_key(&index)));
    results.record(&Vec::from_iter(outcomes), |(id, address)| {
        peers.contains_key(id) && config.addresses.contains_key(address)
    });
}
