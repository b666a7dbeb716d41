//! Exchanges session counts and persistence bindings with the other directors, in place of the daemon's `load` and
//! `persistence::service` modules.
//!
//! A *binding* assigns a client to a backend. A *claim* asks the client's *arbiter*, one of the directors, to create a
//! binding unless one exists. A director that has started or missed an update *copies* another director's bindings.

use std::collections::BTreeMap;

use holdfast_director::load::LoadExchange;
use holdfast_node_traffic::load::shares::ShareExchange;
use holdfast_node_traffic::load::{Message as LoadMessage, REPORT_INTERVAL};
use holdfast_node_traffic::persistence::claims::ClaimRequest;
use holdfast_node_traffic::persistence::exchange::{
    Exchange, Page, Update, prolong_interval_ms, prolong_open,
};
use holdfast_node_traffic::persistence::service::PAGE_TIMEOUT;
use holdfast_node_traffic::resolver::Reply;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::persistence::Binding;

use super::member::others;
use super::{Effects, Process};
use crate::director::message::Message;
use crate::plan::Without;

/// A message about session counts or bindings. The number in a request and in its response identifies the request.
#[derive(Clone, Debug)]
pub enum SchedulingMessage {
    /// The sender's counts of sessions.
    Load(LoadMessage),
    /// Bindings that the sender has created or prolonged.
    Update(Update),
    /// Requests the page of bindings that begins at this cursor.
    GetPage(u64, usize),
    /// The response to `GetPage`.
    Page(u64, Page),
    /// The response to a claim.
    Granted(u64, Option<Binding>),
}

/// A process's state of both exchanges.
pub struct Exchanges {
    load: LoadExchange,
    shares: ShareExchange,
    bindings: Exchange,
    /// The pending `GetPage` requests, each with its deadline in microseconds and its recipient.
    requests: BTreeMap<u64, (u64, DirectorId)>,
    last_request: u64,
    report_due_us: u64,
    prolong_due_ms: u64,
    /// The number of claims that another director has granted.
    pub claims_granted: u64,
    /// The number of claims that failed.
    pub claims_failed: u64,
    /// The number of bindings that have arrived in pages.
    pub bindings_copied: u64,
}

impl Exchanges {
    pub(super) fn new(incarnation: u64) -> Exchanges {
        Exchanges {
            load: LoadExchange::default(),
            shares: ShareExchange::default(),
            bindings: Exchange::new(incarnation),
            requests: BTreeMap::new(),
            // A response to the previous process must not match a request of this process.
            last_request: incarnation << 32,
            report_due_us: 0,
            prolong_due_ms: 0,
            claims_granted: 0,
            claims_failed: 0,
            bindings_copied: 0,
        }
    }

    /// Records a request, and returns its number.
    fn begin(&mut self, deadline_us: u64, to: DirectorId) -> u64 {
        self.last_request += 1;
        self.requests.insert(self.last_request, (deadline_us, to));
        self.last_request
    }
}

impl Process {
    /// Whether this director has yet to copy the other directors' bindings.
    pub(super) fn is_copying(&self) -> bool {
        self.tables.bindings().is_some() && !self.exchanges.bindings.is_complete()
    }

    fn broadcast(&self, message: SchedulingMessage, out: &mut Effects) {
        let recipients = others(self.me, &self.cluster).into_iter();
        out.messages.extend(recipients.map(|to| (to, Message::Scheduling(message.clone()))));
    }

    /// Runs the periodic work of both exchanges.
    pub(super) fn exchange(&mut self, now_us: u64, out: &mut Effects) {
        let now_ms = now_us / 1_000;
        if now_us >= self.exchanges.report_due_us {
            self.exchanges.report_due_us = now_us + REPORT_INTERVAL.as_micros() as u64;
            if let Some(report) =
                self.exchanges.load.report(self.table.load(), &self.tables, now_ms)
            {
                self.broadcast(SchedulingMessage::Load(LoadMessage::Load(report)), out);
            }
            let (shares, has_caught_up) =
                (&mut self.exchanges.shares, || self.store.caught_up().is_ok());
            if let Some(report) =
                shares.turn((&self.table, &self.tables), &self.cluster, has_caught_up, now_ms)
            {
                self.broadcast(SchedulingMessage::Load(LoadMessage::Share(report)), out);
            }
        }
        let Some(timeout_ms) = self.tables.shortest_persistence_ms() else { return };
        if now_ms >= self.exchanges.prolong_due_ms && self.without != Some(Without::Prolonging) {
            self.exchanges.prolong_due_ms = now_ms + prolong_interval_ms(timeout_ms);
            for binding in prolong_open(&self.table, &self.tables, now_ms) {
                self.exchanges.bindings.queue(binding);
            }
        }
        if let Some(update) = self.exchanges.bindings.take_update(&self.tables, now_ms) {
            self.broadcast(SchedulingMessage::Update(update), out);
        }
        for from in self.exchanges.bindings.begin_copies(&others(self.me, &self.cluster), now_ms) {
            self.request_page(now_us, from, 0, out);
        }
    }

