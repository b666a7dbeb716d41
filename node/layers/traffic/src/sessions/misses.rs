//! Connects the [`Resolver`] to the workers, the network and the clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_director::core::tuning::{LIFETIME_NS, MAX_QUERIES};
use holdfast_director::core::{ClaimResult, MissAnswer, MissKind, MissQuery, Resolution};
use holdfast_director::director::WorkerId;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::session::SessionSink;
use holdfast_state_store::PeerStatus;
use holdfast_state_store::witness::{Answer, Recipients};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Sessions;
use crate::persistence::claims::ClaimRequest;
use crate::persistence::service::Persistence;
use crate::resolver::{Reply, Request, Resolver, View};
use crate::syn_cookies::{BatchRequest, SynCookies};

/// An input of the resolver's thread.
pub enum Event {
    /// Queries of the workers.
    Queries(Vec<(WorkerId, MissQuery)>),
    /// A director's answers to a batch of lookups.
    Answers(DirectorId, Vec<(u64, Answer)>),
    /// A director's reply to the request with this ID.
    Reply(DirectorId, u64, Reply),
    /// The daemon is stopping.
    Stop,
}

/// The handles that the resolver's thread uses.
pub struct Misses {
    sessions: Arc<Sessions>,
    persistence: Arc<Persistence>,
    syn_cookies: Arc<SynCookies>,
    events: mpsc::Sender<Event>,
}

impl View for (&Misses, &ClusterState) {
    fn cluster(&self) -> &ClusterState {
        self.1
    }

    fn peers(&self) -> Vec<PeerStatus> {
        let peers = self.0.sessions.node.store.peers();
        self.0.syn_cookies.observe_peers(&peers);
        peers
    }

    fn holders(&self, query: &MissQuery) -> Recipients {
        let Sessions { node, forwarder, .. } = &*self.0.sessions;
        let local = forwarder
            .get()
            .filter(|_| query.has_record())
            .and_then(|f| f.sessions().find(&query.key).session());
        node.store.recipients(&query.key, local.as_ref()).unwrap_or_default()
    }

    fn arbiter(
        &self,
        query: &MissQuery,
        is_absent: impl Fn(DirectorId) -> bool,
    ) -> Option<(ClaimRequest, DirectorId)> {
        ClaimRequest::of(query, &self.0.sessions.forwarder.get()?.tables(), self.1, is_absent)
    }

