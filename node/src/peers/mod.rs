//! Defines and handles the messages that the directors' daemons exchange over the state store's connections. The
//! messages are JSON, because they are infrequent and a new field must not break a peer that runs an older release.
//!
//! A planned change is a director's join, drain or undrain. The control group is the Raft group that stores membership
//! and configuration. A health version is a numbered, cluster-wide record of which backends are healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use holdfast_director::load::LoadReport;
use holdfast_schema::admin::{DrainStatus, SessionQuery, Status, Traffic};
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId, StorageKeyId};
use holdfast_schema::format::Format;
use holdfast_schema::persistence::Binding;
use holdfast_schema::session::SessionRecord;
use holdfast_state_store::PeerCalls;
use holdfast_state_store::control::recovery::RecoveryReport;
use holdfast_state_store::keyring::StorageKey;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clock::mono_ms;
use crate::health::aggregate::{HealthReport, HealthVersion};
use crate::node::Node;
use crate::outages::report::Report;
use crate::persistence::claims::ClaimRequest;
use crate::persistence::exchange::{Page, Update};
use crate::persistence::operator::Selection;
use crate::persistence::service as persistence;
use crate::recovery;
use crate::site_certificates::keys;

/// A director's `Summary` is ignored once it is older than this many milliseconds.
pub const SUMMARY_LIFETIME_MS: u64 = 3_000;

/// Best-effort broadcast messages.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// The results of the sender's health checks.
    HealthReport(HealthReport),
    /// The health of the backends, as decided by the leader of the control group.
    HealthVersion(HealthVersion),
    /// The sender's status.
    Summary(Box<Summary>),
    /// The outages that the sender has found. Older software releases ignore this message.
    Outages(Box<Report>),
    /// The sender's counts of sessions that are not replicated yet.
    Load(LoadReport),
    /// Persistence entries that the sender has created or prolonged.
    Bindings(Update),
}

/// A director's self-reported status.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The director's incarnation, a number that increases with each start of its daemon.
    pub incarnation: u64,
    /// Whether the director is ready.
    pub ready: bool,
    /// The reasons why the director is not ready.
    #[serde(default)]
    pub not_ready: Vec<String>,
    /// The state of the director's VIPs in the routing daemon BIRD: `announced`, `worse` (lowered preference) or
    /// `withdrawn`. `None` if the state is unknown or announcements are not configured.
    pub announcement: Option<String>,
    /// Whether the director is configured to announce routes at all.
    pub announces: bool,
    /// The number of sessions that the director owns.
    pub owned: u64,
    /// The VIPs that have a healthy backend according to the director's own checks.
    #[serde(default)]
    pub healthy_vips: BTreeSet<IpAddr>,
    /// The configuration revision of the director's forwarding tables.
    pub revision: u64,
    /// The health version of the director's forwarding tables.
    pub health_version: u64,
    /// The version of the discovered backends in the director's forwarding tables.
    #[serde(default)]
    pub discovery_version: u64,
    /// The hash of the director's forwarding tables.
    pub table_hash: u64,
    /// Whether the director's Raft replicas have caught up.
    pub caught_up: bool,
    /// The newest data format that the director can read. The first software release does not send this field.
    #[serde(default)]
    pub reads: Format,
    /// The director's key level, which determines the configuration keys that it supports. Releases before level 4 do
    /// not send this field.
    #[serde(default)]
    pub key_level: Option<u16>,
    /// Whether an operator has configured this director to keep the cluster at its current data format.
    #[serde(default)]
    pub holds_format: bool,
    /// The expiry time of the director's certificate, in seconds since the Unix epoch.
    #[serde(default)]
    pub certificate_ends_s: Option<i64>,
    /// Whether the director lacks a key that encrypts secrets in the replicated state.
    #[serde(default)]
    pub lacks_storage_key: bool,
    /// Whether the director is in LAN mode.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lan: bool,
}

