//! Runs an additional health check for backends that use direct server return. The check takes the same path as the
//! clients' packets, and verifies that the backend decapsulates tunnelled packets and accepts packets for the VIP.
//!
//! The backend's reply is addressed to one of this director's local IPs (LIPs), which all directors announce. While
//! announcements are changing, another director may receive the reply. A result therefore counts only if the
//! announcements have been stable for a while.

use std::net::IpAddr;
use std::time::Duration;

use holdfast_director::reach::{ReachCheck, ReachResult};
use holdfast_director::session::SessionTable;
use holdfast_schema::cluster::{BackendId, ClusterState};
use holdfast_schema::flow::Protocol;
use tokio::time::Instant;

use super::check::Failure;
use crate::forward::Forwarder;
use crate::node::Node;

/// Polling interval while waiting for the reply.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The VIP and port of a listener whose packets reach the backend unmodified.
pub type Service = (IpAddr, u16);

/// Returns the VIP and port of each direct-server-return TCP listener of a group. UDP listeners are skipped, because
/// there is no request that every UDP server answers.
///
/// The result is empty if the group also has listeners in other modes. Health is tracked per backend and not per
/// listener, so a failed check would also remove the backend from those listeners, although they can still use it.
pub fn services(cluster: &ClusterState, group: &str) -> Vec<Service> {
    let specs = cluster.listeners.values().map(|listener| &listener.spec);
    let specs: Vec<_> = specs.filter(|spec| spec.group == group).collect();
    if !specs.iter().all(|spec| spec.mode.is_direct()) {
        return Vec::new();
    }
    let tcp = specs.into_iter().filter(|spec| spec.protocol == Protocol::Tcp);
    tcp.map(|spec| (spec.vip, spec.port)).collect()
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

/// Returns the packet forwarder, or `None` if replies to checks might currently not reach this director.
fn receiving_forwarder(node: &Node) -> Option<&Forwarder> {
    let announced = node.announced.lock().announcement.as_deref() == Some("announced");
    node.forwarder.get().filter(|_| announced && node.denial_is_authoritative())
}

/// Checks a backend at a VIP. Returns `None` if the check cannot be sent or its reply might not reach this director.
pub async fn check(
    node: &Node,
    (vip, port): Service,
    backend: BackendId,
    timeout: Duration,
) -> Option<Result<(), Failure>> {
    let forwarder = receiving_forwarder(node)?;
    let table = forwarder.sessions();
    let check = table.reach().begin((vip.into(), port), backend, rand::random())?;
    let pending = PendingCheck { table, check };
    let started = Instant::now();
    // Send the check a second time after half of the timeout, in case the first packet is lost.
    for until in [timeout / 2, timeout] {
        forwarder.check_reach(check);
        while started.elapsed() < until {
            match pending.table.reach().result(&check) {
                Some(ReachResult::Accepted) => return Some(Ok(())),
                // The check could not be sent. That is a local problem and says nothing about the backend.
                Some(ReachResult::Unsent) => return None,
                Some(ReachResult::Refused) => {
                    let reason = format!("the backend refuses connections to {vip} port {port}");
                    return Some(Err(Failure::Backend(reason)));
                }
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
    receiving_forwarder(node)?;
    let reason = format!(
        "the backend does not answer for {vip} port {port} along the clients' path: check that holdfast-backend \
         runs there and has that VIP, and that the backend has a route to the LIPs"
    );
    Some(Err(Failure::Backend(reason)))
}

#[cfg(test)]
mod tests {
    use holdfast_schema::session::ForwardingMode;

    use super::*;
    use crate::announce::desired::tests::cluster;

    #[test]
    fn only_direct_return_tcp_listeners_are_checked() {
        let mut cluster = cluster();
        let group = cluster.listeners.values().next().unwrap().spec.group.clone();
        assert_eq!(services(&cluster, &group), []);
        let mut expected = Vec::new();
        for listener in cluster.listeners.values_mut() {
            listener.spec.mode = ForwardingMode::DsrTunnel;
            if listener.spec.group == group && listener.spec.protocol == Protocol::Tcp {
                expected.push((listener.spec.vip, listener.spec.port));
            }
        }
        assert!(!expected.is_empty());
        assert_eq!(services(&cluster, &group), expected);
        assert_eq!(services(&cluster, "another"), []);
        let first = cluster.listeners.values_mut().find(|listener| listener.spec.group == group);
        let mut plain = first.unwrap().clone();
        plain.spec.mode = ForwardingMode::FullNat;
        cluster.listeners.insert("plain".to_owned(), plain);
        assert_eq!(
            services(&cluster, &group),
            [],
            "a group with a full-nat listener is not checked"
        );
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
}
