//! Builds this director's view of a client's connections: its sessions, its recent choices and drops, its next hops,
//! and its decision about a new connection.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use holdfast_admin::{
    DirectorView, ExplainedConnection, ExplainedFlow, Prediction, RecentDrop, SynDefence,
    ViewedHop, ViewedSession,
};
use holdfast_director::core::{DropReason, Forecast, Inquiry};
use holdfast_director::inspect::{Dropped, Opened};
use holdfast_director::tables::{ForwardingTables, Route};
use holdfast_node_os::clock::{mono_ms, mono_ns};
use holdfast_schema::cluster::{BackendId, ClusterState};
use holdfast_schema::config::NoBackend;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord};

use super::Inspector;
use super::{NOT_FORWARDING, backend_name, director_name};
use crate::forward::Forwarder;

/// The maximum number of sessions, and of recent choices, in a view.
pub const MAX_CONNECTIONS: usize = 10;

/// The maximum number of eligible backends whose next hops a view has, apart from the backends that it names.
const MAX_ELIGIBLE_HOPS: usize = 20;

/// A session, whether it is replicated, and the time since this director received a packet from its client.
pub(super) type Held = (SessionRecord, bool, Option<u32>);

/// The key of the client's packets. The source port is 0 if it is unknown.
fn key_of(flow: &ExplainedFlow) -> FlowKey {
    let client = SocketAddr::new(flow.client.address, flow.client.port.unwrap_or(0));
    FlowKey::new(flow.protocol, client, flow.vip)
}

pub(super) fn includes(flow: &ExplainedFlow, key: &FlowKey) -> bool {
    key.protocol == flow.protocol
        && key.destination() == flow.vip
        && flow.client.matches(key.source())
}

/// The inquiry about a flow, or `None` if no listener serves the flow.
pub(super) fn inquiry<'t>(
    forwarder: &'t Forwarder,
    tables: &'t ForwardingTables,
    flow: &ExplainedFlow,
) -> Option<Inquiry<'t>> {
    let key = key_of(flow);
    let listener = tables.listener(&key.dst, key.dst_port, key.protocol)?;
    Some(Inquiry { tables, sessions: forwarder.sessions(), listener, key, now_ns: mono_ns() })
}

/// Builds the view. This function scans the session table.
pub(super) fn of(inspector: &Inspector, flow: &ExplainedFlow) -> Result<DirectorView, String> {
    let (forwarder, cluster) =
        inspector.forwarder.get().zip(inspector.node.cluster()).ok_or(NOT_FORWARDING)?;
    let (tables, client) = (forwarder.tables(), key_of(flow).src);
    let inquiry = inquiry(forwarder, &tables, flow);
    let forecast = inquiry.as_ref().map(Inquiry::forecast);
    let (held, omitted_sessions) = newest_sessions(forwarder, flow);
    // A recorded session is listed only after its end. A request may still await its reply.
    let recorded = forwarder.journals().flat_map(|journal| journal.opened(client));
    let mut opened = Vec::from_iter(recorded.map(|opened| (opened, true)));
    opened.extend(inquiry.iter().flat_map(Inquiry::requests));
    opened.retain(|(opened, _)| includes(flow, &opened.key));
    opened.sort_by_key(|(opened, _)| Reverse((opened.time_ns, opened.choice.retried)));
    opened.truncate(MAX_CONNECTIONS);

    let mut backends: BTreeSet<BackendId> =
        held.iter().map(|(record, ..)| record.backend).collect();
    backends.extend(opened.iter().map(|(opened, _)| opened.backend));
    if let Some(Forecast::Backend { backend, .. }) = forecast {
        backends.insert(backend);
    }
    let schedule = inquiry.as_ref().and_then(|inquiry| inquiry.listener.schedule());
    let eligible = schedule.into_iter().flat_map(|schedule| schedule.eligible());
    backends.extend(eligible.take(MAX_ELIGIBLE_HOPS).map(|(id, _)| *id));
    let to_backend =
        |id| Some(hop(&tables, backend_name(&cluster, id), tables.backend(id)?.addr.to_ip()));
    let to_client = hop(&tables, "client".to_owned(), flow.client.address);

    let listener = inquiry.as_ref().map(|inquiry| inquiry.listener);
    let syns = listener.and_then(|listener| super::syns::status(forwarder, listener));
    let has_cookies = syns.as_ref().is_some_and(|syns| syns.defence == SynDefence::Cookies);
    let rejects = |reason| match reason {
        DropReason::ClientDenied | DropReason::BadSource => false,
        _ if has_cookies => true,
        DropReason::NoBackend => {
            listener.is_some_and(|l| l.options.no_backend == NoBackend::Reject)
        }
        _ => false,
    };
    let unserved = if tables.is_vip(&flow.vip.ip().into()) {
        DropReason::NoListener
    } else {
        DropReason::NotOurs
    };
    let session = |held: &Held| ViewedSession {
        fast_lane: forwarder.sessions().flow_entries().exist_for(&held.0.key),
        unprotected: forwarder.sessions().inspection().has_uncommitted_session(&held.0.key),
        ..viewed_session(&cluster, held)
    };
    let connection = |(opened, has_ended): &(Opened, bool)| ExplainedConnection {
        client: opened.key.source(),
        backend: backend_name(&cluster, opened.backend),
        state: if *has_ended { "ended" } else { "half-open" }.to_owned(),
        age_ms: age_ms(opened.time_ns),
        opened_by: inspector.node.spec.id.clone(),
        choice: Some(opened.choice),
        syn_cookie: false,
    };
    Ok(DirectorView {
        name: inspector.node.spec.id.clone(),
        revision: Some(tables.revision),
        prediction: Some(prediction(
            &cluster,
            forecast.unwrap_or(Forecast::Refused(unserved)),
            rejects,
        )),
        sessions: held.iter().map(session).collect(),
        omitted_sessions,
        opened: opened.iter().map(connection).collect(),
        next_hops: [to_client]
            .into_iter()
            .chain(backends.into_iter().filter_map(to_backend))
            .collect(),
        drops: drops(forwarder.journals().flat_map(|journal| journal.dropped(client)), flow),
        denied_packets: listener.and_then(|l| forwarder.denied_packets().ok()?.get(&l.id).copied()),
        syns,
    })
}

