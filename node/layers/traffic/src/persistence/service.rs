//! Sends and receives the messages of session persistence. A *claim* asks one director to bind a new client to a
//! backend.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_director::persistence::Bindings;
use holdfast_node_cluster::{Node, broadcast};
use holdfast_node_os::clock::{mono_ms, unix_ms};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::persistence::Binding;
use parking_lot::Mutex;

use super::claims::ClaimRequest;
use super::exchange::{Exchange, TICK_MS, prolong_interval_ms, prolong_open};
use super::messages::{Message, Request, Response};
use super::saved;
use crate::forward::{Forwarder, ForwarderCell};

/// The time limit for one page of another director's bindings.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// This director's state of session persistence, apart from the bindings.
pub struct Persistence {
    pub(super) node: Arc<Node>,
    forwarder: ForwarderCell,
    /// Set once a listener has persistence.
    exchange: OnceLock<Mutex<Exchange>>,
    /// The number of times that this director has begun to copy another director's bindings.
    pub copies: AtomicU64,
    /// The number of claims that the arbiter did not grant in time.
    pub claims_failed: AtomicU64,
}

impl Persistence {
    /// Creates the state of a starting director.
    pub fn new(node: Arc<Node>, forwarder: ForwarderCell) -> Persistence {
        let (exchange, copies, claims_failed) = Default::default();
        Persistence { node, forwarder, exchange, copies, claims_failed }
    }

    /// This director's bindings, if a listener has had persistence.
    pub fn bindings(&self) -> Option<Arc<Bindings>> {
        self.forwarder.get()?.tables().bindings().cloned()
    }

    /// Whether this director has yet to copy the other directors' bindings.
    pub fn is_copying(&self) -> bool {
        self.bindings().is_some() && !self.exchange.get().is_some_and(|e| e.lock().is_complete())
    }

    /// Broadcasts this director's bindings and copies those of other directors. The forwarder must have started.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (node, Some(forwarder)) = (&self.node, self.forwarder.get()) else { return };
            let mut changes = node.changes();
            let table = loop {
                match self.bindings() {
                    Some(table) => break table,
                    None => changes.wait(None).await,
                }
            };
            let restoring = self.clone();
            // The task only reads a file; if it fails, the clients get new bindings.
            let _ = tokio::task::spawn_blocking(move || saved::restore(&restoring)).await;
            let exchange =
                self.exchange.get_or_init(|| Mutex::new(Exchange::new(node.store.incarnation())));
            let turn = |_| {
                let (tables, live) = (forwarder.tables(), node.live_others());
                let mut exchange = exchange.lock();
                if let Some(update) = exchange.take_update(&tables, mono_ms()) {
                    broadcast::send(node, &Message::Bindings(update));
                }
                let was_complete = exchange.is_complete();
                for director in exchange.begin_copies(&live, mono_ms()) {
                    tokio::spawn(self.clone().copy(table.clone(), director));
                }
                if exchange.is_complete() != was_complete {
                    node.notify();
                }
                let binds =
                    forwarder.opens_sessions() && tables.shortest_persistence_ms().is_some();
                (binds || !exchange.is_idle(&live)).then_some(Duration::from_millis(TICK_MS))
            };
            tokio::join!(
                broadcast::run(node, turn),
                self.prolong(forwarder, exchange),
                saved::run(&self)
            );
        })
    }

    /// Periodically prolongs the bindings of the clients that have an open session.
    async fn prolong(&self, forwarder: &Forwarder, exchange: &Mutex<Exchange>) {
        let (mut changes, mut last_ms) = (self.node.changes(), 0);
        loop {
            let timeout_ms = forwarder.tables().shortest_persistence_ms();
            let due_ms = timeout_ms.map(|timeout_ms| last_ms + prolong_interval_ms(timeout_ms));
            let left = due_ms.map(|due_ms| Duration::from_millis(due_ms.saturating_sub(mono_ms())));
            if left != Some(Duration::ZERO) {
                changes.wait(left).await;
                continue;
            }
            let (sessions, tables) = (forwarder.sessions().clone(), forwarder.tables());
            let scan =
                tokio::task::spawn_blocking(move || prolong_open(&sessions, &tables, mono_ms()));
            let prolonged = scan.await.unwrap_or_default();
            self.update(exchange, |exchange| prolonged.into_iter().for_each(|b| exchange.queue(b)));
            last_ms = mono_ms();
        }
    }

    /// Applies `change` to the exchange. Wakes the broadcast task if the exchange was idle and now has work to do.
    fn update<T>(&self, exchange: &Mutex<Exchange>, change: impl FnOnce(&mut Exchange) -> T) -> T {
        let live = self.node.live_others();
        let mut exchange = exchange.lock();
        let (was_idle, result) = (exchange.is_idle(&live), change(&mut exchange));
        if was_idle && !exchange.is_idle(&live) {
            self.node.notify();
        }
        result
    }

    async fn copy(self: Arc<Self>, table: Arc<Bindings>, from: DirectorId) {
        let Some(exchange) = self.exchange.get() else { return };
        self.copies.fetch_add(1, Ordering::Relaxed);
        let mut next = Some(0);
        while let Some(cursor) = next {
            let request = Request::Bindings { cursor };
            let page = match self.node.request(from, &request, PAGE_TIMEOUT).await {
                Ok(Response::Bindings(page)) => page,
                _ => None,
            };
            next = self.update(exchange, |e| e.apply_page(&table, from, page.as_ref(), mono_ms()));
        }
    }

    /// Applies another director's update.
    pub fn receive(&self, from: DirectorId, Message::Bindings(update): Message) {
        if let Some((exchange, table)) = self.exchange.get().zip(self.bindings()) {
            self.update(exchange, |e| e.apply_update(&table, from, &update, mono_ms()));
        }
    }

    /// Answers another director's request. May block, unless the request is a `Request::Claim`.
    pub fn respond(&self, request: Request) -> Response {
        match request {
            Request::Bindings { cursor } => {
                let both = self.exchange.get().zip(self.bindings());
                Response::Bindings(both.map(|(e, table)| e.lock().page(&table, cursor, mono_ms())))
            }
            Request::Claim(claim) => Response::Claim(self.grant(&claim)),
            Request::ClearBindings(selection) => Response::BindingsCleared(
                self.bindings().map_or(0, |table| selection.clear(&table, mono_ms())),
            ),
        }
    }

    /// Decides a claim as the client's arbiter.
    fn grant(&self, request: &ClaimRequest) -> Option<Binding> {
        let tables = self.forwarder.get().filter(|_| !self.is_copying())?.tables();
        request.grant(&tables, mono_ms(), unix_ms())
    }

    /// Asks the director `arbiter` to bind a client to a backend, and stores the resulting binding. Returns `None` on
    /// failure.
    pub async fn claim(
        &self,
        arbiter: DirectorId,
        request: ClaimRequest,
        deadline: Duration,
    ) -> Option<()> {
        if self.node.me() == Some(arbiter) {
            return self.grant(&request).map(drop);
        }
        let response = self.node.request(arbiter, &Request::Claim(request), deadline).await;
        let (Ok(Response::Claim(Some(binding))), Some(table)) = (response, self.bindings()) else {
            return None;
        };
        self.update(self.exchange.get()?, |e| e.merge(&table, &[binding], mono_ms()));
        Some(())
    }
}
