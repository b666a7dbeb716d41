//! Stands in for the daemon's `syn_cookies` module: rotates the keys, tracks SYN floods, and votes on which director
//! may use a cookie.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_director::core::{ClaimResult, MissKind, MissQuery};
use holdfast_node_cluster::summary::{CookieClock, SUMMARY_LIFETIME_MS, Summary};
use holdfast_node_traffic::resolver::{Reply, View};
use holdfast_node_traffic::syn_cookies::claims::{CookieClaim, Vote, lacks_arbiters};
use holdfast_node_traffic::syn_cookies::ledger::{Ledger, LedgerCopy};
use holdfast_node_traffic::syn_cookies::rotation::{OwnKeys, Rotation};
use holdfast_schema::cluster::{DirectorId, ListenerId};
use holdfast_schema::flow::FlowKey;

use super::queries::At;
use super::{Effects, Process};
use crate::director::message::Message;
use crate::plan::Without;

const REVIEW_INTERVAL_MS: u64 = 1_000;

/// The progress of a director's claim of a cookie.
#[derive(Clone, Debug)]
pub enum ClaimStep {
    /// The director has sent the claim to the directors that vote on it.
    Sent,
    /// The claim was granted with the votes of these directors, which include the claiming director.
    Granted(BTreeSet<u32>),
    /// Too few directors have voted on the claim.
    Undecided,
    /// The claim was refused.
    Refused,
}

/// An event in the claim of a SYN cookie: the flow, the cookie's fingerprint, and the step reached.
pub type ClaimEvent = (FlowKey, u64, ClaimStep);

/// The SYN-cookie state of a simulated daemon.
pub(super) struct Cookies {
    rotation: Rotation,
    pub(super) ledger: Ledger,
    own_keys: OwnKeys,
    /// The claims in progress, keyed by the cookie's fingerprint. Each value holds the flow and the directors that have
    /// voted so far.
    pending: BTreeMap<u64, (FlowKey, BTreeSet<u32>)>,
    review_due_ms: u64,
    /// The listeners whose flood defence was active at the last call of `review_cookies`.
    defending: BTreeSet<ListenerId>,
}

impl Cookies {
    pub(super) fn new(unix_ms: u64, now_ms: u64, boot_count: u64) -> Cookies {
        Cookies {
            rotation: Rotation::new(unix_ms, now_ms),
            ledger: Ledger::new(now_ms, boot_count),
            pending: BTreeMap::new(),
            own_keys: OwnKeys::default(),
            review_due_ms: 0,
            defending: BTreeSet::new(),
        }
    }
}

/// The last summary of director `id`, or `None` if the summary is missing or stale.
fn recent(
    summaries: &BTreeMap<DirectorId, (u64, Arc<Summary>)>,
    id: DirectorId,
    now_ms: u64,
) -> Option<Arc<Summary>> {
    let (at_ms, summary) = summaries.get(&id)?;
    (now_ms < at_ms + SUMMARY_LIFETIME_MS).then(|| summary.clone())
}

impl Process {
    /// The cookie clock to send in this director's summary.
    pub fn cookie_clock(&self, now_ms: u64) -> CookieClock {
        self.cookies.rotation.clock(now_ms)
    }

    /// Merges the cookie clock from a peer's new summary. If the new summary differs from the stored summary,
    /// `review_cookies` becomes due at once, as in the daemon. Call this before replacing the stored summary.
    pub(super) fn observe_cookie_clock(&mut self, now_ms: u64, from: DirectorId, new: &Summary) {
        new.cookie_clock.inspect(|clock| self.cookies.rotation.observe(*clock, now_ms));
        if self.summaries.get(&from).is_none_or(|(_, old)| old.differs_from(new)) {
            self.cookies.review_due_ms = 0;
        }
    }

    /// Continues to restore this director's ledger of claimed SYN cookies.
    fn review_ledger(&mut self, now_ms: u64, out: &mut Effects) {
        let Cookies { ledger, rotation, .. } = &mut self.cookies;
        let (lacked_claims, summary) =
            (ledger.lacks_claims(), |id| recent(&self.summaries, id, now_ms));
        let source = ledger.review(now_ms, (&self.cluster, self.me), rotation, summary);
        out.messages.extend(source.map(|source| (source, Message::GetLedger)));
        if ledger.lacks_claims() != lacked_claims {
            (self.cookies.review_due_ms, self.due.summary_us) = (0, 0);
        }
    }

    pub(super) fn merge_ledger(
        &mut self,
        now_ms: u64,
        from: DirectorId,
        copy: LedgerCopy,
        out: &mut Effects,
    ) {
        if self.cookies.ledger.merge(now_ms, from, copy) {
            self.review_ledger(now_ms, out);
        }
    }

