//! Passes the messages and requests of other directors to the features that define them.

#[cfg(test)]
mod releases;
mod table;
pub(super) mod wire;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use futures_util::future::BoxFuture;
use holdfast_node_traffic::json;
use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::PeerCalls;
use parking_lot::Mutex;

pub(super) use self::table::Receivers;
use self::table::{MESSAGES, REQUESTS, Responder};

/// Receives messages and requests from other directors.
#[derive(Default)]
pub(super) struct Inbox {
    /// Filled later, because the features need the store, and the store cannot be opened without an inbox.
    pub receivers: OnceLock<Arc<Receivers>>,
    /// The senders and names of malformed messages. Each pair is logged once, because messages are repeated.
    malformed: Mutex<BTreeSet<(DirectorId, &'static str)>>,
}

impl PeerCalls for Inbox {
    fn call(&self, from: DirectorId, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let receivers = self.receivers.get().cloned();
        Box::pin(async move { wire::response(answer(receivers, from, request).await) })
    }

    /// Answers claims of SYN cookies at once, without waiting for a busy runtime. A quick answer matters: if the
    /// claiming director crashes, it loses the connections whose claims are unanswered.
    fn try_call(&self, from: DirectorId, request: &[u8]) -> Option<Vec<u8>> {
        let (to, claims) = (self.receivers.get()?, json::parse_claims(request).ok()?);
        json::encode_votes(&to.api.syn_cookies.try_arbitrate(from, &claims)?).ok()
    }

    fn message(&self, from: DirectorId, bytes: Vec<u8>) {
        let Some(to) = self.receivers.get() else { return };
        let Some((name, receive)) = wire::find(MESSAGES, &bytes) else {
            // The message probably comes from a newer software release.
            tracing::debug!(%from, name = wire::name(&bytes), "ignoring an unknown peer message");
            return;
        };
        if let Err(error) = receive(to, from, bytes)
            && self.malformed.lock().insert((from, name))
        {
            tracing::warn!(%from, name, %error, "cannot parse a peer message");
        }
    }
}

async fn answer(to: Option<Arc<Receivers>>, from: DirectorId, request: Vec<u8>) -> wire::Answer {
    let to = to.context("this director is still starting")?;
    let (name, responder) = wire::find(REQUESTS, &request).context("the request is unknown")?;
    let answer = match responder {
        Responder::Immediate(respond) => respond(&to, from, &request),
        Responder::Async(respond) => respond(&to, &request).await,
        Responder::Blocking(respond) => {
            tokio::task::spawn_blocking(move || respond(&to, &request)).await?
        }
    };
    answer.map_err(|error| {
        if error.is::<serde_json::Error>() {
            error.context(format!("cannot parse the request `{name}`"))
        } else {
            error
        }
    })
}