    /// Fails the requests whose deadline has passed.
    pub(super) fn expire_requests(&mut self, now_us: u64, out: &mut Effects) {
        let requests = &mut self.exchanges.requests;
        let overdue: Vec<_> =
            requests.values().filter(|(at_us, _)| *at_us <= now_us).copied().collect();
        requests.retain(|_, (at_us, _)| *at_us > now_us);
        for (_, from) in overdue {
            self.apply_page(now_us, from, None, out);
        }
    }

    fn request_page(&mut self, now_us: u64, from: DirectorId, cursor: usize, out: &mut Effects) {
        let id = self.exchanges.begin(now_us + PAGE_TIMEOUT.as_micros() as u64, from);
        out.messages.push((from, Message::Scheduling(SchedulingMessage::GetPage(id, cursor))));
    }

    fn apply_page(
        &mut self,
        now_us: u64,
        from: DirectorId,
        page: Option<&Page>,
        out: &mut Effects,
    ) {
        let Some(table) = self.tables.bindings() else { return };
        self.exchanges.bindings_copied += page.map_or(0, |page| page.bindings.len() as u64);
        if let Some(cursor) = self.exchanges.bindings.apply_page(table, from, page, now_us / 1_000)
        {
            self.request_page(now_us, from, cursor, out);
        }
    }

    /// Decides a claim as the client's arbiter.
    pub(super) fn arbitrate(
        &mut self,
        now_us: u64,
        from: DirectorId,
        (id, claim): (u64, ClaimRequest),
        out: &mut Effects,
    ) {
        let (now_ms, unix_ms) = (now_us / 1_000, self.unix_ms_at_zero.wrapping_add(now_us / 1_000));
        let binding =
            (!self.is_copying()).then(|| claim.grant(&self.tables, now_ms, unix_ms)).flatten();
        if from == self.me {
            self.resolver.receive(now_us * 1_000, from, id, Reply::Binding(binding.is_some()))
        } else {
            out.messages.push((from, Message::Scheduling(SchedulingMessage::Granted(id, binding))))
        }
    }

    /// Handles another director's message about session counts or bindings.
    pub(super) fn handle_scheduling(
        &mut self,
        now_us: u64,
        from: DirectorId,
        message: SchedulingMessage,
        out: &mut Effects,
    ) {
        let now_ms = now_us / 1_000;
        let mut respond = |response| out.messages.push((from, Message::Scheduling(response)));
        match (message, self.tables.bindings()) {
            (SchedulingMessage::Load(LoadMessage::Share(report)), _) => {
                self.exchanges.shares.apply(
                    self.table.load(),
                    &self.cluster,
                    (from, report),
                    now_ms,
                );
            }
            (SchedulingMessage::Load(LoadMessage::Load(report)), _) => {
                self.exchanges.load.apply(self.table.load(), from, &report, now_us * 1_000);
            }
            (_, None) => {}
            (SchedulingMessage::Update(update), Some(table)) => {
                self.exchanges.bindings.apply_update(table, from, &update, now_ms);
            }
            (SchedulingMessage::GetPage(id, cursor), Some(table)) => {
                let mut page = self.exchanges.bindings.page(table, cursor, now_ms);
                page.bindings.retain(|_| self.without != Some(Without::BindingCopy));
                respond(SchedulingMessage::Page(id, page));
            }
            (SchedulingMessage::Page(id, page), Some(_)) => {
                if self.exchanges.requests.remove(&id).is_some() {
                    self.apply_page(now_us, from, Some(&page), out);
                }
            }
            (SchedulingMessage::Granted(id, binding), Some(table)) => {
                self.exchanges.bindings.merge(table, binding.as_slice(), now_ms);
                self.exchanges.claims_granted += u64::from(binding.is_some());
                self.resolver.receive(now_us * 1_000, from, id, Reply::Binding(binding.is_some()));
                self.poll_queries(now_us, out);
            }
        }
    }
}
