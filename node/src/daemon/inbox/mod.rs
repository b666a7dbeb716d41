//! Passes the messages and requests of other directors to the features that define them. The JSON names of the
//! features' messages differ, so at most one feature's type can parse a message.

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use holdfast_node_api::admin::{directors, machines, peers, status};
use holdfast_node_api::features::Api;
use holdfast_node_backends::discovery::{self, Discovery};
use holdfast_node_backends::health::reach;
use holdfast_node_cluster::node::Failure;
use holdfast_node_cluster::{recovery, summary, take_over};
use holdfast_node_http::site_certificates::keys;
use holdfast_node_routing::outages::watch as outages;
use holdfast_node_traffic::inspect;
use holdfast_node_traffic::load::Load;
use holdfast_node_traffic::persistence::messages as persistence;
use holdfast_node_traffic::syn_cookies::LedgerRequest;
use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::PeerCalls;
use serde::Serialize;
use serde_json::from_slice;

/// The features that receive messages and requests.
pub(super) struct Receivers {
    pub api: Api,
    pub load: Arc<Load>,
    pub discovery: Arc<Discovery>,
}

/// Receives messages and requests from other directors. It is created empty and filled later, because the features need
/// the store, and the store cannot be opened without an inbox.
#[derive(Default)]
pub(super) struct Inbox(pub OnceLock<Arc<Receivers>>);

impl PeerCalls for Inbox {
    fn call(&self, from: DirectorId, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let receivers = self.0.get().cloned();
        Box::pin(async move {
            let response = async {
                let to = receivers.ok_or("this director is still starting")?;
                // A packet waits for the answer to a claim, which takes less time than starting a blocking task.
                if let Ok(claim) = from_slice(&request) {
                    return encode(to.api.syn_cookies.respond(&claim));
                }
                if let Ok(claims) = from_slice(&request) {
                    return encode(to.api.syn_cookies.arbitrate(from, &claims));
                }
                if let Ok(claim @ persistence::Request::Claim(_)) = from_slice(&request) {
                    return encode(to.api.persistence.respond(claim));
                }
                if let Ok(request) = from_slice(&request) {
                    return encode(recovery::respond(&to.api.node.store, request).await?);
                }
                if let Ok(request) = from_slice(&request) {
                    return take_over::respond(&to.api.node, request).await.and_then(encode);
                }
                if let Ok(request) = from_slice(&request) {
                    return encode(to.api.single_active.respond(from, request));
                }
                if let Ok(reach::Request::CheckReply(isn)) = from_slice(&request) {
                    return encode(
                        to.api.forwarder.get().and_then(|f| f.sessions().reach().was_accepted(isn)),
                    );
                }
                // Scanning the session table takes milliseconds, so it must not run on a network task.
                let task = tokio::task::spawn_blocking(move || to.respond(&request));
                task.await.map_err(|error| error.to_string())?
            };
            response.await.or_else(|cause| encode(Failure::Error(cause))).unwrap_or_default()
        })
    }

    /// Answers claims of SYN cookies at once, without waiting for a busy runtime. A quick answer matters: if the
    /// claiming director crashes, it loses the connections whose claims are unanswered.
    fn try_call(&self, from: DirectorId, request: &[u8]) -> Option<Vec<u8>> {
        encode(self.0.get()?.api.syn_cookies.try_arbitrate(from, &from_slice(request).ok()?)?).ok()
    }

    fn message(&self, from: DirectorId, bytes: Vec<u8>) {
        let Some(Receivers { api, load, .. }) = self.0.get().map(Arc::as_ref) else { return };
        if api.health.receive_repeat(from, &bytes) {
            return;
        }
        if let Ok(message) = from_slice(&bytes) {
            load.receive(&api.node, from, message);
        } else if let Ok(message) = from_slice(&bytes) {
            api.persistence.receive(from, message);
        } else if let Ok(summary::Message::Summary(summary)) = from_slice(&bytes) {
            api.node.store.report_connected(from, summary.incarnation, &summary.connected);
            summary.cookie_clock.inspect(|clock| api.syn_cookies.observe(*clock));
            if api.node.summaries.put(from, summary) {
                api.node.notify();
            }
        } else if let Ok(outages::Message::Outages(report)) = from_slice(&bytes) {
            api.outages.put(from, report);
        } else if let Ok(message) = from_slice(&bytes) {
            api.health.receive(from, bytes, message);
        } else {
            // The message probably comes from a newer software release, so it is ignored.
            tracing::debug!(%from, "cannot parse a peer message");
        }
    }
}

impl Receivers {
    /// Answers a request. This function blocks.
    fn respond(&self, request: &[u8]) -> Result<Vec<u8>, String> {
        let api = &self.api;
        if let Ok(request) = from_slice(request) {
            return encode(api.sessions.respond(request));
        }
        if let Ok(request) = from_slice(request) {
            return encode(api.persistence.respond(request));
        }
        if let Ok(LedgerRequest::CookieLedger) = from_slice(request) {
            return encode(api.syn_cookies.copy_ledger());
        }
        if let Ok(inspect::Request::Inspect(request)) = from_slice(request) {
            return encode(inspect::respond(&api.inspector, request)?);
        }
        if let Ok(request) = from_slice(request) {
            return encode(discovery::sessions::respond(&self.discovery, request));
        }
        if let Ok(request) = from_slice(request) {
            return encode(keys::respond(&api.node, request)?);
        }
        encode(match from_slice(request).map_err(|_| "cannot parse the request")? {
            peers::Request::Status => peers::Response::Status(status::build_status(api).into()),
            peers::Request::Traffic => peers::Response::Traffic(directors::own_traffic(api).into()),
            peers::Request::Machine => peers::Response::Machine(machines::describe(&api.node)),
            peers::Request::Drain => peers::Response::Drain(api.announcer.drain_status()),
            peers::Request::Events(limit) => peers::Response::Events(api.events.newest(limit)),
        })
    }
}

pub(super) fn encode(response: impl Serialize) -> Result<Vec<u8>, String> {
    serde_json::to_vec(&response).map_err(|error| error.to_string())
}

#[cfg(test)]
mod releases;
