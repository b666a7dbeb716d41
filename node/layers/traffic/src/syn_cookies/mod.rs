//! Supplies the forwarder with SYN cookie keys, updates the flood defences, and votes on claims. A director *claims* a
//! cookie before using it, so that the cookie opens only one session in the cluster.

pub mod claims;
pub mod ledger;
pub mod rotation;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use claims::{CookieClaim, Vote};
use futures_util::future::BoxFuture;
use holdfast_director::core::tuning::CLAIM_NS;
use holdfast_director::tables::ForwardingTables;
use holdfast_node_cluster::summary::CookieClock;
use holdfast_node_cluster::{Call, Node};
use holdfast_node_os::clock::{TICK, mono_ms, unix_ms, until_next_tick};
use holdfast_schema::cluster::DirectorId;
use holdfast_state_store::PeerStatus;
use ledger::{Ledger, LedgerCopy};
use parking_lot::Mutex;
use rotation::{OwnKeys, Rotation};
use serde::{Deserialize, Serialize};

use super::forward::ForwarderCell;

/// The requests to an *arbiter*, a director that votes on claims of SYN cookies.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BatchRequest {
    /// Records the claims in the receiver's ledger. The response has one vote for each claim, in the same order.
    ClaimCookies(Vec<CookieClaim>),
    /// Removes the claim with this ID and fingerprint.
    WithdrawCookie(u64, u64),
}

impl BatchRequest {
    fn apply(&self, from: DirectorId, ledger: &mut Ledger) -> Vec<Vote> {
        match self {
            BatchRequest::ClaimCookies(claims) => {
                let vote =
                    |&(id, cookie, purpose)| ledger.claim(cookie, (from, id), purpose, mono_ms());
                claims.iter().map(vote).collect()
            }
            BatchRequest::WithdrawCookie(id, cookie) => {
                ledger.withdraw(*cookie, (from, *id));
                Vec::new()
            }
        }
    }
}

impl Call for BatchRequest {
    type Response = Vec<Vote>;
}

/// A request that a director sends while its ledger of claimed SYN cookies may be missing entries.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LedgerRequest {
    /// Requests a copy of the receiver's ledger.
    CookieLedger,
}

impl Call for LedgerRequest {
    type Response = LedgerCopy;
}

/// This director's state of SYN cookies.
pub struct SynCookies {
    node: Arc<Node>,
    rotation: Mutex<Rotation>,
    ledger: Mutex<Ledger>,
    lacks_arbiters: AtomicBool,
}

impl SynCookies {
    /// Creates the state of a starting director.
    pub fn new(node: Arc<Node>) -> SynCookies {
        let rotation = Mutex::new(Rotation::new(unix_ms(), mono_ms()));
        let ledger = Mutex::new(Ledger::new(mono_ms(), node.store.incarnation()));
        SynCookies { node, rotation, ledger, lacks_arbiters: false.into() }
    }

    /// Returns the key rotation clock, which this director broadcasts in its summary.
    pub fn clock(&self) -> CookieClock {
        self.rotation.lock().clock(mono_ms())
    }

    /// Adopts another director's key rotation clock if it has run longer than the local clock.
    pub fn observe(&self, clock: CookieClock) {
        self.rotation.lock().observe(clock, mono_ms());
    }

    /// Updates the forwarder every second, and when a flood begins. The forwarder must have started.
    pub async fn run(self: Arc<Self>, forwarder: ForwarderCell) {
        let (node, Some(forwarder)) = (&self.node, forwarder.get()) else { return };
        let (mut changes, notified) = (node.changes(), Arc::downgrade(node));
        forwarder
            .sessions()
            .hooks
            .flood
            .set(move || _ = notified.upgrade().inspect(|n| n.notify()));
        let secret = || Some(node.store.authority().ok()?.key_pem().into_bytes());
        let mut own_keys = OwnKeys::default();
        loop {
            let keys = self.rotation.lock().keys(mono_ms(), secret);
            if let Some(keys) = keys
                && let Some(me) = node.me()
            {
                let (ring, lacks_arbiters) =
                    (&forwarder.sessions().cookie_keys, self.observe_peers(&node.store.peers()));
                ring.set(&keys);
                own_keys.review(
                    (mono_ms(), lacks_arbiters),
                    (me, node.store.incarnation()),
                    secret,
                    ring,
                );
            }
            forwarder.review_floods(mono_ms());
            self.review_defences(&forwarder.tables());
            changes.wait(Some(until_next_tick(TICK))).await;
        }
    }

