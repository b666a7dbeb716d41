//! Fills a service's groups with nodes or pods.
//!
//! Nodes and endpoints are treated as by Kubernetes' service controller and kube-proxy, except where noted:
//!
//! - A cordoned or unready node stays, and its health check decides.
//! - A node with the exclusion label is drained instead of removed, unless the label's value is false.
//! - A node that is being deleted or has the autoscaler's taint becomes a backup instead of being removed. A node that
//!   reports `NetworkUnavailable` also becomes a backup, whereas Kubernetes keeps it.
//! - An endpoint that is terminating and serving is used only if none is ready. When a Service's only pod moves, the
//!   terminating pod therefore receives connections until the new node has passed a check.
//! - Any other unready endpoint gets no new connections, and its UDP flows move.
//!
//! The state of a node does not affect pods that are backends themselves. Established connections stay for as long as
//! their pod and node exist. The spare node ports find moved pods without the controller or a quorum, once the old
//! addresses have stopped answering.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use holdfast_admin::ServiceSpec;
use holdfast_schema::config::{
    BackendSpec, CheckType, Fields, GroupSpec, HealthSpec, ListenerSpec, NumberSet, Value,
    is_unicast, limits,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode;

use super::{Inputs, Members, direct, has_family, subset};
use crate::core::notice::{Notice, Reason};
use crate::core::objects::{Endpoint, Family, Node};
use crate::core::scope::shorten;

/// How suitable a pod or a node is for new sessions, from best to worst.
///
/// The states between `Ready` and `Draining` become backup tiers. The directors then stop choosing a backend as soon as
/// a better backend passes its health check. The switch is left to the directors, because the controller does not see
/// the moment at which a check passes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Ready,
    /// The node is about to be deleted, or its network is unavailable.
    LastResort,
    /// The pods are terminating, but still serving.
    Terminating,
    /// The node serves only if no pod passes its check. With the policy `Local`, it has no serving pod, and the health
    /// check detects a new one without the controller's help.
    Spare,
    /// Only existing sessions continue.
    Draining,
}

impl State {
    fn of_pod(endpoint: &Endpoint) -> State {
        let conditions = &endpoint.conditions;
        match (conditions.ready, conditions.serving, conditions.terminating) {
            (None | Some(true), ..) => State::Ready,
            (_, None | Some(true), Some(true)) => State::Terminating,
            _ => State::Draining,
        }
    }

    fn of_node(node: &Node) -> State {
        match (node.is_excluded, node.is_last_resort) {
            (true, _) => State::Draining,
            (_, true) => State::LastResort,
            _ => State::Ready,
        }
    }

    fn backend(self, name: &str, address: SocketAddr) -> BackendSpec {
        BackendSpec {
            backup: matches!(self, State::LastResort | State::Terminating | State::Spare),
            priority: if self == State::Spare {
                u16::MAX
            } else {
                (self == State::Terminating).into()
            },
            draining: self == State::Draining,
            ..BackendSpec::new(shorten(name), address)
        }
    }
}

/// The state and the node of each pod.
pub(super) type Pods<'a> = BTreeMap<SocketAddr, (State, &'a str)>;

/// Replaces the backends of all groups.
pub fn fill(mut spec: ServiceSpec, inputs: &Inputs<'_>, warnings: &mut Vec<Notice>) -> ServiceSpec {
    for (listener, group) in spec.listeners.iter().zip(&mut spec.groups) {
        let members = Members::of(listener, inputs.service);
        let family = backend_family(inputs, listener, members);
        let is_direct = listener.mode == ForwardingMode::DsrL2;
        let address = |node: &Node| {
            let ip = inputs
                .address(node, family)
                .filter(|_| !is_direct || inputs.is_adjacent(node, family))?;
            Some(SocketAddr::new(ip, 0))
        };
        let running =
            inputs.running.iter().flat_map(|spec| &spec.groups).find(|old| old.name == group.name);
        let known: BTreeSet<_> =
            running.iter().flat_map(|old| &old.backends).map(|backend| backend.address).collect();
        let pods = pods(inputs, listener, family);
        let mut backends = match members {
            Members::AllNodes
                if !inputs.withheld.further_backends
                    && direct::obstacle(inputs, listener, &pods).is_none() =>
            {
                let mut backends = pod_backends(inputs, listener, &pods);
                backends.retain(|pod| pod.via.is_some());
                backends.extend(some_nodes(inputs, running, &address, State::Spare));
                backends
            }
            Members::AllNodes => {
                let backends = some_nodes(inputs, running, &address, State::Ready);
                let is_usable = |node: &Node| !node.is_excluded && address(node).is_some();
                if !inputs.nodes.values().any(is_usable) {
                    warnings.push(unusable("no node can receive traffic"));
                }
                backends
            }
            Members::NodesWithPods => {
                nodes_with_pods(inputs, &pods, &group.health, &address, warnings)
            }
            Members::Pods => {
                if pods.keys().any(|address| !inputs.permits(address.ip())) {
                    let text = "pods outside the owner's `backend-subnets` receive no traffic; extend that list";
                    warnings.push(Notice::new(Reason::Refused, text));
                }
                pod_backends(inputs, listener, &pods)
            }
        };
        // A pod keeps its direct connections after the listener has changed to another path.
        let former = running.iter().flat_map(|old| &old.backends).filter(|old| {
            old.via.is_some_and(|via| inputs.permits(via) && inputs.permits_via(old.address.ip()))
                && pods.contains_key(&old.address)
                && listener.transport() == Protocol::Tcp
        });
        backends.extend(former.map(|old| BackendSpec { draining: true, ..old.clone() }));
        // Omit a draining backend that is not in Holdfast yet, because it has no sessions to drain.
        backends.retain(|backend| !backend.draining || known.contains(&backend.address));
        // Keep the best backend for each address. After a machine is replaced, the old and the new Node may have the
        // same address.
        backends.sort_by_key(|backend| {
            (backend.address, backend.draining, backend.backup, backend.priority)
        });
        backends.dedup_by_key(|backend| backend.address);
        if inputs.withheld.further_backends {
            backends
                .sort_by_key(|b| (b.draining, b.backup, b.priority, !known.contains(&b.address)));
            backends.truncate(known.len().max(1));
            backends.sort_by_key(|backend| backend.address);
        }
        group.backends = backends.into();
    }
    spec
}

