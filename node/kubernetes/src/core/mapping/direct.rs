//! Decides whether the directors send to a Service's pods, with each pod's node as the next hop. A connection then
//! depends on no other node, whereas kube-proxy's translation of a node port is lost with that port's node.

use std::net::IpAddr;

use holdfast_admin::ServiceDocument;
use holdfast_schema::config::ListenerSpec;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::annotations::PREFIX;
use super::backends::{self, Pods, State};
use super::{Inputs, Members, contains};
use crate::core::scope::shorten;

/// The next hop of a pod on the node `name`.
pub(super) fn next_hop(inputs: &Inputs<'_>, pod: IpAddr, name: &str) -> Option<IpAddr> {
    let node = inputs.nodes.get(&shorten(name)).filter(|_| inputs.permits_via(pod))?;
    let addresses = node.internal.iter().chain(&node.external).copied();
    let adjacent =
        addresses.filter(|ip| contains(&inputs.grant.subnets, *ip) && inputs.permits(*ip));
    adjacent.min_by_key(|ip| ip.is_ipv4() != pod.is_ipv4())
}

/// The reason why a listener of a Service with the policy `Cluster` must use the nodes.
pub(super) fn obstacle(
    inputs: &Inputs<'_>,
    listener: &ListenerSpec,
    pods: &Pods<'_>,
) -> Option<String> {
    let reason = if inputs.service.affinity_ms().is_some() {
        "kube-proxy implements sessionAffinity; set allocateLoadBalancerNodePorts to false"
    } else if listener.mode != ForwardingMode::FullNat {
        "direct server return sends to the nodes"
    } else if listener.transport() == Protocol::Udp {
        "no check can confirm a direct path for UDP; set allocateLoadBalancerNodePorts to false"
    } else if inputs.has_own_check() {
        return Some(format!("the annotations {PREFIX}health.* define a check of the nodes"));
    } else if inputs.grant.via_subnets.is_empty() {
        "the owner lacks `backend-subnets` of its own, or the directors' upgrade awaits `holdfast cluster switch-format`"
    } else {
        // The pods of a deleted node are about to be removed, and must not move the Service to the nodes.
        let is_lost = |node: &str| !node.is_empty() && !inputs.nodes.contains_key(&shorten(node));
        let (address, (_, node)) = pods.iter().find(|(address, (state, node))| {
            *state != State::Draining
                && !is_lost(node)
                && next_hop(inputs, address.ip(), node).is_none()
        })?;
        return Some(if inputs.permits_via(address.ip()) {
            format!("the node {node:?} of a pod is not in a subnet of all directors")
        } else {
            "the pods are outside the owner's `backend-subnets`, or in another owner's".to_owned()
        });
    };
    Some(reason.to_owned())
}

/// Describes the connections of a running service that can end although their pod lives.
pub fn exposure(inputs: &Inputs<'_>, running: &ServiceDocument) -> Option<String> {
    let mut pairs = running.spec.listeners.iter().zip(&running.spec.groups);
    pairs.find_map(|(listener, group)| {
        let members = Members::of(listener, inputs.service);
        if members != Members::AllNodes {
            return None;
        }
        let reason = if group.backends.iter().any(|b| b.via.is_some() && !b.draining) {
            running.fallback.clone()?
        } else {
            let family = backends::backend_family(inputs, listener, members);
            let full = || "the directors' limit on backends is reached".to_owned();
            obstacle(inputs, listener, &backends::pods(inputs, listener, family))
                .or_else(|| inputs.withheld.further_backends.then(full))?
        };
        let name = &listener.name;
        Some(format!("connections to {name} pass a second node, and end if that fails: {reason}"))
    })
}
