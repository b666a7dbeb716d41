//! Sends and receives the messages of session persistence. A *binding* assigns a client to a backend, and a *claim*
//! asks one director to bind a new client.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_director::core::MissQuery;
use holdfast_director::persistence::Bindings;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::persistence::Binding;
use parking_lot::Mutex;

use super::claims::ClaimRequest;
use super::exchange::{Exchange, Page, TICK_MS, Update, prolong_interval_ms, prolong_open};
use super::saved;
use crate::clock::{mono_ms, unix_ms};
use crate::health::service::broadcast;
use crate::node::Node;
use crate::peers::{Message, Request, Response};

/// The interval at which the tables are examined while no listener has persistence.
const IDLE_TICK: Duration = Duration::from_millis(100);
/// The time limit for one page of another director's bindings.
pub const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// This director's state of session persistence, apart from the bindings.
#[derive(Default)]
pub struct Persistence {
    /// Set once a listener has persistence.
    exchange: OnceLock<Mutex<Exchange>>,
    /// The number of times that this director has begun to copy another director's bindings.
    pub copies: AtomicU64,
    /// The number of claims that the arbiter did not grant in time.
    pub claims_failed: AtomicU64,
}

/// This director's bindings, if a listener has had persistence.
pub fn bindings(node: &Node) -> Option<Arc<Bindings>> {
    node.forwarder.get()?.tables().bindings().cloned()
}

/// Whether this director has yet to copy the other directors' bindings.
pub fn is_copying(node: &Node) -> bool {
    bindings(node).is_some()
        && !node.persistence.exchange.get().is_some_and(|exchange| exchange.lock().is_complete())
}

/// Broadcasts this director's bindings and copies those of other directors. The forwarder must have started.
pub async fn run(node: Arc<Node>) {
    let Some(forwarder) = node.forwarder.get() else { return };
    let table = loop {
        match bindings(&node) {
            Some(table) => break table,
            None => crate::clock::next_tick(IDLE_TICK).await,
        }
    };
    let restoring = node.clone();
    // The task only reads a file; if it fails, the clients get new bindings.
    let _ = tokio::task::spawn_blocking(move || saved::restore(&restoring)).await;
    let exchange = node
        .persistence
        .exchange
        .get_or_init(|| Mutex::new(Exchange::new(node.store.incarnation())));
    let send = async {
        loop {
            let (tables, live) = (forwarder.tables(), node.live_others());
            let update = exchange.lock().take_update(&tables, mono_ms());
            if let Some(update) = update {
                broadcast(&node, &Message::Bindings(update));
            }
            for director in exchange.lock().begin_copies(&live, mono_ms()) {
                tokio::spawn(copy(node.clone(), table.clone(), director));
            }
            let in_use = tables.shortest_persistence_ms().is_some();
            drop(tables);
            crate::clock::next_tick(if in_use {
                Duration::from_millis(TICK_MS)
            } else {
                IDLE_TICK
            })
            .await;
        }
    };
    tokio::join!(send, prolong(&node, exchange), saved::run(&node));
}

/// Periodically prolongs the bindings of the clients that have an open session.
async fn prolong(node: &Arc<Node>, exchange: &Mutex<Exchange>) {
    let Some(forwarder) = node.forwarder.get() else { return };
    let mut last_ms = 0;
    loop {
        crate::clock::next_tick(IDLE_TICK).await;
        let (sessions, tables) = (forwarder.sessions().clone(), forwarder.tables());
        if tables
            .shortest_persistence_ms()
            .is_none_or(|timeout| mono_ms() < last_ms + prolong_interval_ms(timeout))
        {
            continue;
        }
        let scan = tokio::task::spawn_blocking(move || prolong_open(&sessions, &tables, mono_ms()));
        let prolonged = scan.await.unwrap_or_default();
        let mut exchange = exchange.lock();
        prolonged.into_iter().for_each(|binding| exchange.queue(binding));
        last_ms = mono_ms();
    }
}

async fn copy(node: Arc<Node>, table: Arc<Bindings>, from: DirectorId) {
    let Some(exchange) = node.persistence.exchange.get() else { return };
    node.persistence.copies.fetch_add(1, Ordering::Relaxed);
    let mut next = Some(0);
    while let Some(cursor) = next {
        let page = match node.request(from, &Request::Bindings { cursor }, PAGE_TIMEOUT).await {
            Ok(Response::Bindings(page)) => page,
            _ => None,
        };
        next = exchange.lock().apply_page(&table, from, page.as_ref(), mono_ms());
    }
}

/// Applies another director's update.
pub fn receive(node: &Node, from: DirectorId, update: &Update) {
    if let Some((exchange, table)) = node.persistence.exchange.get().zip(bindings(node)) {
        exchange.lock().apply_update(&table, from, update, mono_ms());
    }
}

/// Returns a page of this director's bindings, or `None` if it has no bindings yet.
pub fn page(node: &Node, cursor: usize) -> Option<Page> {
    let table = bindings(node)?;
    Some(node.persistence.exchange.get()?.lock().page(&table, cursor, mono_ms()))
}

/// Decides a claim as the client's arbiter.
pub fn grant(node: &Node, request: &ClaimRequest) -> Option<Binding> {
    let tables = node.forwarder.get().filter(|_| !is_copying(node))?.tables();
    request.grant(&tables, mono_ms(), unix_ms())
}

/// Sends a worker's claim to the client's arbiter, and stores the resulting binding. Returns whether that succeeded.
pub async fn claim(node: &Node, query: &MissQuery, deadline: Duration) -> bool {
    let exchange = async {
        let (request, arbiter) =
            ClaimRequest::of(query, &node.forwarder.get()?.tables(), &*node.cluster()?)?;
        if node.me() == Some(arbiter) {
            return grant(node, &request).map(drop);
        }
        let Ok(Response::Claim(Some(binding))) =
            node.request(arbiter, &Request::Claim(request), deadline).await
        else {
            return None;
        };
        node.persistence.exchange.get()?.lock().merge(&*bindings(node)?, &[binding], mono_ms());
        Some(())
    };
    let granted = exchange.await.is_some();
    node.persistence.claims_failed.fetch_add(u64::from(!granted), Ordering::Relaxed);
    granted
}
