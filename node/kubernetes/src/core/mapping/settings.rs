//! Derives a service's listeners, forwarding modes and health checks.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use holdfast_admin::ServiceSpec;
use holdfast_schema::config::{
    CheckType, ClientAddress, GroupSpec, HealthSpec, ListenerSpec, NoBackend, Setting,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::ForwardingMode::{self, DsrL2, FullNat};

use super::annotations::{self, Annotations, PREFIX};
use super::detour::Detour;
use super::{Inputs, Members, backends, mode_of};
use crate::core::notice::{Notice, Reason};
use crate::core::objects::{Family, Port};

/// The port of kube-proxy's own health endpoint.
const KUBE_PROXY_PORT: u16 = 10_256;

/// The time for which kube-proxy keeps an idle TCP connection.
const KUBE_PROXY_IDLE_MS: u32 = 86_400_000;

/// Returns the service without backends and without an origin. Wrong settings are left out, and added to `errors`.
pub fn derive(
    inputs: &Inputs<'_>,
    errors: &mut Vec<String>,
    warnings: &mut Vec<Notice>,
) -> ServiceSpec {
    let (given, service) = (Annotations::parse(inputs, errors), inputs.service);
    let ports =
        supported_ports(inputs, warnings).map_err(|error| errors.push(error)).unwrap_or_default();
    let mut spec =
        ServiceSpec { sharing_key: inputs.assignment.sharing_key.clone(), ..Default::default() };
    let is_new = |new: &ListenerSpec| {
        inputs.running.is_some_and(|old| old.listeners.iter().all(|l| l.name != new.name))
    };
    for vip in
        service.spec.ip_families.iter().filter_map(|family| family.first(&inputs.assignment.vips))
    {
        let path = Path::choose(inputs, &given, Family::of(vip));
        warnings.extend(path.limitations(inputs, &given));
        for (protocol, port) in &ports {
            let listener = path
                .listener(inputs, &given, vip, *protocol, port)
                .map_err(|error| errors.push(error));
            if let Some(listener) =
                listener.ok().filter(|listener| !(inputs.withheld.new_ports && is_new(listener)))
            {
                let health = default_check(inputs, &given, &listener, port);
                spec.groups.push(GroupSpec { health, ..GroupSpec::new(&listener.group) });
                spec.listeners.push(listener);
            }
        }
    }
    annotations::apply(service, &given.listener, "", spec.listeners.iter_mut().collect(), errors);
    if let Some(running) = inputs.running {
        spec.listeners.iter_mut().for_each(|listener| given.restore(listener, running));
    }
    match annotated_checks(&mut spec, &given, &ports) {
        Ok(checks) => annotations::apply(service, &given.health, "health.", checks, errors),
        Err(error) => errors.push(error),
    }
    spec
}

/// Returns the health checks to which the annotations apply. If `health.type` is set, these checks test the application
/// instead of kube-proxy. If a Service has both TCP and UDP ports, the check type may suit only one of the protocols.
/// The other protocol's ports then keep their default check, because they would fail a check of that type.
fn annotated_checks<'s>(
    spec: &'s mut ServiceSpec,
    given: &Annotations,
    ports: &[(Protocol, &Port)],
) -> Result<Vec<&'s mut HealthSpec>, String> {
    let kind = given.health.get("type").and_then(CheckType::from_value);
    let implied = kind.and_then(CheckType::protocol).filter(|_| !given.health.contains_key("port"));
    let protocol = implied.filter(|protocol| ports.iter().any(|port| port.0 == *protocol));
    let mut checks = Vec::new();
    let pairs = spec.listeners.iter().zip(&mut spec.groups);
    for (listener, group) in pairs.filter(|(l, _)| protocol.is_none_or(|p| l.transport() == p)) {
        let check = &mut group.health.check;
        let mut node_port = None;
        // With direct server return, check the node port, because a node serves the listener's port only on the VIP.
        if implied.is_some() && listener.mode != FullNat {
            let port = ports.iter().find(|(p, port)| {
                (*p, port.number()) == (listener.transport(), Some(listener.port))
            });
            let missing = || {
                format!(
                    "annotation {PREFIX}health.type: there is no node port to check; set {PREFIX}health.port"
                )
            };
            node_port = Some(port.and_then(|(_, port)| port.node_port).ok_or_else(missing)?);
        }
        if kind.is_some() {
            (check.port, check.path) = (node_port, "/".to_owned());
        }
        checks.push(&mut group.health);
    }
    Ok(checks)
}

