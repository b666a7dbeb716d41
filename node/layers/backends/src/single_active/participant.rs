//! Combines a director's claims and grants, and derives their view from the cluster state. This module does no I/O.
//!
//! - Workers compare each packet's time with the lease (`director/src/tables/fences.rs`). The fast lane as a whole
//!   stops at the end of the earliest lease. Safety therefore holds even if a thread runs late.
//! - A director resets sessions only while it holds a lease for another backend, so a director with stale knowledge
//!   resets nothing.
//! - In a pair, a majority is both directors. Leases there do not expire, because either director's failure would
//!   otherwise stop the group. A director claims and grants only the stored backend, so both directors have stored
//!   every selection that has received traffic.
//! - A join interrupts no lease. A director's first run has no earlier grants to wait for, and the newest of four or
//!   more directors does not count towards the majority until it is active.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_director::tables::Leases;
use holdfast_schema::cluster::{BackendId, ClusterState, DirectorId, GroupId, Member, MemberState};

use super::grantor::Grantor;
use super::lessee::Lessee;
use super::{Claims, View};

/// The interval between two requests while all leases are held.
const RENEW_MS: u64 = 500;

/// The interval between two lease requests while the leases are changing.
const RETRY_MS: u64 = 100;

/// What a director knows about itself and the cluster.
pub struct Knowledge<'a> {
    /// The cluster state.
    pub cluster: &'a ClusterState,
    /// The director.
    pub me: DirectorId,
    /// Its boot count.
    pub incarnation: u64,
    /// The leader's selections. `None` until the director has caught up, because its own disk may name a former backend.
    pub active: Option<&'a BTreeMap<GroupId, BackendId>>,
}

/// One director's leases and grants.
pub struct Participant {
    pub(super) view: View,
    pub(super) lessee: Lessee,
    grantor: Grantor,
    sent_ms: u64,
    was_current: bool,
}

impl Participant {
    /// Creates the state of a director that has just started.
    pub fn new(now_ms: u64) -> Participant {
        let (view, lessee, sent_ms, was_current) = Default::default();
        Participant { view, lessee, grantor: Grantor::new(now_ms), sent_ms, was_current }
    }

    /// Advances the claims, and returns the requests to send. Call this after each change, and at
    /// [`Participant::deadline_ms`].
    pub fn step(&mut self, known: &Knowledge<'_>, now_ms: u64) -> Vec<(DirectorId, Claims)> {
        // Until it learns of this director's return, the other director may hold a lease that only it granted.
        if !std::mem::replace(&mut self.was_current, known.active.is_some())
            && known.cluster.extensions.tie_breaker.is_some()
        {
            self.grantor = Grantor::new(now_ms);
        }
        if known.incarnation == 1 && known.cluster.extensions.tie_breaker.is_none() {
            self.grantor.note_first_run();
        }
        self.view = next_view(known, &self.view);
        self.lessee.step(&self.view, now_ms);
        if self.deadline_ms().is_none_or(|at_ms| now_ms < at_ms) {
            return Vec::new();
        }
        self.sent_ms = now_ms;
        let claims = self.lessee.request(&self.view, known.incarnation);
        self.view.members.iter().map(|to| (*to, claims.clone())).collect()
    }

    /// The time of the next request.
    pub fn deadline_ms(&self) -> Option<u64> {
        let interval_ms = if self.lessee.is_steady() { RENEW_MS } else { RETRY_MS };
        self.lessee.has_claims().then_some(self.sent_ms + interval_ms)
    }

    /// Answers a director's request.
    pub fn respond(&mut self, from: DirectorId, claims: &Claims, now_ms: u64) -> BTreeSet<GroupId> {
        self.grantor.respond(&self.view, from, claims, now_ms)
    }

    /// Records the response to a request, which is given with the time at which it was sent.
    pub fn record(
        &mut self,
        from: DirectorId,
        request: (&Claims, u64),
        granted: &BTreeSet<GroupId>,
    ) {
        self.lessee.record(from, request, granted);
    }

    /// Returns the leases and their version number.
    pub fn leases(&self) -> (u64, Leases) {
        (self.lessee.version, self.lessee.leases())
    }

    /// Records that the workers and the fast lane use tables with this version of the leases.
    pub fn set_installed(&mut self, version: u64) {
        self.lessee.installed = version;
    }
}

/// A group keeps its active backend until a new control leader has selected a backend for it.
fn next_view(known: &Knowledge<'_>, old: &View) -> View {
    let (cluster, active) = (known.cluster, known.active.unwrap_or(&old.selected));
    let groups = cluster.groups.values().filter(|group| group.spec.single_active);
    let selected =
        groups.filter_map(|g| Some((g.id, *active.get(&g.id).or(old.selected.get(&g.id))?)));
    // Leave out stopped directors only after the cluster has recorded this director's start, which clears the list of
    // stopped directors. Until then the list may be stale.
    let is_recorded =
        cluster.members.get(&known.me).is_some_and(|me| me.incarnation == known.incarnation);
    let counts = |m: &&Member| {
        !cluster.has_stopped(m)
            || !cluster.members.contains_key(&m.id)
            || !is_recorded
            || m.id == known.me
    };
    let mut members = BTreeSet::from_iter(cluster.control_members().filter(counts).map(|m| m.id));
    // Leave out the tie-breaker if only one director remains. That director needs no other grant, and a failure of the
    // tie-breaker would otherwise block its leases.
    if members.len() <= 2 {
        members.retain(|id| cluster.members.contains_key(id));
    }
    // The newest director may need a while to respond, and must not raise the majority before then. Leaving out one
    // director is safe, because that is the view of a director that has not applied the join yet.
    let is_joining = |id: &DirectorId| {
        cluster.members.get(id).is_some_and(|member| member.state == MemberState::Joining)
    };
    let newest = members.last().copied().filter(|id| members.len() > 3 && *id != known.me);
    let newcomer = newest.filter(is_joining);
    members.retain(|id| Some(*id) != newcomer);
    View { members, newcomer, selected: selected.collect() }
}
