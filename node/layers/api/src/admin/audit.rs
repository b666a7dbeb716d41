//! Logs every change and every refusal of the admin API, with the client's token and address. Changes of the
//! membership also become events.
//!
//! The line of a dry run has the field `dry_run`, and `ignored_fields` is the number of a request's unknown fields. An
//! event's author is the token, or the user of the admin socket, which is `root` under `sudo`.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use axum::extract::Request;
use axum::response::Response;
use holdfast_admin::{DryRun, ErrorBody, ErrorCode, Event, Route};
use holdfast_common::text::abridged;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::access_token::CLIENT_ADDRESS_HEADER;
use holdfast_schema::cluster::MAX_MESSAGE_CHARS;

use super::caller::{Caller, Origin};
use super::peers;
use crate::features::Api;

/// The longest path that is logged.
const MAX_PATH_CHARS: usize = 200;

/// Records the effect of a command as an event, with its author. `force` is the reason that was given with `--force`.
pub async fn publish(api: &Api, caller: &Caller, text: String, force: Option<&str>) {
    let time_s = api.events.now_s();
    let author = caller.author(&api.node, None).await.ok().map(|author| author.user);
    let reason = force.map(|reason| format!("--force: {}", abridged(reason, MAX_MESSAGE_CHARS)));
    peers::publish(api, Event { time_s, text, reason, author, ..Event::default() }).await;
}

/// The record of one request. Dropping the record logs it, so a client cannot escape the audit log by disconnecting.
pub struct Record {
    api: Api,
    origin: Origin,
    /// The address that a relay has reported for its own client.
    relayed_for: Option<IpAddr>,
    request: String,
    is_change: bool,
    /// The name of the token that the client presented, even if it is not valid.
    pub token: Option<String>,
    /// The revision that the request has created. The handler sets it through its `Caller`.
    pub revision: Arc<OnceLock<u64>>,
    /// The route's treatment of `dry_run`, if the client has requested a dry run.
    pub dry_run: Option<DryRun>,
    /// The number of unknown fields that were ignored.
    pub ignored_fields: usize,
    outcome: Option<(u16, Option<ErrorBody>)>,
}

impl Record {
    /// Begins the record of a request.
    pub fn new(api: &Api, route: Option<Route>, origin: &Origin, request: &Request) -> Record {
        let reported = request.headers().get(CLIENT_ADDRESS_HEADER);
        let path: String = request.uri().path().chars().take(MAX_PATH_CHARS).collect();
        // `ReadCapture` does not count as a change, so that a capture is logged only when it starts, and not with each
        // batch of packets.
        let is_change = |r: Route| r.dry_run() != DryRun::ReadOnly && r != Route::ReadCapture;
        Record {
            api: api.clone(),
            origin: origin.clone(),
            relayed_for: reported.and_then(|value| value.to_str().ok()?.parse().ok()),
            request: format!("{:.16} {path}", request.method().as_str()),
            is_change: route.is_some_and(is_change),
            token: None,
            revision: Arc::default(),
            dry_run: None,
            ignored_fields: 0,
            outcome: None,
        }
    }

    /// Ends the record.
    pub fn finish(mut self, response: &Response) {
        self.outcome = Some((response.status().as_u16(), response.extensions().get().cloned()));
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        macro_rules! log {
            ($level:ident, $event:literal $($rest:tt)*) => {
                tracing::$level!(
                    target: "audit",
                    token = self.token.as_deref(),
                    from = %self.origin,
                    relayed_for = self.relayed_for.map(tracing::field::display),
                    request = self.request.as_str(),
                    revision = self.revision.get().copied()
                    $($rest)*,
                    dry_run = self.dry_run.map(DryRun::name),
                    ignored_fields = Some(self.ignored_fields).filter(|count| *count > 0),
                    $event
                )
            };
        }
        let counters = &self.api.requests;
        match &self.outcome {
            Some((status, Some(ErrorBody { code: ErrorCode::Unauthenticated, message, .. }))) => {
                counters.unauthenticated.fetch_add(1, Ordering::Relaxed);
                if let Some(omitted) = counters.anonymous_lines.lock().admit(mono_ms()) {
                    let omitted = Some(omitted).filter(|lines| *lines > 0);
                    log!(warn, "refused", status, reason = message.as_str(), omitted);
                }
            }
            Some((status, Some(ErrorBody { code: ErrorCode::NotAllowed, message, .. }))) => {
                counters.not_allowed.fetch_add(1, Ordering::Relaxed);
                log!(warn, "refused", status, reason = message.as_str());
            }
            _ if !self.is_change => {}
            // The message is omitted, because it may quote the configuration.
            Some((status, Some(_))) => log!(info, "failed", status),
            Some((status, None)) if self.dry_run.is_some() => log!(info, "checked", status),
            None if self.dry_run.is_some() => log!(info, "the client disconnected"),
            Some((status, None)) => log!(info, "done", status),
            None => log!(info, "the client disconnected; the request may still take effect"),
        }
    }
}
