//! Predicts what the packet core would do with a client's new connection. The prediction runs the schedulers' own code,
//! but opens no session, advances no rotation and spends no budget.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::inspect::{AccessDecision, Choice, ChoiceMethod, Exclusion, LimitUse};
use holdfast_schema::persistence::Binding;
use holdfast_schema::prefix::PrefixList;
use holdfast_schema::session::ForwardingMode;

use super::allocation::BACKEND_TRIES;
use super::choice::{Chooser, Method, hash};
use super::inspection::describe_choice;
use crate::core::context::may_be_client;
use crate::drop_reason::DropReason;
use crate::fast_lane::requests::Request;
use crate::inspect::Opened;
use crate::load::{Cell, Counted};
use crate::session::{SessionTable, resolve_client};
use crate::tables::{BackendEntry, Bound, Fence, ForwardingTables, ListenerEntry};

/// How often a persistence entry is looked up while another thread holds its lock.
const LOOKUP_TRIES: usize = 1_000;

/// A client's connection to a listener, about which an operator asks.
pub struct Inquiry<'t> {
    /// The director's forwarding tables.
    pub tables: &'t ForwardingTables,
    /// The director's sessions.
    pub sessions: &'t SessionTable,
    /// The listener.
    pub listener: &'t ListenerEntry,
    /// The connection. Source port 0 stands for an unknown port.
    pub key: FlowKey,
    /// The current time of CLOCK_MONOTONIC.
    pub now_ns: u64,
}

/// The predicted outcome of a new connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Forecast {
    /// The connection goes to this backend.
    Backend {
        /// The backend.
        backend: BackendId,
        /// The reason.
        choice: Choice,
        /// Whether the result is independent of the director and of other connections.
        certain: bool,
    },
    /// The backend depends on the client's port.
    NeedsPort,
    /// The first packet is dropped or rejected.
    Refused(DropReason),
}