impl Summary {
    /// Returns the reason why this director cannot take traffic, or `None` if it is ready and BIRD announces its VIPs.
    pub fn unavailable_reason(&self) -> Option<String> {
        if !self.ready {
            return Some(format!("not ready ({})", self.not_ready.join(", ")));
        }
        match self.announcement.as_deref() {
            Some("announced") => None,
            Some(other) => Some(announcement_problem(Some(other), self.lan).to_owned()),
            None if self.announces => Some(announcement_problem(None, self.lan).to_owned()),
            None => Some("it announces nothing (no `[announce]` in its node file)".to_owned()),
        }
    }
}

/// Explains, for the operator, a value of `Summary::announcement` other than `announced`.
pub fn announcement_problem(announcement: Option<&str>, lan: bool) -> &'static str {
    match announcement {
        Some("worse") if lan => {
            "it holds VIPs only as a last resort (it is draining or has lost contact with the cluster)"
        }
        _ if lan => "it does not offer to hold VIPs",
        Some("withdrawn") => "BIRD announces none of its VIPs",
        Some(_) => {
            "BIRD does not announce all its VIPs at normal preference (a VIP was just added, or the director is \
             draining or has lost contact with the cluster)"
        }
        None => "the state of its BIRD announcements is unknown",
    }
}

/// A request to one director.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Queries whether the director has replicated all its sessions for a planned change.
    Flush {
        /// The ID of the planned change.
        planned: u64,
    },
    /// Lists the matching sessions that the director holds.
    Sessions(SessionQuery),
    /// Counts the matching sessions that the director holds.
    Count(SessionQuery),
    /// Counts the open sessions that use any of these resources.
    Live(ResourceSet),
    /// Requests a page of the director's persistence entries.
    Bindings {
        /// The position of the page, which is 0 or was given with the previous page.
        cursor: usize,
    },
    /// Asks the director to assign a backend to a client, unless the client has one.
    Claim(ClaimRequest),
    /// Removes persistence entries from the director.
    ClearBindings(Selection),
    /// Queries which of these backends have no open sessions. Only clusters with discovery sources use this request.
    IdleBackends {
        /// The discovery version in which the backends drain.
        version: u64,
        /// The backends.
        backends: BTreeSet<BackendId>,
    },
    /// Requests these storage keys. Only clusters with certificates or proxies use this request and the next one.
    StorageKeys(Vec<StorageKeyId>),
    /// Makes the director write a storage key to its disk.
    StoreStorageKey(StorageKey),
    /// Requests the director's status. This request and the next one were added in format 6.
    Status,
    /// Requests the director's traffic counters.
    Traffic,
    /// A request of `holdfast explain` or `holdfast capture`. (Since format 6.)
    Inspect(crate::inspect::Inspect),
    /// Requests a description of the director's machine. Only clusters of format 6 or later use this request.
    Machine,
    /// Queries the progress of the director's drain.
    Drain,
    /// Queries the director's state in the control group, which may have lost its majority.
    Standing {
        /// The sender's ID, if the sender intends to re-create the control group. No other director may then re-create
        /// the group for a while.
        recovers: Option<DirectorId>,
    },
}

/// A set of listeners, backends and local IPs that sessions may be using.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ResourceSet {
    /// Listeners.
    #[serde(default)]
    pub listeners: BTreeSet<ListenerId>,
    /// Backends.
    #[serde(default)]
    pub backends: BTreeSet<BackendId>,
    /// Local IPs (LIPs), the source addresses of packets to backends.
    #[serde(default)]
    pub lips: BTreeSet<IpAddr>,
}

impl ResourceSet {
    /// Whether no resource is listed.
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty() && self.backends.is_empty() && self.lips.is_empty()
    }

    /// Whether a session uses any of these resources.
    pub fn is_used_by(&self, record: &SessionRecord) -> bool {
        self.listeners.contains(&record.listener)
            || self.backends.contains(&record.backend)
            || self.lips.contains(&record.reply.dst.to_ip())
    }
}

