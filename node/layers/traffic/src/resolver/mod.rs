//! Resolves the workers' queries: chooses their recipients, batches and repeats the requests, and decides when a query
//! has its result. `director/src/core/query/kinds.rs` gives each kind of query its rules.
//!
//! This module does no I/O, and both the daemon and the simulation drive it. The caller passes in queries and replies.
//! It then calls [`Resolver::poll`] and performs the returned actions. It must also poll at the time that
//! [`Resolver::wake_ns`] returns.
//!
//! # Recipients
//!
//! A session's *holders* are the bucket's witnesses, the shard's leader and, during a change, the directors that had
//! those roles before. `state-store/src/witness/recipients.rs` adds further directors in some cases. Except in a flood,
//! two rules extend a lookup to every live director:
//!
//! - While two witnesses are silent, the lookup goes to all at once.
//! - A session can be committed to any director. While a member is silent or down, a lookup that finds nothing at the
//!   holders therefore gets one further round.
//!
//! # Deadlines
//!
//! Each peer's timeout is computed from its round-trip times, as in RFC 6298. A query waits for three timeouts and at
//! least 250 ms. It ends sooner if a record is already available or the peer's heartbeats are late. No lookup waits
//! over a second. No query waits for an *absent* peer, which has been silent for 30 s, and such a peer is not chosen as
//! a client's arbiter.
//!
//! The minimum is 30 ms for the lookup of a SYN or a reply key that lacks only one reply. The claim of a backend and
//! the lookup of a datagram keep the full time, because giving up on a slow peer could move a client to another
//! backend.

mod claim_queue;
mod cookie;
mod lookup;
mod peers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use holdfast_director::core::tuning::{
    BATCH_NS, BULK_NS, CLAIM_NS, LIFETIME_NS, MARGIN_NS, MAX_QUERIES, PATIENCE_NS, REGISTRATION_NS,
};
use holdfast_director::core::{ClaimResult, MissAnswer, MissQuery, Proof, Resolution};
use holdfast_director::director::WorkerId;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::PeerStatus;
use holdfast_state_store::codec::wire;
use holdfast_state_store::witness::{Answer, Recipients};

use super::persistence::claims::ClaimRequest;
use super::syn_cookies::claims::{CookieClaim, Purpose, Vote};
use claim_queue::ClaimQueue;
use cookie::Tally;
use lookup::Lookup;
use peers::Peers;

/// The maximum number of queries in a message, chosen so that their results fit into one reply.
const MAX_BATCH: usize = 256;

/// The director's state that the resolver reads.
pub trait View {
    /// The committed state of the cluster.
    fn cluster(&self) -> &ClusterState;
    /// The other members, as the transport sees them.
    fn peers(&self) -> Vec<PeerStatus>;
    /// Returns the directors that store or forward the session that `query` is looking for.
    fn holders(&self, query: &MissQuery) -> Recipients;
    /// Returns a request to bind the query's client to a backend, and the director that decides on that request.
    fn arbiter(
        &self,
        query: &MissQuery,
        is_absent: impl Fn(DirectorId) -> bool,
    ) -> Option<(ClaimRequest, DirectorId)>;
    /// Whether the membership and the members' announcements have both been unchanged for a while.
    fn is_stable(&self) -> bool;
}

/// A request to another director or to this director itself. The reply carries the request's ID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Lookups in one message.
    Lookups(Vec<wire::Lookup>),
    /// A lookup that is sent on a separate stream. A director never sends this request to itself.
    Lookup(wire::Lookup),
    /// Claims on SYN cookies. A director must claim a cookie before it opens the cookie's session.
    Cookies(Vec<CookieClaim>),
    /// Withdraws an unsuccessful claim on a SYN cookie, so that the cookie can be claimed again. Holds the claim's ID
    /// and the cookie's fingerprint. There is no reply.
    Withdrawal(u64, u64),
    /// A request to bind a client to a backend, with the request's ID.
    Binding(u64, ClaimRequest),
}

/// A director's reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The answer to a lookup.
    Lookup(Answer),
    /// A director's vote on whether this director may open the session for a SYN cookie.
    Cookie(Vote),
    /// The reply to a `Request::Binding`: whether the client is now bound to a backend.
    Binding(bool),
}

/// The work for the caller.
#[derive(Default, Debug)]
pub struct Actions {
    /// The requests to send.
    pub requests: Vec<(DirectorId, Request)>,
    /// The number of repeated lookups in `requests`.
    pub repeated: u64,
    /// The results for the workers. A lookup gets a second result if a late answer has a better record.
    pub results: Vec<(WorkerId, MissQuery, Resolution)>,
}