    /// Updates the SYN cookie keys and the listeners' flood state when an update is due.
    pub(super) fn review_cookies(&mut self, now_ms: u64, out: &mut Effects) {
        let defending = self.tables.defending_listeners();
        if defending != self.cookies.defending {
            // Review the cookie state and send a summary now. The real daemon also sends a summary as soon as a flood
            // starts.
            (self.cookies.defending, self.cookies.review_due_ms, self.due.summary_us) =
                (defending, 0, 0);
        }
        let is_due = now_ms >= self.cookies.review_due_ms || out.tables.is_some();
        if is_due {
            self.review_ledger(now_ms, out);
        }
        let secret = || Some(self.cluster.bucket_key.0.to_vec());
        // While a query is unresolved, check on every call whether arbiters (the directors that vote on cookies) are
        // missing. The real daemon also detects that immediately.
        if is_due || self.resolver.unresolved() > 0 {
            let has_all_claims = |id| {
                if id == self.me {
                    !self.cookies.ledger.lacks_claims()
                } else {
                    recent(&self.summaries, id, now_ms).is_some_and(|s| !s.lacks_claims)
                }
            };
            let peers = At(self, now_ms).peers();
            let state = (now_ms, lacks_arbiters(&self.cluster, (self.me, &peers), has_all_claims));
            self.cookies.own_keys.review(
                state,
                (self.me, self.incarnation),
                secret,
                &self.table.cookie_keys,
            );
        }
        if !is_due {
            return;
        }
        self.cookies.review_due_ms = (now_ms + 1).next_multiple_of(REVIEW_INTERVAL_MS);
        if let Some(keys) = self.cookies.rotation.keys(now_ms, secret) {
            self.table.cookie_keys.set(&keys);
        }
        self.tables.listeners().iter().for_each(|listener| listener.flood.review(now_ms));
        let summaries = self.summaries.keys().filter_map(|id| recent(&self.summaries, *id, now_ms));
        let elsewhere = summaries.flat_map(|summary| summary.defending_listeners.clone()).collect();
        let is_current = self.store.has_quorum() && self.store.caught_up().is_ok();
        self.tables.review_defences(now_ms, &elsewhere, is_current);
    }

    fn fingerprint(&self, query: &MissQuery) -> Option<u64> {
        Some(query.kind.cookie()?.fingerprint(&query.key, &self.cluster.bucket_key))
    }

    /// Starts to track the votes for a worker's query, if the query claims a cookie.
    pub(super) fn begin_cookie_claim(&mut self, query: &MissQuery) {
        let cookie = self.fingerprint(query).filter(|_| !matches!(query.kind, MissKind::Commit(_)));
        self.cookies.pending.extend(cookie.map(|cookie| (cookie, (query.key, BTreeSet::new()))));
    }

    /// Enters a claim in this director's ledger, and replies with the vote.
    pub(super) fn vote(
        &mut self,
        now_us: u64,
        from: DirectorId,
        (id, cookie, purpose): CookieClaim,
        out: &mut Effects,
    ) {
        let vote = match self.without {
            Some(Without::CookieClaims) => Vote::First,
            _ => self.cookies.ledger.claim(cookie, (from, id), purpose, now_us / 1_000),
        };
        if from != self.me {
            return out.messages.push((from, Message::Vote(id, cookie, vote)));
        }
        let sent = self.cookies.pending.get(&cookie).filter(|_| vote.is_first());
        out.claims.extend(sent.map(|(key, _)| (*key, cookie, ClaimStep::Sent)));
        self.record_vote(now_us, from, (id, cookie), vote);
    }

    pub(super) fn record_vote(
        &mut self,
        now_us: u64,
        from: DirectorId,
        (id, cookie): (u64, u64),
        vote: Vote,
    ) {
        self.cookies.pending.entry(cookie).and_modify(|(_, voters)| _ = voters.insert(from.0));
        self.resolver.receive(now_us * 1_000, from, id, Reply::Cookie(vote));
    }

    pub(super) fn end_cookie_claim(
        &mut self,
        query: &MissQuery,
        result: ClaimResult,
        out: &mut Effects,
    ) {
        if matches!(query.kind, MissKind::Commit(_)) && result != ClaimResult::Undecided {
            return;
        }
        let cookie = self.fingerprint(query).expect("the query has a cookie");
        let voters =
            self.cookies.pending.remove(&cookie).map_or([self.me.0].into(), |claim| claim.1);
        let step = match result {
            ClaimResult::Granted => ClaimStep::Granted(voters),
            ClaimResult::Refused | ClaimResult::Reserved => ClaimStep::Refused,
            ClaimResult::Undecided => ClaimStep::Undecided,
        };
        out.claims.push((query.key, cookie, step));
    }
}
