//! Runs an additional health check for backends that use direct server return. The check takes the same path as the
//! clients' packets, and verifies that the backend decapsulates tunnelled packets and accepts packets for the VIP.
//!
//! A backend that this director reaches through its own kernel is checked likewise at its own address, because the
//! machine's firewall treats forwarded packets differently from a health check. [`from_lip`] checks the other backends of
//! full-NAT listeners, and [`evidence`] decides when its failures count.
//!
//! The backend's reply is addressed to one of this director's LIPs, which all directors announce. If the reply does not
//! arrive here, this director asks the others whether they received it. Replies can be lost while routes change, so a
//! result counts only if the announcements have been stable for a while.
//!
//! The check at a VIP pauses for ten seconds after announcements change, so a backend behind a new VIP may receive
//! clients before it has been checked there. A director that has no LIP of the VIP's address family skips that check.
//! Each director has at most 1,023 checks from a LIP in progress, and skips further ones.

pub mod evidence;
pub mod from_lip;
pub mod via;

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_admin::Announcement;
use holdfast_director::reach::{ReachCheck, ReachResult};
use holdfast_director::session::SessionTable;
use holdfast_director::tables::Route;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::node::Call;
use holdfast_node_cluster::summary::Summary;
use holdfast_node_os::clock::mono_ms;
use holdfast_node_traffic::forward::{Forwarder, ForwarderCell};
use holdfast_schema::cluster::{BackendId, Member, MemberState};
use holdfast_schema::config::{ListenerProtocol, ListenerSpec};
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::session::ForwardingMode;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::failure::Failure;

/// The shortest pause of [`poll`].
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Calls `result` until it has a value, or `limit` has passed. The pauses grow with the wait, because thousands of
/// silent backends would otherwise saturate a processor.
async fn poll<T>(limit: Duration, mut result: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        let value = result();
        let waited = started.elapsed();
        if value.is_some() || waited >= limit {
            return value;
        }
        tokio::time::sleep(POLL_INTERVAL.max(waited / 8).min(limit - waited)).await;
    }
}

/// The VIP and port of a listener whose packets reach the backend unmodified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Service {
    /// The listener's VIP.
    pub vip: IpAddr,
    /// One of the listener's ports.
    pub port: u16,
    /// Whether the backend must accept connections at this port. A backend need not listen on every port of a range.
    /// Its reset then suffices, because a reset also proves that the backend has the VIP.
    pub must_accept: bool,
}

/// The address and port at which full-NAT TCP listeners reach a backend. `open_port` is the port to which the ordinary
/// check connects.
pub fn translated(
    listeners: &[&ListenerSpec],
    backend: SocketAddr,
    open_port: Option<u16>,
) -> Option<Service> {
    let is_translated = |l: &&&ListenerSpec| {
        l.mode == ForwardingMode::FullNat && l.protocol == ListenerProtocol::Tcp
    };
    let listener = listeners.iter().find(is_translated)?;
    let of_listener = || match &listener.options.ports {
        None => Some(listener.port),
        Some(ports) => open_port.filter(|port| ports.contains(*port)).or(ports.only()),
    };
    let port = Some(backend.port()).filter(|port| *port != 0).or_else(of_listener)?;
    Some(Service { vip: backend.ip(), port, must_accept: open_port == Some(port) })
}

/// Whether a group's listeners send clients to this port of a backend, and all use full NAT. A check from a LIP could
/// otherwise remove the backend from listeners that can still use it.
pub fn is_clients_port(
    listeners: &[&ListenerSpec],
    backend: SocketAddr,
    protocol: Protocol,
    port: u16,
) -> bool {
    listeners.iter().all(|l| l.mode == ForwardingMode::FullNat && !l.protocol.is_proxied())
        && listeners
            .iter()
            .any(|l| l.transport() == protocol && l.backend_ports(backend).contains(port))
}

/// The VIPs and ports of the TCP listeners that have a single `port`. They take precedence over listeners with `ports`.
pub type SinglePorts = HashSet<(IpAddr, u16)>;

/// Collects the [`SinglePorts`] of a cluster's listeners.
pub fn single_ports<'l>(listeners: impl Iterator<Item = &'l ListenerSpec>) -> SinglePorts {
    let single = listeners.filter(|l| l.transport() == Protocol::Tcp && l.options.ports.is_none());
    single.map(|listener| (listener.vip, listener.port)).collect()
}