enum Task {
    /// The query has not started, or waits for its next round.
    Idle,
    Lookup(Box<Lookup>),
    Cookie(Tally),
    Binding(DirectorId, Option<ClaimResult>),
}

struct Query {
    worker: WorkerId,
    miss: MissQuery,
    task: Task,
    submitted_ns: u64,
    sent_ns: u64,
    due_ns: u64,
    /// Whether the result was passed to the worker. A resolved query is kept only to receive late answers.
    is_resolved: bool,
    /// Whether the lookup has been extended to all live directors.
    is_extended: bool,
}

/// The next step of a query.
#[allow(clippy::large_enum_variant)]
enum Step {
    WaitUntil(u64),
    NextRound(u64),
    Resolve(Resolution),
}

/// One director's queries in progress. Times are nanoseconds of a monotonic clock.
#[derive(Default)]
pub struct Resolver {
    me: DirectorId,
    last_id: u64,
    queries: BTreeMap<u64, Box<Query>>,
    unresolved: usize,
    timers: BTreeSet<(u64, u64)>,
    /// The lookups of the next batch, the time at which to send it, and the time at which the previous batch was sent.
    #[allow(clippy::vec_box, reason = "the queries move between this list and the map")]
    batch: Vec<Box<Query>>,
    batch_due_ns: Option<u64>,
    batch_sent_ns: u64,
    claims: BTreeMap<DirectorId, ClaimQueue>,
    peers: Peers,
    peers_due_ns: u64,
    actions: Actions,
}

/// The members that have not been declared down.
fn live(cluster: &ClusterState) -> impl Iterator<Item = DirectorId> {
    cluster.members.values().filter(|member| !member.down).map(|member| member.id)
}

impl Resolver {
    /// Creates a resolver. Its request IDs depend on the boot count, so that they do not match replies that a peer
    /// still has queued for the previous process.
    pub fn new(me: DirectorId, boot_count: u64) -> Resolver {
        Resolver { me, last_id: boot_count << 48, ..Resolver::default() }
    }

    /// The number of queries without a result.
    pub fn unresolved(&self) -> usize {
        self.unresolved
    }

    /// Returns the time at which [`Self::poll`] must next be called.
    pub fn wake_ns(&self) -> Option<u64> {
        let claims = self.claims.values().filter_map(ClaimQueue::due_ns);
        claims.chain(self.timers.first().map(|timer| timer.0)).chain(self.batch_due_ns).min()
    }

    /// Accepts a worker's query. Returns false if too many queries are in progress.
    #[must_use]
    pub fn submit(&mut self, now_ns: u64, worker: WorkerId, miss: MissQuery) -> bool {
        if self.queries.len() + self.batch.len() >= MAX_QUERIES {
            return false;
        }
        self.unresolved += 1;
        let query = Query {
            worker,
            miss,
            task: Task::Idle,
            submitted_ns: now_ns,
            sent_ns: now_ns,
            due_ns: 0,
            is_resolved: false,
            is_extended: false,
        };
        self.last_id += 1;
        self.schedule(self.last_id, query.into(), now_ns);
        true
    }

    fn schedule(&mut self, id: u64, mut query: Box<Query>, due_ns: u64) {
        query.due_ns = due_ns;
        self.timers.insert((due_ns, id));
        self.queries.insert(id, query);
    }

    fn take(&mut self, id: u64) -> Option<Box<Query>> {
        self.queries.remove(&id).inspect(|query| _ = self.timers.remove(&(query.due_ns, id)))
    }