fn supported_ports<'a>(
    inputs: &Inputs<'a>,
    warnings: &mut Vec<Notice>,
) -> Result<Vec<(Protocol, &'a Port)>, String> {
    let all = &inputs.service.spec.ports;
    let supported = |port: &'a Port| match port.protocol.as_str() {
        "TCP" => Some((Protocol::Tcp, port)),
        "UDP" => Some((Protocol::Udp, port)),
        _ => None,
    };
    let ports: Vec<_> = all.iter().filter_map(supported).collect();
    let text = "SCTP ports are not served, because Holdfast forwards only TCP and UDP; move them to a Service of another class";
    if ports.is_empty() {
        return Err(text.to_owned());
    }
    warnings
        .extend((ports.len() < all.len()).then(|| Notice::new(Reason::UnsupportedProtocol, text)));
    Ok(ports)
}

fn sends_client_address(given: &Annotations) -> bool {
    let method = given.listener.get("client-address").and_then(ClientAddress::from_value);
    method.is_some_and(|method| method != ClientAddress::None)
}

/// Whether the nodes suit `dsr-l2`. A Service that already uses `dsr-l2` keeps it as long as any pod is reachable in
/// that mode. Without this rule, one new node in another subnet would switch every Service to full NAT, which hides the
/// clients' addresses.
fn suits_direct_return(inputs: &Inputs<'_>, family: Family) -> bool {
    let included = || inputs.nodes.values().filter(|node| !node.is_excluded);
    if included().all(|node| inputs.is_adjacent(node, family)) {
        return true;
    }
    let hosts = backends::serving_nodes(inputs);
    let any_node_serves = hosts.is_empty() || !inputs.service.is_local();
    inputs.running.and_then(|spec| mode_of(spec, family)) == Some(DsrL2)
        && included().any(|node| {
            inputs.is_adjacent(node, family) && (any_node_serves || hosts.contains(&*node.name))
        })
}

/// How the packets for one VIP reach the pods.
struct Path {
    family: Family,
    mode: ForwardingMode,
    uses_node_ports: bool,
}

impl Path {
    fn choose(inputs: &Inputs<'_>, given: &Annotations, family: Family) -> Path {
        let service = inputs.service;
        let has_node_ports = service.spec.allocate_load_balancer_node_ports != Some(false);
        // Session affinity needs the client's source address too, because kube-proxy uses that address to keep a client
        // on one pod.
        let needs_source =
            service.is_local() || (has_node_ports && service.affinity_ms().is_some());
        let mode = match given.listener.get("mode").and_then(ForwardingMode::from_value) {
            Some(mode) => mode,
            None if (needs_source || !has_node_ports && inputs.detour.has(Detour::NODES))
                && !sends_client_address(given)
                && suits_direct_return(inputs, family) =>
            {
                DsrL2
            }
            None => FullNat,
        };
        Path { family, mode, uses_node_ports: mode == FullNat && has_node_ports }
    }

    /// Returns a warning for each field of the Service that cannot be honoured with this way of reaching the pods.
    fn limitations(&self, inputs: &Inputs<'_>, given: &Annotations) -> Vec<Notice> {
        let (service, family, mut warnings) = (inputs.service, self.family, Vec::new());
        let is_chosen = given.listener.contains_key("mode") || sends_client_address(given);
        if self.mode == FullNat && service.is_local() && !is_chosen {
            let text = format!(
                "pods do not see the addresses of {family:?} clients, because not all nodes are in the directors' \
                 subnets; leave out the others with --node-selector, set {PREFIX}client-address to proxy-v2 if the pods accept that header, or set {PREFIX}mode \
                 to full-nat to accept this"
            );
            warnings.push(Notice::new(Reason::ClientAddressHidden, &text));
        }
        if self.uses_node_ports && service.affinity_ms().is_some() {
            let text = "a client keeps its node but may change its pod, because kube-proxy sees only the directors' \
                        addresses with full-nat; use dsr-l2 with nodes in the directors' subnets, or make the pods \
                        routable and set allocateLoadBalancerNodePorts to false";
            warnings.push(Notice::new(Reason::AffinityLimited, text));
        }
        warnings
    }

