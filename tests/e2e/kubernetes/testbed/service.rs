//! Creates and changes Services, and observes them in Kubernetes, in Holdfast and on the wire.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use holdfast_admin::ServiceDocument;
use holdfast_tests::prelude::*;

use super::{Client, Pod, Protocol, Reply, Testbed};

pub const SERVICES: &str = "/api/v1/namespaces/default/services";
pub const CLASS: &str = "holdfast.internal/lb";

/// How a Service's traffic reaches its pods.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Policy {
    Cluster,
    Local,
    /// Directly, without node ports.
    Pods,
}

impl Policy {
    pub const ALL: [Policy; 3] = [Policy::Cluster, Policy::Local, Policy::Pods];
}

/// Builds a Service's `ports` field, which exposes `port` for both TCP and UDP.
pub fn ports(port: u16) -> Value {
    json!([
        {"name": "http", "port": port, "targetPort": "http"},
        {"name": "echo", "port": port, "targetPort": "echo", "protocol": "UDP"},
    ])
}

/// A patch that sets one of the controller's annotations.
pub fn annotation(key: &str, value: impl Into<Value>) -> Value {
    json!({"metadata": {"annotations": {format!("holdfast.internal/{key}"): value.into()}}})
}

/// Merges objects recursively.
pub fn merged(mut base: Value, patch: Value) -> Value {
    let Value::Object(fields) = patch else { return patch };
    for (key, value) in fields {
        base[&key] = merged(base[&key].take(), value);
    }
    base
}

pub struct Service<'a> {
    pub name: String,
    app: String,
    bed: &'a Testbed,
}

impl Testbed {
    /// Creates a Service with port 80 for the pods of `app`.
    pub fn service(&self, app: &str, policy: Policy) -> Result<Service<'_>> {
        self.service_with(app, policy, json!({}))
    }

    /// Like [`Testbed::service`], but merges `patch` into the object.
    pub fn service_with(&self, app: &str, policy: Policy, patch: Value) -> Result<Service<'_>> {
        let object = json!({
            "metadata": {"generateName": format!("{app}-{policy:?}-").to_lowercase()},
            "spec": {
                "type": "LoadBalancer",
                "loadBalancerClass": CLASS,
                "selector": {"app": app},
                "ports": ports(80),
                "externalTrafficPolicy": if policy == Policy::Local { "Local" } else { "Cluster" },
                "allocateLoadBalancerNodePorts": policy != Policy::Pods,
            },
        });
        let created = self.api().create(SERVICES, merged(object, patch))?;
        let name = created["metadata"]["name"].as_str().context("the Service has no name")?.into();
        Ok(Service { name, app: app.into(), bed: self })
    }

    /// Creates a Service for each of [`Policy::ALL`].
    pub fn services(&self, app: &str, patch: Value) -> Result<[Service<'_>; 3]> {
        let [cluster, local, pods] =
            Policy::ALL.map(|policy| self.service_with(app, policy, patch.clone()));
        Ok([cluster?, local?, pods?])
    }
}