impl Inquiry<'_> {
    /// The decision of the listener's lists, or `None` if it has none.
    pub fn access(&self) -> Option<AccessDecision> {
        let options = &self.listener.options;
        if options.allow.is_empty() && options.deny.is_empty() {
            return None;
        }
        let admitted = self.tables.access().denying(&self.key).is_none();
        let list: &PrefixList = if admitted { &options.allow } else { &options.deny };
        let containing = list.iter().filter(|prefix| prefix.contains(self.key.src.to_ip()));
        let prefix = containing.max_by_key(|prefix| prefix.length()).copied();
        Some(AccessDecision { admitted, prefix })
    }

    /// The listener's limits with their drop reasons, in the order in which the core checks them.
    pub fn limits(&self) -> Vec<(LimitUse, DropReason)> {
        let (load, id, options) = (self.sessions.load(), self.listener.id, &self.listener.options);
        // A client shares each of its cells with other clients, so the least used cell decides.
        let client: Vec<&Cell> = load.client(id, &self.key.src).collect();
        let all = Vec::from_iter(load.listener(id));
        let open = |key: &str, limit: Option<u32>, cells: &[&Cell], reason: DropReason| {
            let used = cells.iter().map(|cell| cell.sessions(Counted::Connected)).min();
            let (limit, used) = (limit?, used.unwrap_or(0));
            let reached = used >= limit;
            Some((LimitUse { key: key.to_owned(), limit, used: Some(used), reached }, reason))
        };
        let new = |key: &str, limit: Option<u32>, cells: &[&Cell], reason: DropReason| {
            let limit = limit?;
            let spent = cells.iter().map(|cell| !cell.has_budget(limit, self.now_ns)).min();
            let reached = spent == Some(true);
            Some((LimitUse { key: key.to_owned(), limit, used: None, reached }, reason))
        };
        let (open_per_client, new_per_client) =
            (options.max_connections_per_client, options.max_new_connections_per_client);
        let limits = [
            open(
                "max-connections-per-client",
                open_per_client,
                &client,
                DropReason::ClientConnectionLimit,
            ),
            open("max-connections", options.max_connections, &all, DropReason::ConnectionLimit),
            new(
                "max-new-connections-per-client",
                new_per_client,
                &client,
                DropReason::ClientRateLimit,
            ),
            new("max-new-connections", options.max_new_connections, &all, DropReason::RateLimit),
        ];
        limits.into_iter().flatten().collect()
    }

    /// The client's persistence entry, and its meaning for the listener.
    pub fn binding(&self) -> Option<(Binding, Bound)> {
        let now_ms = self.now_ns / 1_000_000;
        let look_up = |_| {
            resolve_client(self.sessions, self.tables, self.listener, &self.key.src, now_ms)
                .inspect_err(|_| std::thread::yield_now())
                .ok()
        };
        (0..LOOKUP_TRIES).find_map(look_up)?
    }

    /// A backend's open sessions, if a scheduler or a limit counts them.
    pub fn backend_sessions(&self, backend: BackendId) -> Option<u32> {
        let is_counted = self.tables.counted().1.binary_search(&backend).is_ok();
        is_counted.then(|| self.sessions.load().backend_sessions(backend, Counted::Open))
    }

    /// The reason why the scheduler skips a backend. The caller supplies `outside_tier`, the reason to report for a
    /// backend that is not in its group's serving tier.
    pub fn exclusion(&self, backend: &BackendEntry, outside_tier: Exclusion) -> Option<Exclusion> {
        let connected = || self.sessions.load().backend_sessions(backend.id, Counted::Connected);
        let is_dnat = self.listener.mode == ForwardingMode::Dnat;
        let reasons = [
            (backend.draining, Exclusion::Draining),
            (!backend.healthy, Exclusion::Unhealthy),
            (!backend.in_serving_tier, outside_tier),
            (backend.weight == 0, Exclusion::ZeroWeight),
            (is_dnat && backend.addr == self.key.src, Exclusion::IsClient),
            (backend.max_connections.is_some_and(|limit| connected() >= limit), Exclusion::Full),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// The client's recent UDP requests without a session, from any port, and whether each was answered.
    pub fn requests(&self) -> Vec<(Opened, bool)> {
        let (tables, listener) = (self.tables, self.listener);
        let Some(lane) = self.sessions.fast_lane() else { return Vec::new() };
        if tables.requests_at(listener, self.key.dst_port).is_none() {
            return Vec::new();
        }
        let describe = |request: Request<'_>| {
            let backend = self.sessions.counters().slots().backend_of(request.counter_slot())?;
            let method = Method::of(tables, listener, &request.key);
            // The hash may select another backend by now, but no request skips its first choice.
            let choice = Choice {
                skipped: false,
                ..describe_choice(tables, listener, method, backend, false)
            };
            let time_ns =
                self.now_ns.checked_sub(request.age_ms(self.now_ns / 1_000_000) * 1_000_000)?;
            Some((Opened { key: request.key, backend, choice, time_ns }, request.is_answered()))
        };
        lane.requests().like(self.key).filter_map(describe).collect()
    }

    /// Predicts the outcome of a new connection.
    pub fn forecast(&self) -> Forecast {
        self.choose().unwrap_or_else(Forecast::Refused)
    }

    /// Follows the order of `Admission::open`.
    fn choose(&self) -> Result<Forecast, DropReason> {
        let (tables, listener, key) = (self.tables, self.listener, &self.key);
        if tables.access().denying(key).is_some() {
            return Err(DropReason::ClientDenied);
        }
        if !may_be_client(tables, &key.src) {
            return Err(DropReason::BadSource);
        }
        if let Some((_, reason)) = self.limits().into_iter().find(|(limit, _)| limit.reached) {
            return Err(reason);
        }
        let bound = self.binding().map(|(_, bound)| bound);
        let method = match bound {
            Some(Bound::To(backend)) => Method::Bound(backend, hash(tables, listener, key)),
            Some(Bound::Elsewhere) => Method::hashed(tables, listener, key),
            Some(Bound::Released) | None => Method::of(tables, listener, key),
        };
        let backend = self.first_reachable(method)?;
        if matches!(
            tables.fence(listener.id, backend, self.now_ns / 1_000_000),
            Some(Fence::Suspended)
        ) {
            return Err(DropReason::NoLease);
        }
        if listener.mode == ForwardingMode::FullNat && tables.own_lips().is_empty() {
            return Err(DropReason::NoLip);
        }
        let choice = describe_choice(tables, listener, method, backend, false);
        let is_alone = listener.schedule().is_some_and(|schedule| schedule.eligible().len() == 1);
        if choice.method == ChoiceMethod::FlowHash && key.src_port == 0 && !is_alone {
            return Ok(Forecast::NeedsPort);
        }
        let certain = is_alone || matches!(method, Method::Hash(_) | Method::Bound(..));
        Ok(Forecast::Backend { backend, choice, certain })
    }

    /// The first of the scheduler's choices that has a next hop.
    fn first_reachable(&self, method: Method) -> Result<BackendId, DropReason> {
        let (tables, load, key) = (self.tables, self.sessions.load(), &self.key);
        let listener = &self.listener.with_private_rotation();
        let mut tried = Vec::new();
        while tried.len() < BACKEND_TRIES {
            let excluded = &|id| tried.contains(&id);
            let chosen = Chooser { tables, load, listener, key, excluded }.choose(method);
            match chosen {
                Ok(backend) if tables.routes().route_to(&backend.addr).hop().is_some() => {
                    return Ok(backend.id);
                }
                Ok(backend) => tried.push(backend.id),
                Err(reason) if tried.is_empty() => return Err(reason),
                Err(_) => break,
            }
        }
        Err(DropReason::NoRoute)
    }
}