/// The response to a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// The director's progress in replicating its sessions for a planned change.
    Flush {
        /// Whether the responding director has replicated all sessions that it had when the planned change began.
        flushed: bool,
        /// The number of sessions that are currently unreplicated.
        unreplicated: u64,
    },
    /// The sessions.
    Sessions(HeldSessions),
    /// The session counts.
    Count(HeldCount),
    /// A page of persistence entries, or `None` if the director has none yet.
    Bindings(Option<Page>),
    /// The client's persistence entry, or `None` if the director cannot assign a backend.
    Claim(Option<Binding>),
    /// The number of persistence entries that were removed.
    BindingsCleared(u64),
    /// The backends that have no open sessions.
    IdleBackends(BTreeSet<BackendId>),
    /// Those of the requested storage keys that the director has.
    StorageKeys(Vec<StorageKey>),
    /// The storage key is on the director's disk.
    StorageKeyStored,
    /// The director's status.
    Status(Box<Status>),
    /// The director's traffic counters.
    Traffic(Box<Traffic>),
    /// The director's view of a client's connections.
    View(Box<holdfast_schema::admin::DirectorView>),
    /// The capture is running.
    CaptureStarted,
    /// The next packets of a capture.
    Captured(holdfast_schema::admin::CaptureBatch),
    /// The description of the director's machine.
    Machine(holdfast_schema::admin::Machine),
    /// The progress of the drain.
    Drain(DrainStatus),
    /// The director's state in the control group.
    Standing(RecoveryReport),
    /// The request failed.
    Error(String),
}

/// The sessions one director holds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HeldSessions {
    /// The sessions, each with a flag that is true if the state store has acknowledged the session.
    pub sessions: Vec<(SessionRecord, bool)>,
    /// For each session, the number of milliseconds since this director last received a packet from the client, or
    /// `None` if it has received no such packet. The first software releases do not send this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_seen_ms: Option<Vec<Option<u32>>>,
    /// Whether the list was truncated at the limit.
    pub truncated: bool,
}

/// The number of sessions that one director holds, broken down by owner and by session state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HeldCount {
    /// Session counts by owner, then by state.
    pub by_owner: BTreeMap<DirectorId, BTreeMap<String, u64>>,
}

/// The latest summaries from the other directors.
#[derive(Default)]
pub struct Summaries {
    received: Mutex<BTreeMap<DirectorId, (Arc<Summary>, u64)>>,
}

impl Summaries {
    fn put(&self, from: DirectorId, summary: Summary) {
        self.received.lock().insert(from, (Arc::new(summary), mono_ms()));
    }

    /// A director's latest summary, unless it is stale.
    pub fn get(&self, director: DirectorId) -> Option<Arc<Summary>> {
        let received = self.received.lock();
        let (summary, at_ms) = received.get(&director)?;
        (mono_ms() < at_ms + SUMMARY_LIFETIME_MS).then(|| summary.clone())
    }

    /// Whether another director is ready, announces its routes, and has healthy backends for this VIP.
    pub fn any_serves(&self, vip: IpAddr) -> bool {
        let now_ms = mono_ms();
        let received = self.received.lock();
        let fresh = received.values().filter(|(_, at_ms)| now_ms < at_ms + SUMMARY_LIFETIME_MS);
        fresh
            .into_iter()
            .any(|(s, _)| s.unavailable_reason().is_none() && s.healthy_vips.contains(&vip))
    }
}

/// Receives messages and requests from other directors. The inbox is created before the `Node`, because the `Node`
/// needs the state store, and the store cannot be opened without an inbox.
#[derive(Default)]
pub struct Inbox {
    node: OnceLock<Arc<Node>>,
}

impl Inbox {
    /// Connects the inbox to the node that handles messages and requests from now on.
    pub fn connect(&self, node: Arc<Node>) {
        // A second call of `connect` would be a bug. In that case the inbox keeps the first node.
        let _ = self.node.set(node);
    }
}

impl PeerCalls for Inbox {
    fn call(&self, _from: DirectorId, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let node = self.node.get().cloned();
        Box::pin(async move {
            let response = match (node, serde_json::from_slice::<Request>(&request)) {
                (None, _) => Response::Error("this director is still starting".to_owned()),
                (_, Err(error)) => Response::Error(format!("cannot parse the request: {error}")),
                (Some(node), Ok(request)) => handle_request(node, request).await,
            };
            serde_json::to_vec(&response).unwrap_or_default()
        })
    }