impl Service<'_> {
    fn path(&self) -> String {
        format!("{SERVICES}/{}", self.name)
    }

    pub fn object(&self) -> Result<Value> {
        self.bed.api().get(&self.path())
    }

    pub fn patch(&self, patch: Value) -> Result<()> {
        self.bed.api().patch(&self.path(), patch)
    }

    pub fn delete(&self) -> Result<()> {
        self.bed.api().delete(&self.path())
    }

    /// Returns the Holdfast service that corresponds to this Kubernetes Service.
    pub fn document(&self) -> Result<Option<ServiceDocument>> {
        let origin = format!("default/{}", self.name);
        Ok(self
            .bed
            .owner()?
            .services
            .into_iter()
            .find(|service| service.spec.origin.contains(&origin)))
    }

    /// Waits for a condition. An error describes the Service's state.
    pub fn wait<T>(&self, description: &str, condition: impl FnMut() -> Result<T>) -> Result<T> {
        eventually(description, TIMEOUT, condition).with_context(|| {
            let (document, warnings) = (json!(self.document().ok()), self.warnings());
            format!(
                "Service {}, with the warnings {warnings:?}, is {document} in Holdfast",
                self.name
            )
        })
    }

    /// Waits until the status has addresses, and returns them with the Service's first port.
    pub fn addresses(&self) -> Result<Vec<SocketAddr>> {
        self.wait("the Service has an address", || {
            let object = self.object()?;
            let port = serde_json::from_value(object["spec"]["ports"][0]["port"].clone())?;
            let ingress =
                object["status"]["loadBalancer"]["ingress"].as_array().context("it is pending")?;
            let ip = |entry: &Value| serde_json::from_value::<IpAddr>(entry["ip"].clone());
            ingress.iter().map(|entry| Ok(SocketAddr::new(ip(entry)?, port))).collect()
        })
    }

    pub fn address(&self) -> Result<SocketAddr> {
        Ok(self.addresses()?[0])
    }

    pub fn wait_for_ip_mode(&self, expected: &str) -> Result<()> {
        self.wait(&format!("ipMode is {expected}"), || {
            let ingress = &self.object()?["status"]["loadBalancer"]["ingress"];
            ensure!(ingress[0]["ipMode"] == expected, "{ingress}");
            Ok(())
        })
    }

    /// Sends a request with a short timeout, and requires that one of the Service's own pods replies.
    pub fn probe(&self, client: &Client, protocol: Protocol, to: SocketAddr) -> Result<Reply> {
        let reply = client.with_timeout_ms(500).request(protocol, to)?;
        ensure!(reply.pod.starts_with(&format!("{}.", self.app)), "{to} leads to {}", reply.pod);
        Ok(reply)
    }

    /// Waits until all addresses serve TCP and UDP, and returns the first address.
    pub fn wait_until_served(&self) -> Result<SocketAddr> {
        self.wait_until_served_to(&self.bed.client)
    }

    pub fn wait_until_served_to(&self, client: &Client) -> Result<SocketAddr> {
        self.wait(&format!("{} is served", client.netns), || {
            let addresses = self.addresses()?;
            // Repeat the requests, so that they pass through all nodes.
            for to in addresses.repeat(15) {
                self.probe(client, Protocol::Tcp, to)?;
                self.probe(client, Protocol::Udp, to)?;
            }
            Ok(addresses[0])
        })
    }

    pub fn wait_until_unreachable(&self, client: &Client, to: SocketAddr) -> Result<()> {
        self.wait(&format!("{} cannot reach {to}", client.netns), || {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let reply = self.probe(client, protocol, to);
                ensure!(reply.is_err(), "{protocol:?}: {reply:?}");
            }
            Ok(())
        })
    }

    /// Opens connections, and counts them by pod.
    pub fn spread(&self, connections: usize) -> Result<BTreeMap<String, usize>> {
        let (to, mut counts) = (self.address()?, BTreeMap::new());
        for _ in 0..connections {
            *counts.entry(self.bed.client.request(Protocol::Tcp, to)?.pod).or_default() += 1;
        }
        Ok(counts)
    }

    /// Waits until new connections reach exactly these pods.
    pub fn wait_for_pods<'p>(&self, pods: impl IntoIterator<Item = &'p Pod<'p>>) -> Result<()> {
        let expected: BTreeSet<&String> = pods.into_iter().map(|pod| &pod.name).collect();
        self.wait(&format!("connections reach {expected:?}"), || {
            let counts = self.spread(30 + 5 * expected.len())?;
            ensure!(counts.keys().eq(expected.iter().copied()), "{counts:?}");
            Ok(())
        })
    }

    fn warnings(&self) -> Result<Vec<String>> {
        let selector = format!("type=Warning,involvedObject.name={}", self.name);
        let events = self.bed.api().list(&format!("/api/v1/events?fieldSelector={selector}"))?;
        Ok(events.iter().filter_map(|event| event["message"].as_str()).map(String::from).collect())
    }

    /// Waits for a warning Event that contains all of `words`.
    pub fn wait_for_warning(&self, words: &[&str]) -> Result<()> {
        self.wait(&format!("a warning contains {words:?}"), || {
            let matches = |warning: &String| words.iter().all(|word| warning.contains(word));
            ensure!(self.warnings()?.iter().any(matches), "no warning matches");
            Ok(())
        })
    }

    /// Waits until the Service's status condition has the given `reason`.
    pub fn wait_for_condition(&self, reason: &str) -> Result<()> {
        self.wait(&format!("the condition has the reason {reason}"), || {
            let conditions = &self.object()?["status"]["conditions"];
            ensure!(conditions[0]["reason"] == reason, "{conditions}");
            Ok(())
        })
    }

    /// The message of the Service's status condition.
    pub fn condition_message(&self) -> Result<String> {
        Ok(super::text(&self.object()?["status"]["conditions"][0]["message"]).to_owned())
    }

    pub fn has_finalizer(&self) -> Result<bool> {
        Ok(self.object()?["metadata"]["finalizers"].is_array())
    }

    /// Fails if the Kubernetes Service has an address or a corresponding Holdfast service.
    pub fn expect_unserved(&self) -> Result<()> {
        let ingress = &self.object()?["status"]["loadBalancer"]["ingress"];
        ensure!(ingress.is_null(), "{} has {ingress}", self.name);
        ensure!(self.document()?.is_none(), "Holdfast serves {}", self.name);
        Ok(())
    }

    pub fn wait_until_gone(&self) -> Result<()> {
        self.wait("the Service is gone", || {
            ensure!(self.document()?.is_none(), "Holdfast still has it");
            self.bed.api().expect_status(&self.path(), 404)
        })
    }
}