    fn listener(
        &self,
        inputs: &Inputs<'_>,
        given: &Annotations,
        vip: IpAddr,
        protocol: Protocol,
        port: &Port,
    ) -> Result<ListenerSpec, String> {
        let vip = match self.family {
            _ if !inputs.assignment.is_pinned => vip,
            Family::IPv4 => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            Family::IPv6 => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };
        let number = port.number().unwrap_or_default();
        // Keep the name independent of the traffic policy, because renaming a listener or a group would end its
        // sessions.
        let name = format!("{}-{number}-v{}", protocol.word(), if vip.is_ipv4() { 4 } else { 6 });
        let mut listener = ListenerSpec::new(&name, vip, number, protocol, &name);
        listener.mode = self.mode;
        // With full NAT, the directors probe an idle connection instead of ending it.
        if self.mode != FullNat && protocol == Protocol::Tcp {
            listener.idle_timeout_ms = KUBE_PROXY_IDLE_MS;
        }
        let options = &mut listener.options;
        // Copy the ranges of both address families. Filtering by family could leave an empty list, which would admit
        // every client.
        options.allow = given.allow.clone();
        options.persistence_ms = inputs.service.affinity_ms();
        options.persistence_table = options.persistence_ms.map(|_| "clients".to_owned());
        if self.uses_node_ports {
            let missing = || format!("port {number} has no nodePort; set one");
            options.backend_port = Some(port.node_port.ok_or_else(missing)?);
        }
        // Like kube-proxy, reject the clients of a Service without pods. If the Service has pods, keep the default of
        // dropping packets, so that clients retry until a new backend has passed its check.
        if backends::serving_nodes(inputs).is_empty() {
            listener.options.no_backend = NoBackend::Reject;
        }
        Ok(listener)
    }
}

fn default_check(
    inputs: &Inputs<'_>,
    given: &Annotations,
    listener: &ListenerSpec,
    port: &Port,
) -> HealthSpec {
    // One success is enough, because Kubernetes has already applied the pods' readiness thresholds.
    let mut health = HealthSpec { rise: 1, fall: 2, ..Default::default() };
    let check = &mut health.check;
    let is_plain = inputs.detour.has(Detour::PLAIN_CHECK)
        && given.health.keys().all(|key| annotations::is_timing(key));
    let node_port = [port]
        .into_iter()
        .chain(&inputs.service.spec.ports)
        .find_map(|p| p.node_port.filter(|_| p.protocol == "TCP"));
    (check.kind, check.port) = match (Members::of(listener, inputs.service), listener.transport()) {
        (Members::AllNodes | Members::NodesWithPods, _) if is_plain && node_port.is_some() => {
            (CheckType::Tcp, node_port)
        }
        (Members::AllNodes, _) if is_plain => (CheckType::Icmp, None),
        (Members::AllNodes, _) => (CheckType::Http, Some(KUBE_PROXY_PORT)),
        (Members::NodesWithPods, _) => {
            (CheckType::Http, inputs.service.spec.health_check_node_port)
        }
        (Members::Pods, Protocol::Tcp) => (CheckType::Tcp, None),
        (Members::Pods, Protocol::Udp) => (CheckType::None, None),
    };
    if check.kind == CheckType::Http {
        check.path = "/healthz".to_owned();
    }
    // Skip the additional check of the VIP that direct server return normally uses. That check connects from a LIP, so
    // source ranges and network policies would block it.
    check.skip_vip_check = listener.mode != FullNat;
    health
}