    fn message(&self, from: DirectorId, message: Vec<u8>) {
        let Some(node) = self.node.get() else { return };
        if node.health.receive_repeat(from, &message) {
            return;
        }
        match serde_json::from_slice::<Message>(&message) {
            Ok(Message::HealthReport(report)) => node.health.receive_report(from, message, report),
            Ok(Message::HealthVersion(version)) => {
                node.health.receive_version(from, message, version)
            }
            Ok(Message::Summary(summary)) => node.summaries.put(from, *summary),
            Ok(Message::Outages(report)) => node.outages.put(from, *report),
            Ok(Message::Load(report)) => crate::load::receive(node, from, &report),
            Ok(Message::Bindings(update)) => persistence::receive(node, from, &update),
            // The message probably comes from a newer software release, so it is ignored.
            Err(error) => tracing::debug!(%from, %error, "cannot parse a peer message"),
        }
    }
}

async fn handle_request(node: Arc<Node>, request: Request) -> Response {
    // A packet waits for the answer to a claim, which takes less time than starting a blocking task.
    if let Request::Claim(claim) = &request {
        return Response::Claim(persistence::grant(&node, claim));
    }
    // Scanning the session table takes milliseconds, so it must not run on a network task.
    let task = tokio::task::spawn_blocking(move || match request {
        Request::Flush { planned } => {
            let (flushed, unreplicated) = node.flush_status(planned);
            Response::Flush { flushed, unreplicated }
        }
        Request::Sessions(query) => Response::Sessions(crate::sessions::query::list(&node, &query)),
        Request::Count(query) => Response::Count(crate::sessions::query::count(&node, &query)),
        Request::Live(uses) => Response::Count(crate::sessions::query::live(&node, &uses)),
        Request::Bindings { cursor } => Response::Bindings(persistence::page(&node, cursor)),
        Request::Claim(claim) => Response::Claim(persistence::grant(&node, &claim)),
        Request::ClearBindings(selection) => {
            Response::BindingsCleared(selection.clear_local(&node))
        }
        Request::IdleBackends { version, backends } => {
            crate::discovery::sessions::respond(&node, version, backends)
        }
        Request::StorageKeys(ids) => keys::supply(&node, &ids),
        Request::StoreStorageKey(key) => keys::accept(&node, &key),
        Request::Status => Response::Status(Box::new(crate::admin::status::build_status(&node))),
        Request::Traffic => {
            Response::Traffic(Box::new(crate::admin::directors::own_traffic(&node)))
        }
        Request::Inspect(request) => crate::inspect::respond(&node, request),
        Request::Machine => Response::Machine(crate::admin::machines::describe(&node)),
        Request::Drain => Response::Drain(node.drain_status()),
        Request::Standing { recovers } => {
            tokio::runtime::Handle::current().block_on(recovery::answer(&node, recovers))
        }
    });
    task.await.unwrap_or_else(|error| Response::Error(error.to_string()))
}

#[cfg(test)]
mod releases;

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether one director with this announcement counts as serving the VIP.
    fn serves(ready: bool, announcement: Option<&str>) -> bool {
        let vip: IpAddr = "203.0.113.10".parse().unwrap();
        let summaries = Summaries::default();
        let summary = Summary {
            ready,
            announces: true,
            announcement: announcement.map(ToOwned::to_owned),
            healthy_vips: [vip].into(),
            ..Summary::default()
        };
        summaries.put(DirectorId(2), summary);
        assert!(!summaries.any_serves("203.0.113.11".parse().unwrap()));
        summaries.any_serves(vip)
    }

    #[test]
    fn director_serves_vip_only_when_ready_and_announcing() {
        assert!(serves(true, Some("announced")));
        assert!(!serves(false, Some("announced")));
        // The three cases are a draining director, a director whose BGP sessions are down, and a director whose BIRD
        // does not respond.
        for announcement in [Some("worse"), Some("withdrawn"), None] {
            assert!(!serves(true, announcement), "{announcement:?}");
        }
    }
}