    /// Records a director's reply to the request with this ID.
    pub fn receive(&mut self, now_ns: u64, from: DirectorId, id: u64, reply: Reply) {
        self.claims.entry(from).and_modify(|queue| queue.on_vote(id));
        let Some(mut query) = self.take(id) else { return };
        let age_ns = now_ns.saturating_sub(query.sent_ns);
        match (&mut query.task, reply) {
            (Task::Lookup(lookup), Reply::Lookup(answer)) if age_ns < LIFETIME_NS => {
                let before = lookup.wanted().map(|record| record.incarnation);
                if lookup.record(from, answer, self.me) {
                    self.peers.measure(now_ns, from, age_ns);
                }
                // If a new record arrives after the query was resolved, still pass it to the worker. Skip this if the
                // query only served to choose a backend (`is_placement`), because its packet has opened a new session
                // by now.
                if query.is_resolved
                    && !query.miss.kind.is_placement()
                    && let Some(record) =
                        lookup.wanted().filter(|record| Some(record.incarnation) != before)
                {
                    let found = MissAnswer::Found { id: query.miss.id, record: record.clone() };
                    self.actions.results.push((query.worker, query.miss, found.into()));
                }
            }
            (Task::Cookie(tally), Reply::Cookie(vote)) => tally.record(from, vote),
            (Task::Binding(_, result), Reply::Binding(is_bound)) => {
                self.peers.measure(now_ns, from, age_ns);
                *result = Some(if is_bound { ClaimResult::Granted } else { ClaimResult::Refused });
            }
            _ => {}
        }
        self.schedule(id, query, now_ns);
    }

    /// Advances the queries that are due.
    pub fn poll(&mut self, now_ns: u64, view: &impl View) -> Actions {
        if now_ns >= self.peers_due_ns {
            self.peers.update(now_ns, &view.peers());
            self.peers_due_ns = now_ns + MARGIN_NS;
        }
        while let Some(&(_, id)) = self.timers.first().filter(|timer| timer.0 <= now_ns)
            && let Some(query) = self.take(id)
        {
            match query.task {
                Task::Idle => self.start(now_ns, id, query, view),
                _ => self.advance(now_ns, id, query, view),
            }
        }
        if self.batch_due_ns.take_if(|due_ns| *due_ns <= now_ns).is_some() {
            self.send_batch(now_ns, view);
        }
        for (to, queue) in &mut self.claims {
            let claims = queue.take(now_ns).unwrap_or_default();
            self.actions
                .requests
                .extend(claims.chunks(MAX_BATCH).map(|part| (*to, Request::Cookies(part.into()))));
        }
        std::mem::take(&mut self.actions)
    }

    /// Starts a query. A claim of a SYN cookie or a backend is handled separately, whereas a session lookup joins the
    /// next batch. The batch is sent at once, unless the previous batch was sent recently.
    fn start(&mut self, now_ns: u64, id: u64, mut query: Box<Query>, view: &impl View) {
        let arbiter = view.arbiter(&query.miss, |id| self.peers.is_absent(id));
        query.task = match (query.miss.kind.row().proof, arbiter) {
            (Proof::Votes, _) => Task::Cookie(Tally::default()),
            (Proof::Binding, Some((request, arbiter))) => {
                self.actions.requests.push((arbiter, Request::Binding(id, request)));
                Task::Binding(arbiter, None)
            }
            (Proof::Binding, None) => Task::Binding(self.me, Some(ClaimResult::Refused)),
            _ => {
                let due_ns =
                    self.batch_sent_ns + if query.miss.is_bulk { BULK_NS } else { BATCH_NS };
                self.batch_due_ns = Some(due_ns.min(self.batch_due_ns.unwrap_or(u64::MAX)));
                return self.batch.push(query);
            }
        };
        self.advance(now_ns, id, query, view);
    }

    fn send_batch(&mut self, now_ns: u64, view: &impl View) {
        self.batch_sent_ns = now_ns;
        let (cluster, mut batches) = (view.cluster(), BTreeMap::<_, Vec<_>>::new());
        for mut query in std::mem::take(&mut self.batch) {
            // Give each round of a query a new ID, so that late answers to the previous round are not counted in this
            // round.
            self.last_id += 1;
            let mut recipients = view.holders(&query.miss);
            recipients.others.extend(live(cluster).filter(|_| query.is_extended));
            let lookup = Lookup::new(query.miss, recipients, cluster, &self.peers);
            let message = lookup.message(self.last_id, cluster);
            lookup.pending().for_each(|to| batches.entry(to).or_default().push(message));
            (query.task, query.sent_ns) = (Task::Lookup(Box::new(lookup)), now_ns);
            self.advance(now_ns, self.last_id, query, view);
        }
        for (to, lookups) in batches {
            let requests = &mut self.actions.requests;
            requests
                .extend(lookups.chunks(MAX_BATCH).map(|part| (to, Request::Lookups(part.into()))));
        }
    }