/// Returns the VIP and port of each direct-server-return TCP listener of a group. UDP listeners are skipped, because
/// there is no request that every UDP server answers.
///
/// The result is empty if the group also has listeners in other modes. Health is tracked per backend and not per
/// listener, so a failed check would also remove the backend from those listeners, although they can still use it.
///
/// A listener with several ports is checked at `open_port`, the port to which the ordinary check connects. If the
/// listener does not serve that port, its lowest port is used.
pub fn services(
    listeners: &[&ListenerSpec],
    single_ports: &SinglePorts,
    open_port: Option<u16>,
) -> Vec<Service> {
    if !listeners.iter().all(|listener| listener.mode.is_direct()) {
        return Vec::new();
    }
    let service = |listener: &&ListenerSpec| {
        let vip = listener.vip;
        let Some(ports) = &listener.options.ports else {
            return Some(Service { vip, port: listener.port, must_accept: true });
        };
        let preferred = open_port.filter(|port| ports.contains(*port));
        let mut candidates = preferred.into_iter().chain(ports.ranges().iter().cloned().flatten());
        let port = candidates.find(|port| !single_ports.contains(&(vip, *port)))?;
        Some(Service { vip, port, must_accept: preferred.or(ports.only()) == Some(port) })
    };
    let tcp = listeners.iter().filter(|listener| listener.transport() == Protocol::Tcp);
    tcp.filter_map(service).collect()
}

/// The conclusion from a backend's replies at its VIPs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reachability {
    /// The backend accepts connections at one or more VIPs. If it fails at another VIP, the value gives the reason for
    /// that failure.
    Reachable(Option<String>),
    /// The backend accepts no connections.
    Unreachable(Failure),
}

/// Classifies a backend by its replies, or returns `None` if there are no results. A backend that answers at one VIP
/// is healthy. The reason is that a new VIP is configured on the backends one after another, and a backend that lacks
/// the new VIP must not lose its connections at the other VIPs.
pub fn classify(answers: Vec<Result<(), Failure>>) -> Option<Reachability> {
    let total = answers.len();
    let mut failures: Vec<Failure> = answers.into_iter().filter_map(Result::err).collect();
    if failures.is_empty() {
        return (total > 0).then_some(Reachability::Reachable(None));
    }
    let first = failures.swap_remove(0);
    Some(match first {
        Failure::Backend(reason) if failures.len() + 1 < total => {
            Reachability::Reachable(Some(reason))
        }
        failure => Reachability::Unreachable(failure),
    })
}

/// A check in progress. Dropping this value frees the check's slot in the session table.
struct PendingCheck<'t> {
    table: &'t SessionTable,
    check: ReachCheck,
}

impl Drop for PendingCheck<'_> {
    fn drop(&mut self) {
        self.table.reach().end(&self.check);
    }
}

/// The handles for sending checks.
pub struct Sender {
    pub(super) node: Arc<Node>,
    pub(super) forwarder: ForwarderCell,
}

/// A request to another director.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Asks whether a backend has accepted the check with this sequence number.
    CheckReply(u32),
}

impl Call for Request {
    type Response = Option<bool>;
}

/// Whether routers prefer this director for its own LIPs. The summary gives the preference of the VIPs. `keeps_lips`
/// returns whether the director has lost its majority, but has not given up its LIPs.
fn receives_replies(own: &Summary, state: MemberState, keeps_lips: impl FnOnce() -> bool) -> bool {
    match own.announcement {
        Some(Announcement::Announced) => true,
        Some(Announcement::Worse) => own.ready && state == MemberState::Active && keeps_lips(),
        _ => false,
    }
}

impl Sender {
    /// Returns the result of a check whose reply has reached another director.
    async fn remote_result(&self, check: ReachCheck, limit: Duration) -> Option<ReachResult> {
        let request = Request::CheckReply(check.isn);
        let others = self.node.live_others().into_iter();
        let mut responses =
            FuturesUnordered::from_iter(others.map(|id| self.node.request(id, &request, limit)));
        loop {
            match responses.next().await? {
                Ok(Some(true)) => break,
                Ok(Some(false)) => return Some(ReachResult::Refused),
                Ok(None) | Err(_) => {}
            }
        }
        let mut reset = check;
        reset.resets = true;
        self.forwarder.get()?.check_reach(reset);
        Some(ReachResult::Accepted)
    }

    /// Returns the packet forwarder, or `None` if replies to checks might currently not reach this director.
    fn receiving_forwarder(&self) -> Option<&Forwarder> {
        self.announcing_forwarder().filter(|_| self.node.denial_is_authoritative())
    }

    /// Like `receiving_forwarder`, but also while another director is down or drains. The caller must then tell a lost
    /// reply from a backend's failure.
    fn announcing_forwarder(&self) -> Option<&Forwarder> {
        let node = &self.node;
        let forwarder = self.forwarder.get()?;
        let state = node.cluster()?.members.get(&node.me()?)?.state;
        let keeps_lips = || {
            !node.store.has_majority()
                && !node.summaries.offers_lips.load(Ordering::Relaxed)
                && !forwarder.tables().lacks_lease(mono_ms())
        };
        let receives = receives_replies(&node.summaries.own.load(), state, keeps_lips);
        receives.then_some(forwarder)
    }
}