    /// Whether this director's ledger holds every unexpired claim on which the director may have voted.
    pub fn has_all_claims(&self) -> bool {
        !self.ledger.lock().lacks_claims()
    }

    /// Frees expired claims, and copies the other directors' ledgers while this director's ledger is incomplete.
    pub fn maintain_ledger(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (node, mut changes) = (&self.node, self.node.changes());
            loop {
                let had_all_claims = self.has_all_claims();
                let source = node.cluster().zip(node.me()).and_then(|(cluster, me)| {
                    let (mut ledger, mut rotation) = (self.ledger.lock(), self.rotation.lock());
                    ledger.review(mono_ms(), (&cluster, me), &mut rotation, |id| {
                        node.summaries.get(id)
                    })
                });
                if self.has_all_claims() != had_all_claims {
                    node.notify();
                }
                let deadline = Duration::from_nanos(CLAIM_NS);
                if let Some(source) = source
                    && let Ok(copy) =
                        node.request(source, &LedgerRequest::CookieLedger, deadline).await
                    && self.ledger.lock().merge(mono_ms(), source, copy)
                {
                    continue;
                }
                changes.wait(Some(until_next_tick(TICK))).await;
            }
        })
    }

    /// Copies the ledger for another director. This can take milliseconds.
    pub fn copy_ledger(&self) -> LedgerCopy {
        self.ledger.lock().copy(mono_ms())
    }

    /// Collects the listeners that other directors are defending against a flood, and passes them to `tables`.
    fn review_defences(&self, tables: &ForwardingTables) {
        let (node, now_ms) = (&self.node, mono_ms());
        let summaries = node.live_others().into_iter().filter_map(|id| node.summaries.get(id));
        let elsewhere: BTreeSet<_> =
            summaries.flat_map(|s| s.defending_listeners.clone()).collect();
        // Read the state of the Raft groups only during a flood, because it is not needed otherwise.
        let is_needed = !elsewhere.is_empty()
            || tables.listeners().iter().any(|l| l.expects_hashed_handshakes(now_ms));
        let is_current = is_needed
            && node.store.caught_up().is_ok()
            && node.store.groups().iter().all(|group| group.leader.is_some());
        tables.review_defences(now_ms, &elsewhere, is_current);
    }

    /// Votes on a director's claims, or removes a withdrawn claim.
    pub fn arbitrate(&self, from: DirectorId, request: &BatchRequest) -> Vec<Vote> {
        request.apply(from, &mut self.ledger.lock())
    }

    /// Like [`Self::arbitrate`], but returns `None` instead of blocking.
    pub fn try_arbitrate(&self, from: DirectorId, request: &BatchRequest) -> Option<Vec<Vote>> {
        let BatchRequest::ClaimCookies(claims) = request else { return None };
        let mut ledger = self.ledger.try_lock()?;
        ledger.has_room(claims.len()).then(|| request.apply(from, &mut ledger))
    }

    /// Sends a request to an arbiter, which may be this director.
    pub async fn request(&self, at: DirectorId, request: BatchRequest) -> Option<Vec<Vote>> {
        let (node, deadline) = (&self.node, Duration::from_nanos(CLAIM_NS));
        if Some(at) == node.me() {
            return Some(self.arbitrate(at, &request));
        }
        node.request(at, &request, deadline).await.ok()
    }

    /// Returns whether too few directors may be available to vote on this director's claims. A change in the result
    /// triggers an immediate update of the cookie keys.
    pub fn observe_peers(&self, peers: &[PeerStatus]) -> bool {
        let member = self.node.cluster().zip(self.node.me());
        let lacks_arbiters = member.is_none_or(|(cluster, me)| {
            claims::lacks_arbiters(&cluster, (me, peers), |id| {
                if id == me {
                    self.has_all_claims()
                } else {
                    self.node.summaries.get(id).is_some_and(|summary| !summary.lacks_claims)
                }
            })
        });
        if self.lacks_arbiters.swap(lacks_arbiters, Ordering::Relaxed) != lacks_arbiters {
            self.node.notify();
        }
        lacks_arbiters
    }
}