    fn advance(&mut self, now_ns: u64, id: u64, mut query: Box<Query>, view: &impl View) {
        if !query.is_resolved {
            match self.next_step(now_ns, id, &mut query, view) {
                Step::WaitUntil(deadline_ns) => {
                    // Check the query again before its deadline. In the meantime a request may need to be repeated, or
                    // a peer may fall silent or be declared down.
                    let review_ns =
                        now_ns + MARGIN_NS.max(now_ns.saturating_sub(query.sent_ns) / 8);
                    return self.schedule(id, query, deadline_ns.min(review_ns));
                }
                Step::NextRound(due_ns) => {
                    query.task = Task::Idle;
                    return self.schedule(id, query, due_ns);
                }
                Step::Resolve(result) => {
                    self.actions.results.push((query.worker, query.miss, result))
                }
            }
            query.is_resolved = true;
            self.unresolved -= 1;
        }
        let expires_ns = query.sent_ns + LIFETIME_NS;
        let expects_answers =
            matches!(&query.task, Task::Lookup(lookup) if lookup.pending().next().is_some());
        if expects_answers && now_ns < expires_ns && self.queries.len() < MAX_QUERIES / 2 {
            self.schedule(id, query, expires_ns);
        }
    }

    fn next_step(&mut self, now_ns: u64, id: u64, query: &mut Query, view: &impl View) -> Step {
        let (Resolver { me, peers, claims, actions, .. }, cluster) = (self, view.cluster());
        let (miss, age_ns) = (&query.miss, now_ns.saturating_sub(query.sent_ns));
        let (result, patience_ns) = match &mut query.task {
            Task::Lookup(lookup) => {
                let least_ns = lookup.least_patience_ns(peers);
                let patience_ns = |to| {
                    lookup.patience_ns(peers.timeout_ns(now_ns, to), peers.is_silent(to), least_ns)
                };
                let patience_ns = lookup
                    .pending()
                    .filter(|to| !peers.is_absent(*to))
                    .map(patience_ns)
                    .max()
                    .unwrap_or(0)
                    .min(LIFETIME_NS);
                if age_ns >= patience_ns {
                    let registered_ns = query.submitted_ns + REGISTRATION_NS + peers.farthest_ns();
                    return match query.sent_ns < registered_ns && lookup.may_be_early(cluster) {
                        true => Step::NextRound(query.sent_ns + MARGIN_NS),
                        false if !query.is_extended && lookup.may_miss_witness(cluster, peers) => {
                            query.is_extended = true;
                            Step::NextRound(now_ns)
                        }
                        false => {
                            Step::Resolve(lookup.result(cluster, peers, view.is_stable()).into())
                        }
                    };
                }
                for to in lookup.pending() {
                    if age_ns >= peers.timeout_ns(now_ns, to) && peers.take_repetition(now_ns, to) {
                        actions.requests.push((to, Request::Lookup(lookup.message(id, cluster))));
                        actions.repeated += 1;
                    }
                }
                (None, patience_ns)
            }
            Task::Cookie(tally) => {
                let Some(purpose) = Purpose::of(miss, cluster) else {
                    return Step::Resolve(Resolution::Claim(miss.id, ClaimResult::Granted));
                };
                let cookie =
                    miss.kind.cookie().map_or(0, |c| c.fingerprint(&miss.key, &cluster.bucket_key));
                let send = |to| claims.entry(to).or_default().push((id, cookie, purpose));
                let result = tally.advance((now_ns, *me), miss, (cluster, peers), send);
                let has_failed = result.map_or(age_ns >= CLAIM_NS, |r| r != ClaimResult::Granted);
                // Withdraw a failed claim, so that the cookie can be claimed again. Never withdraw a claim with
                // `Purpose::Commit`, because another director may be committing the same session.
                if has_failed && !matches!(purpose, Purpose::Commit(_)) {
                    for to in tally.holders() {
                        claims.entry(to).or_default().cancel(id);
                        actions.requests.push((to, Request::Withdrawal(id, cookie)));
                    }
                }
                (result, CLAIM_NS)
            }
            Task::Binding(arbiter, result) => match peers.timeout_ns(now_ns, *arbiter) {
                timeout_ns if peers.is_silent(*arbiter) => (*result, timeout_ns.min(LIFETIME_NS)),
                timeout_ns => (*result, (3 * timeout_ns).clamp(PATIENCE_NS, LIFETIME_NS)),
            },
            Task::Idle => return Step::NextRound(query.sent_ns + MARGIN_NS),
        };
        match result {
            None if age_ns < patience_ns => Step::WaitUntil(query.sent_ns + patience_ns),
            _ => {
                Step::Resolve(Resolution::Claim(miss.id, result.unwrap_or(ClaimResult::Undecided)))
            }
        }
    }
}
