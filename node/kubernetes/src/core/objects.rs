//! Declares the fields of Kubernetes' objects that the controller uses. Omitting the other fields saves memory. It also
//! means that an irrelevant update, such as a node's heartbeat, leaves the parsed object unchanged.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The kinds of object that the controller watches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    Service,
    EndpointSlice,
    Node,
}

impl Kind {
    pub const ALL: [Kind; 3] = [Kind::Service, Kind::EndpointSlice, Kind::Node];

    pub fn parse(self, json: &serde_json::Value) -> serde_json::Result<Object> {
        Ok(match self {
            Kind::Service => Object::Service(Deserialize::deserialize(json)?),
            Kind::EndpointSlice => Object::EndpointSlice(Deserialize::deserialize(json)?),
            Kind::Node => Object::Node(Deserialize::deserialize(json)?),
        })
    }
}

pub enum Object {
    Service(Box<Service>),
    EndpointSlice(EndpointSlice),
    Node(Node),
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub finalizers: Vec<String>,
    pub creation_timestamp: String,
    pub deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Service {
    pub metadata: Metadata,
    pub spec: Spec,
    status: ServiceStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    pub r#type: String,
    pub load_balancer_class: Option<String>,
    pub ports: Vec<Port>,
    pub ip_families: Vec<Family>,
    pub ip_family_policy: String,
    #[serde(rename = "loadBalancerIP")]
    pub load_balancer_ip: String,
    pub load_balancer_source_ranges: Vec<String>,
    pub allocate_load_balancer_node_ports: Option<bool>,
    pub health_check_node_port: Option<u16>,
    external_traffic_policy: String,
    session_affinity: String,
    session_affinity_config: serde_json::Value,
}

/// A port of a Service or of an EndpointSlice.
#[derive(PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    pub name: String,
    pub protocol: String,
    /// This is not a `u16`, because the API server accepts any number in an EndpointSlice.
    port: i32,
    pub node_port: Option<u16>,
    target_port: serde_json::Value,
}

impl Port {
    pub fn number(&self) -> Option<u16> {
        self.port.try_into().ok().filter(|port| *port != 0)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancerStatus,
    conditions: Vec<serde_json::Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadBalancerStatus {
    ingress: Vec<Ingress>,
}

/// An external address in a Service's status.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Ingress {
    pub ip: String,
    pub ip_mode: String,
    /// The ports' status. Empty unless a port has an error.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<serde_json::Value>,
}

impl Service {
    pub fn is_local(&self) -> bool {
        self.spec.external_traffic_policy == "Local"
    }

    /// The duration of the session affinity, if the Service has one.
    pub fn affinity_ms(&self) -> Option<u32> {
        let seconds = self.spec.session_affinity_config["clientIP"]["timeoutSeconds"].as_u64();
        (self.spec.session_affinity == "ClientIP")
            .then(|| seconds.unwrap_or(10_800).min(86_400) as u32 * 1_000)
    }

    pub fn conditions(&self) -> &[serde_json::Value] {
        &self.status.conditions
    }

    pub fn condition(&self, kind: &str) -> Option<&serde_json::Value> {
        self.conditions().iter().find(|condition| condition["type"] == kind)
    }

    pub fn ingress(&self) -> &[Ingress] {
        &self.status.load_balancer.ingress
    }

    /// The addresses in the status.
    pub fn published(&self) -> Vec<IpAddr> {
        self.ingress().iter().filter_map(|ingress| ingress.ip.parse().ok()).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Debug, Deserialize)]
pub enum Family {
    IPv4,
    IPv6,
}

impl Family {
    pub fn of(address: IpAddr) -> Family {
        if address.is_ipv4() { Family::IPv4 } else { Family::IPv6 }
    }

    pub fn first(self, addresses: &[IpAddr]) -> Option<IpAddr> {
        addresses.iter().copied().find(|address| self.has(*address))
    }

    pub fn has(self, address: IpAddr) -> bool {
        Family::of(address) == self
    }
}

#[derive(Deserialize)]
pub struct EndpointSlice {
    pub metadata: Box<Metadata>,
    pub ports: Option<Vec<Port>>,
    pub endpoints: Option<Vec<Endpoint>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Endpoint {
    pub addresses: Vec<String>,
    pub node_name: String,
    pub conditions: Conditions,
}

#[derive(Default, Deserialize)]
pub struct Conditions {
    pub ready: Option<bool>,
    pub serving: Option<bool>,
    pub terminating: Option<bool>,
}

#[derive(PartialEq, Deserialize)]
#[serde(from = "serde_json::Value")]
pub struct Node {
    pub name: String,
    pub internal: Vec<IpAddr>,
    pub external: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
    pub is_ready: bool,
    pub is_cordoned: bool,
    pub is_tainted: bool,
    pub director_folder: Option<String>,
    /// Whether the node is about to be deleted, or reports that it cannot reach the pods.
    pub is_last_resort: bool,
    /// Whether the node's labels exclude it from load balancing. This field is set in `options.rs`.
    pub is_excluded: bool,
}

impl Node {
    /// The annotation with a director's folder, from which a lost member list is restored.
    pub const FOLDER: &str = "holdfast.internal/director-folder";
    pub const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
}

impl From<serde_json::Value> for Node {
    fn from(node: serde_json::Value) -> Node {
        let list = |path| node.pointer(path).and_then(|list| list.as_array()).into_iter().flatten();
        let addresses = |kind: &str| {
            let items = list("/status/addresses").filter(|item| item["type"] == kind);
            items
                .filter_map(|item| item["address"].as_str()?.parse().ok())
                .filter(|ip| holdfast_schema::config::is_unicast(*ip))
                .collect()
        };
        let has_condition = |kind: &str| {
            list("/status/conditions").any(|item| item["type"] == kind && item["status"] == "True")
        };
        let metadata = &node["metadata"];
        Node {
            name: metadata["name"].as_str().unwrap_or_default().to_owned(),
            internal: addresses("InternalIP"),
            external: addresses("ExternalIP"),
            labels: Deserialize::deserialize(&metadata["labels"]).unwrap_or_default(),
            is_ready: has_condition("Ready"),
            is_cordoned: node["spec"]["unschedulable"] == true,
            director_folder: metadata["annotations"][Node::FOLDER].as_str().map(str::to_owned),
            is_tainted: list("/spec/taints").next().is_some(),
            is_last_resort: metadata["deletionTimestamp"].is_string()
                || has_condition("NetworkUnavailable")
                || list("/spec/taints")
                    .any(|taint| taint["key"] == "ToBeDeletedByClusterAutoscaler"),
            is_excluded: false,
        }
    }
}