/// The address family of a listener's backends, which is normally the VIP's family. If the nodes or the LIP pool lack
/// that family, a full-NAT listener of a dual-stack Service uses the other family.
pub(super) fn backend_family(
    inputs: &Inputs<'_>,
    listener: &ListenerSpec,
    members: Members,
) -> Family {
    let own = Family::of(listener.vip);
    let is_reachable = |family: &Family| {
        has_family(&inputs.grant.lip_pool, *family)
            && (members == Members::Pods
                || inputs.nodes.values().any(|node| inputs.address(node, *family).is_some()))
    };
    let reachable =
        [own].iter().chain(&inputs.service.spec.ip_families).copied().find(is_reachable);
    reachable.filter(|_| listener.mode == ForwardingMode::FullNat).unwrap_or(own)
}

/// The names of the nodes that have a serving pod of the Service.
pub fn serving_nodes<'a>(inputs: &Inputs<'a>) -> BTreeSet<&'a str> {
    let endpoints = inputs.slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    endpoints
        .filter(|pod| State::of_pod(pod) != State::Draining)
        .map(|pod| &*pod.node_name)
        .collect()
}

/// The pods behind a listener. A named target port can have a different number in each EndpointSlice, and a pod may be
/// in several slices.
pub(super) fn pods<'a>(inputs: &Inputs<'a>, listener: &ListenerSpec, family: Family) -> Pods<'a> {
    let (protocol, mut pods) = (listener.protocol.to_string().to_uppercase(), Pods::new());
    let mut ports = inputs.service.spec.ports.iter();
    let Some(port) =
        ports.find(|port| port.protocol == protocol && port.number() == Some(listener.port))
    else {
        return pods;
    };
    for slice in inputs.slices {
        let target = slice
            .ports
            .iter()
            .flatten()
            .find(|target| target.name == port.name && target.protocol == protocol);
        let Some(number) = target.and_then(|target| target.number()) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let ip = endpoint.addresses.first().and_then(|address| address.parse().ok());
            let Some(ip) = ip.filter(|ip| family.has(*ip) && is_unicast(*ip)) else { continue };
            let pod = (State::of_pod(endpoint), &*endpoint.node_name);
            pods.entry(SocketAddr::new(ip, number))
                .and_modify(|known| *known = pod.min(*known))
                .or_insert(pod);
        }
    }
    pods
}

fn pod_backends(inputs: &Inputs<'_>, listener: &ListenerSpec, pods: &Pods<'_>) -> Vec<BackendSpec> {
    // Remove a draining pod from a UDP listener at once, so that its flows move to other pods, as they do with
    // kube-proxy.
    let used = pods.iter().filter(|(address, (state, _))| {
        inputs.permits(address.ip())
            && (*state, listener.transport()) != (State::Draining, Protocol::Udp)
    });
    let has_own_check = inputs.has_own_check();
    let backend = |(address, (state, node)): (&SocketAddr, &(State, &str))| {
        let name = format!("pod-{}-{}", address.ip(), address.port()).replace(':', ".");
        let via = direct::next_hop(inputs, address.ip(), node).filter(|_| !has_own_check);
        BackendSpec { via, ..state.backend(&name, *address) }
    };
    used.map(backend).collect()
}

