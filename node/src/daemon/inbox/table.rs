//! Lists every message and request between daemons by its JSON name, with its handler.

use std::sync::Arc;

use anyhow::Error;
use futures_util::future::BoxFuture;
use holdfast_node_api::admin::{directors, machines, peers, status};
use holdfast_node_api::events::failovers;
use holdfast_node_api::features::Api;
use holdfast_node_backends::discovery::{self, Discovery};
use holdfast_node_backends::health::reach;
use holdfast_node_cluster::{recovery, summary, take_over};
use holdfast_node_http::site_certificates::keys;
use holdfast_node_routing::outages::watch as outages;
use holdfast_node_traffic::load::Load;
use holdfast_node_traffic::syn_cookies::LedgerRequest;
use holdfast_node_traffic::{inspect, json};
use holdfast_schema::cluster::DirectorId;
use serde_json::from_slice;

use self::Responder::{Async, Blocking, Immediate};
use super::wire::{Answer, Table, encode};

/// The features that receive messages and requests.
pub struct Receivers {
    pub api: Api,
    pub load: Arc<Load>,
    pub discovery: Arc<Discovery>,
}

type Receive = fn(&Receivers, DirectorId, Vec<u8>) -> serde_json::Result<()>;

/// How a request is answered.
#[derive(Clone, Copy)]
pub enum Responder {
    /// On the network task, because the answer takes less time than starting a thread. A packet may be waiting for it.
    Immediate(fn(&Receivers, DirectorId, &[u8]) -> Answer),
    /// On a thread that may block, for example to scan the session table.
    Blocking(fn(&Receivers, &[u8]) -> Answer),
    /// After waiting for the store.
    Async(for<'a> fn(&'a Receivers, &'a [u8]) -> BoxFuture<'a, Answer>),
}

/// The broadcasts, which get no response.
pub const MESSAGES: &Table<Receive> = &[
    (&["load", "share"], |to, from, bytes| {
        json::parse_load(&bytes).map(|message| to.load.receive(&to.api.node, from, message))
    }),
    (&["bindings"], |to, from, bytes| {
        json::parse_bindings(&bytes).map(|message| to.api.persistence.receive(from, message))
    }),
    (&["health-report", "health-version"], |to, from, bytes| to.api.health.receive(from, bytes)),
    (&["summary"], receive_summary),
    (&["outages"], |to, from, bytes| {
        from_slice(&bytes).map(|outages::Message::Outages(report)| to.api.outages.put(from, report))
    }),
];

/// The requests. The most frequent come first.
pub const REQUESTS: &Table<Responder> = &[
    (&["claim-cookies", "withdraw-cookie"], Immediate(cookie_claims)),
    (&["claim"], Immediate(|to, _, request| persistence(to, request))),
    (&["active-backends"], Immediate(leases)),
    (&["check-reply"], Immediate(check_reply)),
    (&["check-datagram"], Immediate(check_datagram)),
    (&["standing"], Async(|to, request| Box::pin(standing(to, request)))),
    (&["archive"], Async(|to, request| Box::pin(archive(to, request)))),
    (&["sessions", "count", "live"], Blocking(sessions)),
    (&["bindings", "clear-bindings"], Blocking(persistence)),
    (&["cookie-ledger"], Blocking(cookie_ledger)),
    (&["inspect"], Blocking(inspection)),
    (&["idle-backends"], Blocking(idle_backends)),
    (&["storage-keys", "store-storage-key"], Blocking(storage_keys)),
    (&["status", "traffic", "machine", "drain", "events"], Blocking(admin)),
    (&["record-event", "count-held"], Blocking(events)),
];

fn receive_summary(to: &Receivers, from: DirectorId, bytes: Vec<u8>) -> serde_json::Result<()> {
    let (api, summary::Message::Summary(summary)) = (&to.api, from_slice(&bytes)?);
    api.node.store.report_connected(from, summary.incarnation, &summary.connected);
    summary.cookie_clock.inspect(|clock| api.syn_cookies.observe(*clock));
    if api.node.summaries.put(from, summary) {
        api.node.notify();
    }
    Ok(())
}

fn cookie_claims(to: &Receivers, from: DirectorId, request: &[u8]) -> Answer {
    Ok(json::encode_votes(&to.api.syn_cookies.arbitrate(from, &json::parse_claims(request)?))?)
}

fn persistence(to: &Receivers, request: &[u8]) -> Answer {
    Ok(json::encode_persistence(&to.api.persistence.respond(json::parse_persistence(request)?))?)
}

fn leases(to: &Receivers, from: DirectorId, request: &[u8]) -> Answer {
    encode(to.api.single_active.respond(from, from_slice(request)?))
}

fn check_reply(to: &Receivers, _: DirectorId, request: &[u8]) -> Answer {
    let reach::Request::CheckReply(isn) = from_slice(request)?;
    encode(to.api.forwarder.get().and_then(|f| f.sessions().reach().was_accepted(isn)))
}

fn check_datagram(to: &Receivers, _: DirectorId, request: &[u8]) -> Answer {
    let request: reach::from_lip::Request = from_slice(request)?;
    encode(to.api.forwarder.get().and_then(|forwarder| request.take_reply(forwarder)))
}

async fn standing(to: &Receivers, request: &[u8]) -> Answer {
    encode(recovery::respond(&to.api.node.store, from_slice(request)?).await.map_err(Error::msg)?)
}

async fn archive(to: &Receivers, request: &[u8]) -> Answer {
    take_over::respond(&to.api.node, from_slice(request)?).await.map_err(Error::msg)?;
    encode(())
}

fn sessions(to: &Receivers, request: &[u8]) -> Answer {
    encode(to.api.sessions.respond(from_slice(request)?))
}

fn cookie_ledger(to: &Receivers, request: &[u8]) -> Answer {
    let LedgerRequest::CookieLedger = from_slice(request)?;
    Ok(json::encode_ledger(&to.api.syn_cookies.copy_ledger())?)
}

fn inspection(to: &Receivers, request: &[u8]) -> Answer {
    let inspect::Request::Inspect(request) = from_slice(request)?;
    encode(inspect::respond(&to.api.inspector, request).map_err(Error::msg)?)
}

fn idle_backends(to: &Receivers, request: &[u8]) -> Answer {
    encode(discovery::sessions::respond(&to.discovery, from_slice(request)?))
}

fn storage_keys(to: &Receivers, request: &[u8]) -> Answer {
    encode(keys::respond(&to.api.node, from_slice(request)?).map_err(Error::msg)?)
}

fn events(to: &Receivers, request: &[u8]) -> Answer {
    encode(failovers::respond(&to.api, from_slice(request)?))
}

fn admin(Receivers { api, .. }: &Receivers, request: &[u8]) -> Answer {
    encode(match from_slice(request)? {
        peers::Request::Status => peers::Response::Status(status::build_status(api).into()),
        peers::Request::Traffic => peers::Response::Traffic(directors::own_traffic(api).into()),
        peers::Request::Machine => peers::Response::Machine(machines::describe(&api.node)),
        peers::Request::Drain => peers::Response::Drain(api.announcer.drain_status()),
        peers::Request::Events(limit) => peers::Response::Events(api.events.newest(limit)),
    })
}