fn age_ms(time_ns: u64) -> u64 {
    mono_ns().saturating_sub(time_ns) / 1_000_000
}

/// Returns the newest sessions, and the number of the others.
fn newest_sessions(forwarder: &Forwarder, flow: &ExplainedFlow) -> (Vec<Held>, usize) {
    let (mut newest, mut all) = (Vec::<Held>::new(), 0);
    forwarder.sessions().inspection().for_each_seen(mono_ms(), |record, replicated, seen_ms| {
        if includes(flow, &record.key) {
            all += 1;
            let place =
                newest.partition_point(|(other, ..)| other.created_age_ms <= record.created_age_ms);
            newest.insert(place, (record.clone(), replicated, seen_ms));
            newest.truncate(MAX_CONNECTIONS);
        }
    });
    let omitted = all - newest.len();
    (newest, omitted)
}

pub(super) fn viewed_session(
    cluster: &ClusterState,
    (record, replicated, seen_ms): &Held,
) -> ViewedSession {
    ViewedSession {
        client: record.key.source(),
        backend: backend_name(cluster, record.backend),
        local: (record.mode == ForwardingMode::FullNat).then(|| record.reply.destination()),
        state: record.flags.state_name().to_owned(),
        opened_by: director_name(cluster, record.incarnation.creator),
        age_ms: record.created_age_ms,
        client_seen_ms: *seen_ms,
        replicated: *replicated,
        unprotected: false,
        fast_lane: false,
        syn_cookie: record.flags.has(SessionFlags::SYN_COOKIE),
    }
}

fn prediction(
    cluster: &ClusterState,
    forecast: Forecast,
    rejects: impl Fn(DropReason) -> bool,
) -> Prediction {
    match forecast {
        Forecast::Backend { backend, choice, certain } => {
            Prediction::Backend { backend: backend_name(cluster, backend), choice, certain }
        }
        Forecast::NeedsPort => Prediction::NeedsPort,
        Forecast::Refused(reason) => Prediction::Refused {
            reason: reason.label().to_owned(),
            description: reason.help().to_owned(),
            rejected: rejects(reason),
        },
    }
}

fn hop(tables: &ForwardingTables, to: String, address: IpAddr) -> ViewedHop {
    let route = tables.routes().route_to(&address.into());
    let kind = match route {
        Route::Unusable => "no route",
        Route::Kernel(_) => "this machine's kernel",
        Route::Gateway(_) => "gateway",
        Route::Neighbour(_) => "neighbour",
        Route::Cached(_) => "unconfirmed neighbour",
        Route::OnLink(_) => "unresolved neighbour",
    };
    let macs = route.hops().iter().map(|hop| hop.dst_mac.map(|b| format!("{b:02x}")).join(":"));
    let mut macs = Vec::from_iter(macs);
    macs.dedup();
    let mac = (!macs.is_empty()).then(|| macs.join(" or "));
    ViewedHop { to, address, route: kind.to_owned(), mac, mtu: route.hop().map(|hop| hop.mtu) }
}

/// Sums the workers' drops by reason, newest first. Drops are recorded by address, so the client's port is ignored.
fn drops(recorded: impl Iterator<Item = Dropped>, flow: &ExplainedFlow) -> Vec<RecentDrop> {
    let concerns = |Dropped { key, .. }: &Dropped| {
        (key.protocol, key.dst.to_ip()) == (flow.protocol, flow.vip.ip())
            && [0, flow.vip.port()].contains(&key.dst_port)
    };
    let mut recorded: Vec<Dropped> = recorded.filter(concerns).collect();
    recorded.sort_by_key(|dropped| Reverse(dropped.time_ns));
    let mut sums: Vec<RecentDrop> = Vec::new();
    for Dropped { key, reason, from_backend, packets, time_ns } in recorded {
        match sums
            .iter_mut()
            .find(|sum| sum.reason == reason.label() && sum.from_backend == from_backend)
        {
            Some(sum) => sum.packets = sum.packets.saturating_add(packets),
            None => sums.push(RecentDrop {
                reason: reason.label().to_owned(),
                description: reason.help().to_owned(),
                client_port: key.src_port,
                from_backend,
                packets,
                age_ms: age_ms(time_ns),
            }),
        }
    }
    sums
}