/// The nodes for the policy `Cluster`, none of which is in a better state than `best`.
fn some_nodes(
    inputs: &Inputs<'_>,
    running: Option<&GroupSpec>,
    address: &dyn Fn(&Node) -> Option<SocketAddr>,
    best: State,
) -> Vec<BackendSpec> {
    let (hosts, is_usable) = (serving_nodes(inputs), |node: &&Node| address(node).is_some());
    let names: BTreeSet<_> =
        running.iter().flat_map(|group| &group.backends).map(|backend| &backend.name).collect();
    let in_use =
        names.iter().filter_map(|name| inputs.nodes.get(*name)).filter(is_usable).collect();
    let others = inputs
        .nodes
        .iter()
        .filter(|(name, _)| !names.contains(name))
        .map(|(_, node)| node)
        .filter(is_usable);
    // At the limit on backends, further nodes would displace the pods that drain.
    let are_few = best == State::Spare || inputs.withheld.further_backends && !inputs.is_crowded;
    // Drain all nodes if the Service has no serving pod. kube-proxy's check passes even without pods, so Holdfast would
    // otherwise report a healthy service that refuses every client.
    let best = if hosts.is_empty() { State::Draining } else { best };
    let backend = |node| Some(State::of_node(node).max(best).backend(&node.name, address(node)?));
    let chosen = subset::choose(inputs, in_use, others, &hosts, are_few);
    chosen.into_iter().filter_map(backend).collect()
}

fn nodes_with_pods(
    inputs: &Inputs<'_>,
    pods: &Pods<'_>,
    check: &HealthSpec,
    address: &dyn Fn(&Node) -> Option<SocketAddr>,
    warnings: &mut Vec<Notice>,
) -> Vec<BackendSpec> {
    let mut hosts: BTreeMap<&str, BTreeMap<State, u32>> = BTreeMap::new();
    for (state, node) in pods.values() {
        *hosts.entry(node).or_default().entry(*state).or_default() += 1;
    }
    let (mut backends, mut unreachable) = (Vec::new(), None);
    for (name, mut counts) in hosts {
        // Count only the node's pods that are in the best state, because kube-proxy sends no traffic to the others.
        let (Some(node), Some((best, count))) =
            (inputs.nodes.get(&shorten(name)), counts.pop_first())
        else {
            continue;
        };
        match address(node) {
            Some(address) => backends.push(BackendSpec {
                weight: count.min(*limits::WEIGHT.end()) as u16,
                health: check_overrides(inputs, check, best),
                ..best.max(State::of_node(node)).backend(name, address)
            }),
            None if !node.is_excluded => unreachable = unreachable.or(Some(name)),
            None => {}
        }
    }
    if let Some(name) = unreachable {
        warnings.push(unusable(&format!("the pods on node {name} receive no traffic")));
    } else if backends.iter().all(|backend| backend.draining)
        && pods.values().any(|pod| pod.0 == State::Ready)
    {
        warnings.push(unusable("no node with a ready pod can receive traffic"));
    }
    let included = || inputs.nodes.iter().filter(|(_, node)| !node.is_excluded);
    if finds_pods(inputs, check)
        && !inputs.withheld.further_backends
        && included().nth(subset::quota(inputs)).is_none()
    {
        // Add every included node as a spare. A node with pods is then listed twice, but the caller keeps only the best
        // backend for each address.
        let health = check_overrides(inputs, check, State::Spare);
        let spare = |(name, node): (&String, _)| {
            Some(BackendSpec {
                health: health.clone(),
                ..State::Spare.backend(name, address(node)?)
            })
        };
        backends.extend(included().filter_map(spare));
    }
    backends
}

/// Whether the check passes only on the nodes that have a pod.
fn finds_pods(inputs: &Inputs<'_>, HealthSpec { check, .. }: &HealthSpec) -> bool {
    let spec = &inputs.service.spec;
    match check.kind {
        CheckType::Http if check.port == spec.health_check_node_port => check.status.is_none(),
        kind => {
            kind.protocol() == Some(Protocol::Tcp)
                && (check.port.is_none() || spec.ports.iter().any(|p| p.node_port == check.port))
        }
    }
}

/// Adapts the check of `healthCheckNodePort` to the state of a node's pods.
fn check_overrides(inputs: &Inputs<'_>, health: &HealthSpec, pods: State) -> Fields {
    if (health.check.kind, health.check.port)
        != (CheckType::Http, inputs.service.spec.health_check_node_port)
    {
        return Fields::new();
    }
    let field = match pods {
        // Accept 503 too. kube-proxy responds with that status if the node has only terminating pods, although it still
        // forwards to them.
        State::Terminating => {
            NumberSet::parse("200,503", &limits::HTTP_STATUS).ok().map(|set| ("status", set.into()))
        }
        // Override `fall` only to restart the health check, so that the node must pass a new check before it serves
        // again. Adding or removing any override restarts the check at once.
        State::Spare | State::Draining => Some(("fall", Value::Number(1))),
        State::Ready | State::LastResort => None,
    };
    field.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

fn unusable(fact: &str) -> Notice {
    let text = format!(
        "{fact}; a node must match --node-selector, lack the label {} (see --ignore-exclusion-label), and have an address of \
         the Service's family in the owner's `backend-subnets`, which with dsr-l2 must also be in the directors' subnets",
        Node::EXCLUDED
    );
    Notice::new(Reason::NodesUnusable, &text)
}