    fn is_stable(&self) -> bool {
        self.0.sessions.node.denial_is_authoritative()
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Misses {
    /// Returns the new `Misses`, and the event queue to pass to [`Self::run`].
    pub fn new(
        sessions: Arc<Sessions>,
        persistence: Arc<Persistence>,
        syn_cookies: Arc<SynCookies>,
    ) -> (Arc<Misses>, mpsc::Receiver<Event>) {
        let (events, queue) = mpsc::channel(MAX_QUERIES);
        let answers = events.clone();
        // If the queue is full, drop the answers, as if the network had lost them.
        sessions.node.store.on_answers(Box::new(move |from, batch| {
            _ = answers.try_send(Event::Answers(from, batch))
        }));
        (Arc::new(Misses { sessions, persistence, syn_cookies, events }), queue)
    }

    /// Passes an event to the resolver's thread. Never blocks.
    pub fn send(&self, event: Event) {
        if let Err(Event::Queries(queries)) =
            self.events.try_send(event).map_err(|error| error.into_inner())
        {
            for (worker, query) in queries.iter() {
                self.refuse(*worker, query);
            }
        }
    }

    /// Runs the resolver until [`Event::Stop`]. This director must be a member.
    pub fn run(
        self: Arc<Self>,
        mut queue: mpsc::Receiver<Event>,
    ) -> BoxFuture<'static, Option<()>> {
        Box::pin(async move {
            let Sessions { node, counters, .. } = &*self.sessions;
            let mut resolver = Resolver::new(node.me()?, node.store.incarnation());
            let (started, mut events) = (Instant::now(), Vec::new());
            // Begin to measure the silence of peers that never send a heartbeat.
            resolver.poll(0, &(&*self, &*node.cluster()?));
            loop {
                let received = queue.recv_many(&mut events, MAX_QUERIES);
                match resolver.wake_ns() {
                    Some(at_ns) => drop(
                        tokio::time::timeout_at(started + Duration::from_nanos(at_ns), received)
                            .await,
                    ),
                    None => drop(received.await),
                }
                let now_ns = started.elapsed().as_nanos() as u64;
                for event in events.drain(..) {
                    match event {
                        Event::Queries(queries) => {
                            let refused = queries.iter().filter(|(worker, query)| {
                                !resolver.submit(now_ns, *worker, *query)
                            });
                            refused.for_each(|(worker, query)| self.refuse(*worker, query));
                        }
                        Event::Answers(from, batch) => {
                            for (id, answer) in batch {
                                resolver.receive(now_ns, from, id, Reply::Lookup(answer));
                            }
                        }
                        Event::Reply(from, id, reply) => resolver.receive(now_ns, from, id, reply),
                        Event::Stop => return Some(()),
                    }
                }
                let actions = resolver.poll(now_ns, &(&*self, &*node.cluster()?));
                actions.requests.into_iter().for_each(|(to, request)| self.request(to, request));
                actions
                    .results
                    .into_iter()
                    .for_each(|(worker, query, result)| self.deliver(worker, &query, result));
                counters.misses_repeated.fetch_add(actions.repeated, Ordering::Relaxed);
                counters.misses_pending.store(resolver.unresolved() as u64, Ordering::Relaxed);
            }
        })
    }

    fn request(self: &Arc<Self>, to: DirectorId, request: Request) {
        if let Request::Lookups(lookups) = request {
            return self.sessions.node.store.send_lookups(to, lookups);
        }
        let (misses, lifetime) = (self.clone(), Duration::from_nanos(LIFETIME_NS));
        tokio::spawn(async move {
            let node = &misses.sessions.node;
            let (id, reply) = match request {
                Request::Lookup(lookup) => (
                    lookup.id,
                    Reply::Lookup(node.store.request_lookup(to, lookup, lifetime).await?),
                ),
                Request::Cookies(claims) => {
                    let request = BatchRequest::ClaimCookies(claims.clone());
                    let votes = misses.syn_cookies.request(to, request).await?;
                    for ((id, ..), vote) in claims.into_iter().zip(votes) {
                        misses.events.send(Event::Reply(to, id, Reply::Cookie(vote))).await.ok()?;
                    }
                    return Some(());
                }
                Request::Withdrawal(id, cookie) => {
                    let request = BatchRequest::WithdrawCookie(id, cookie);
                    return misses.syn_cookies.request(to, request).await.map(drop);
                }
                Request::Binding(id, claim) => (
                    id,
                    Reply::Binding(misses.persistence.claim(to, claim, lifetime).await.is_some()),
                ),
                Request::Lookups(_) => return None,
            };
            misses.events.send(Event::Reply(to, id, reply)).await.ok()
        });
    }

    fn refuse(&self, worker: WorkerId, query: &MissQuery) {
        count(&self.sessions.counters.misses_overflow);
        self.deliver(worker, query, Resolution::unanswered(query));
    }

    fn deliver(&self, worker: WorkerId, query: &MissQuery, result: Resolution) {
        let metrics = self.sessions.node.store.metrics();
        match (&result, query.kind) {
            (Resolution::Lookup(answer), _) => {
                count(&metrics.misses_asked);
                count(match answer {
                    MissAnswer::Found { .. } => &metrics.misses_found,
                    MissAnswer::Denied { .. } if !query.kind.opens_session() => {
                        &metrics.misses_denied
                    }
                    _ => &metrics.misses_unsure,
                });
            }
            (Resolution::Claim(_, ClaimResult::Granted), _) => {}
            (_, MissKind::Claim(_)) => count(&self.persistence.claims_failed),
            _ => {}
        }
        self.sessions.forwarder.get().inspect(|forwarder| _ = forwarder.answer(worker, result));
    }
}