/// Checks a backend at its own address, if clients' packets pass the kernel of this or another director. The result is that
/// of [`check`].
pub async fn check_translated(
    sender: &Sender,
    service: Service,
    backend: BackendId,
    timeout: Duration,
) -> Option<Result<(), Failure>> {
    let ip = service.vip;
    let route = sender.forwarder.get()?.tables().routes().route_to(&ip.into());
    let is_on_director = || {
        let is_host = |m: &Member| m.address.ip() == ip || m.connected.contains(&Prefix::host(ip));
        sender.node.cluster().is_some_and(|cluster| cluster.members.values().any(is_host))
    };
    match route {
        Route::Kernel(_) => check(sender, (service, true), backend, timeout).await,
        Route::Unusable if sender.node.network.borrow().hops.needs_forwarding(ip) => {
            let setting =
                if ip.is_ipv4() { "net.ipv4.ip_forward" } else { "net.ipv6.conf.all.forwarding" };
            let reason = format!(
                "clients cannot reach it, because its route uses no data interface: set {setting}=1, or add that interface"
            );
            Some(Err(Failure::Backend(reason)))
        }
        _ if is_on_director() => check(sender, (service, true), backend, timeout).await,
        _ => Some(Ok(())),
    }
}

/// Checks a backend at a VIP, or with `is_translated` at its own address. Returns `None` if the check cannot be sent or its reply might not reach this director.
pub async fn check(
    sender: &Sender,
    service: (Service, bool),
    backend: BackendId,
    timeout: Duration,
) -> Option<Result<(), Failure>> {
    sender.receiving_forwarder()?;
    let (Service { vip, port, must_accept }, is_translated) = service;
    let reason = match handshake(sender, service, backend, timeout).await? {
        Answer::Accepted => return Some(Ok(())),
        Answer::Refused if !must_accept => return Some(Ok(())),
        Answer::Refused => format!("the backend refuses connections to {vip} port {port}"),
        Answer::Silent if is_translated => format!(
            "it does not answer along the clients' path: let the firewall of the director's machine pass or forward packets from the LIPs to {vip} port {port}, which no program at tc may translate"
        ),
        Answer::Silent => format!(
            "the backend does not answer for {vip} port {port} along the clients' path: check that holdfast-backend \
             runs there and has that VIP, and that the backend has a route to the LIPs"
        ),
    };
    sender.receiving_forwarder()?;
    Some(Err(Failure::Backend(reason)))
}

/// A backend's reaction to a SYN.
#[derive(Clone, Copy, PartialEq)]
enum Answer {
    Accepted,
    Refused,
    Silent,
}

/// Sends the SYN of a [`check`], also while another director is down or drains.
async fn handshake(
    sender: &Sender,
    (Service { vip, port, .. }, is_translated): (Service, bool),
    backend: BackendId,
    timeout: Duration,
) -> Option<Answer> {
    let forwarder = sender.announcing_forwarder()?;
    let table = forwarder.sessions();
    let mut check = table.reach().begin((vip.into(), port), backend, rand::random())?;
    check.is_translated = is_translated;
    let pending = PendingCheck { table, check };
    let started = Instant::now();
    // Send the check a second time after half of the timeout, in case the first packet is lost.
    for until in [timeout / 2, timeout] {
        forwarder.check_reach(check);
        let local = || pending.table.reach().result(&check);
        let result = match poll(until.saturating_sub(started.elapsed()), local).await {
            None => sender.remote_result(check, timeout / 4).await,
            result => result,
        };
        match result {
            Some(ReachResult::Accepted) => return Some(Answer::Accepted),
            Some(ReachResult::Refused) => return Some(Answer::Refused),
            // The check could not be sent. That is a local problem and says nothing about the backend.
            Some(ReachResult::Unsent) => return None,
            None => {}
        }
    }
    sender.announcing_forwarder().map(|_| Answer::Silent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silent_backend_is_polled_rarely() {
        let limit = Duration::from_secs(1);
        let started = Instant::now();
        let mut calls = 0;
        let silent = || {
            calls += 1;
            None::<()>
        };
        assert_eq!(poll(limit, silent).await, None);
        assert!(started.elapsed() >= limit);
        assert!(calls < 40, "{calls}");
    }

    #[test]
    fn backend_reachable_at_one_vip_is_healthy() {
        let silent = |at: &str| Err(Failure::Backend(format!("silent at {at}")));
        assert_eq!(classify(Vec::new()), None);
        assert_eq!(classify(vec![Ok(()), Ok(())]), Some(Reachability::Reachable(None)));
        let partial = Reachability::Reachable(Some("silent at b".to_owned()));
        assert_eq!(classify(vec![Ok(()), silent("b"), silent("c")]), Some(partial));
        let unreachable = Reachability::Unreachable(Failure::Backend("silent at a".to_owned()));
        assert_eq!(classify(vec![silent("a"), silent("b")]), Some(unreachable));
    }

    #[test]
    fn survivor_without_majority_still_checks_the_path() {
        let own =
            Summary { ready: true, announcement: Some(Announcement::Worse), ..Summary::default() };
        assert!(receives_replies(&own, MemberState::Active, || true));
        assert!(!receives_replies(&own, MemberState::Active, || false));
        assert!(!receives_replies(&own, MemberState::Draining, || true));
    }
}
