//! Models the API server, Holdfast and the clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Parser;
use holdfast_admin::{OwnerDocument, ServiceChange, ServiceDocument, ServiceProblem, ServiceSpec};
use holdfast_schema::config::{BackendSpec, ClusterSpec, check_name, validate};
use holdfast_schema::prefix::Prefix;
use serde_json::{Value, json};

use crate::core::notice::{Notice, Reason};
use crate::core::objects::{Kind, Metadata};
use crate::core::options::Options;
use crate::core::reconcile::Reconciler;
use crate::core::reconcile::action::{Action, Change, Outcome, Update, Write};
use crate::core::scope::{DEFAULT_CLASS, Scope, service_name};

/// Selects requests by their service and their contents.
type Filter = fn(&str, &Action) -> bool;

pub struct World {
    pub reconciler: Reconciler,
    pub now: Instant,
    pub objects: BTreeMap<(Kind, String), Value>,
    pub owner: OwnerDocument,
    pub events: Vec<Notice>,
    /// The kind of each request. Events, condition updates and successful dry runs are not logged.
    log: Vec<&'static str>,
    /// Whether the backends of a service pass their checks.
    pub works: fn(&ServiceSpec) -> bool,
    options: Options,
    pub fails: Filter,
    pub hangs: Filter,
    pub hanging: Vec<(String, Action)>,
    version: u64,
}

pub fn prefixes(text: &str) -> Vec<Prefix> {
    text.split_whitespace().map(|prefix| prefix.parse().unwrap()).collect()
}

pub fn scope() -> Scope {
    Scope::new("one", DEFAULT_CLASS, false)
}

pub fn local() -> Value {
    json!({ "externalTrafficPolicy": "Local", "healthCheckNodePort": 32000 })
}

pub fn port(name: &str, protocol: &str, number: u16) -> Value {
    json!({ "name": name, "protocol": protocol, "port": number, "nodePort": 30000 + number })
}

/// Applies a merge patch (RFC 7386).
fn merge(target: &mut Value, patch: Value) {
    let Value::Object(fields) = patch else { return *target = patch };
    for (key, value) in fields {
        merge(&mut target[&key], value);
        target.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    }
}

impl World {
    /// A running controller with the nodes n1, n2 and n3 in the directors' subnets.
    pub fn new() -> World {
        let owner = OwnerDocument {
            name: "k8s".into(),
            vip_pool: prefixes("198.18.0.0/22 2001:db8:1::/120"),
            max_listeners: 500,
            max_backends: Some(10_000),
            backend_subnets: Vec::new(),
            via_subnets: Vec::new(),
            draining_vips: Vec::new(),
            lip_pool: prefixes("198.51.100.0/24 2001:db8:2::/120"),
            subnets: prefixes("10.0.0.0/24 fd00::/64"),
            services: Vec::new(),
        };
        let mut world = World {
            reconciler: Reconciler::new(scope(), Options::default()),
            options: Options::default(),
            works: |_| true,
            now: Instant::now(),
            objects: BTreeMap::new(),
            owner,
            events: Vec::new(),
            log: Vec::new(),
            fails: |_, _| false,
            hangs: |_, _| false,
            hanging: Vec::new(),
            version: 0,
        };
        for n in 1..=3 {
            world.node(&format!("n{n}"), &format!("10.0.0.{n} fd00::{n}"));
        }
        world.restart(scope());
        world
    }

    /// A world with the Service `web`, and an empty log.
    pub fn with(spec: Value) -> World {
        let mut world = World::new();
        world.create("web", spec);
        world.requests();
        world
    }

    pub fn configure(&mut self, flags: &str) {
        self.options = crate::args::Arguments::parse_from(
            format!("program --owner k8s {flags}").split_whitespace(),
        )
        .options;
        self.restart(scope());
    }

    /// Stops the controller until the next restart.
    pub fn stop(&mut self) {
        self.reconciler.suspend();
    }

    fn checked(&self, service: ServiceDocument) -> ServiceDocument {
        let problem =
            || ServiceProblem { listener: Some("tcp-80-v4".into()), message: "no response".into() };
        ServiceDocument { problem: (!(self.works)(&service.spec)).then(problem), ..service }
    }

    fn listing(&self) -> OwnerDocument {
        let mut owner = self.owner.clone();
        owner.services = owner.services.into_iter().map(|service| self.checked(service)).collect();
        owner
    }

    pub fn restart(&mut self, scope: Scope) {
        self.reconciler = Reconciler::new(scope, self.options.clone());
        for kind in Kind::ALL {
            self.list(kind);
        }
        self.list_services();
    }

    pub fn list(&mut self, kind: Kind) {
        let objects = self.objects.iter().filter(|(key, _)| key.0 == kind);
        self.reconciler.update(Update::Listed(
            kind,
            objects.map(|(_, json)| kind.parse(json).unwrap()).collect(),
        ));
        self.settle();
    }

    pub fn list_services(&mut self) {
        self.now += Duration::from_micros(1);
        self.reconciler.list_services(self.listing(), self.now);
        self.settle();
    }

    /// Creates or changes an object, without running the controller.
    pub fn store(&mut self, kind: Kind, name: &str, patch: Value) {
        self.version += 1;
        let (key, version) = ((kind, name.to_owned()), self.version.to_string());
        let new = json!({ "metadata": { "namespace": "shop", "name": name, "uid": version } });
        let json = self.objects.entry(key.clone()).or_insert(new);
        merge(json, patch);
        json["metadata"]["resourceVersion"] = version.into();
        let (object, metadata) = (kind.parse(json).unwrap(), &json["metadata"]);
        if metadata["deletionTimestamp"].is_string() && metadata["finalizers"][0].is_null() {
            self.objects.remove(&key);
            return self.reconciler.update(Update::Deleted(object));
        }
        self.reconciler.update(Update::Changed(object));
    }

    pub fn patch(&mut self, kind: Kind, name: &str, patch: Value) {
        self.store(kind, name, patch);
        self.settle();
    }

    pub fn delete(&mut self, kind: Kind, name: &str) {
        self.patch(kind, name, json!({ "metadata": { "deletionTimestamp": "now" } }));
    }

    pub fn create(&mut self, name: &str, spec: Value) {
        self.declare(name, json!({ "spec": spec }));
        self.settle();
        self.wait(2);
    }

    /// Creates a Service, without running the controller.
    pub fn declare(&mut self, name: &str, patch: Value) {
        let spec = json!({ "type": "LoadBalancer", "loadBalancerClass": DEFAULT_CLASS, "ipFamilies": ["IPv4"], "ports": [port("http", "TCP", 80)] });
        let mut service = json!({ "spec": spec });
        merge(&mut service, patch);
        self.store(Kind::Service, name, service);
    }

    /// Creates Services with one ready pod each.
    pub fn populate(&mut self, numbers: std::ops::Range<usize>) {
        for name in numbers.map(|n| format!("s{n}")) {
            let metadata = json!({ "labels": { "kubernetes.io/service-name": name } });
            self.store(
                Kind::EndpointSlice,
                &name,
                json!({ "metadata": metadata, "endpoints": [{}], "ports": [{ "name": "http" }] }),
            );
            self.declare(&name, json!({}));
        }
        self.settle();
        self.now += Duration::from_secs(2);
        self.settle();
    }

    /// Changes the `spec` of `web`.
    pub fn edit(&mut self, spec: Value) {
        self.patch(Kind::Service, "web", json!({ "spec": spec }));
    }

    pub fn annotate(&mut self, key: &str, value: impl Into<Value>) {
        let annotations = json!({ format!("holdfast.internal/{key}"): value.into() });
        self.patch(Kind::Service, "web", json!({ "metadata": { "annotations": annotations } }));
    }

    pub fn node(&mut self, name: &str, addresses: &str) {
        let addresses: Value =
            addresses.split(' ').map(|ip| json!({ "type": "InternalIP", "address": ip })).collect();
        self.patch(Kind::Node, name, json!({ "status": { "addresses": addresses, "conditions": [{ "type": "Ready", "status": "True" }] } }));
    }

    /// Sets the pods of `web`. Each word is a pod's node, followed by `:terminating` or `:unready` unless the pod is
    /// ready.
    pub fn pods(&mut self, pods: &str) {
        self.slice("first", port("http", "TCP", 8080), pods);
    }

    pub fn slice(&mut self, name: &str, port: Value, pods: &str) {
        let endpoint = |(pod, host): (&str, u8)| {
            let (node, state) = pod.split_once(':').unwrap_or((pod, "ready"));
            let conditions = json!({ "ready": state == "ready", "serving": state != "unready", "terminating": state == "terminating" });
            json!({ "addresses": [format!("10.1.{}.{host}", &node[1..])], "nodeName": node, "conditions": conditions })
        };
        let endpoints: Value = pods.split_whitespace().zip(1..).map(endpoint).collect();
        let metadata = json!({ "labels": { "kubernetes.io/service-name": "web" } });
        self.patch(
            Kind::EndpointSlice,
            name,
            json!({ "metadata": metadata, "ports": [port], "endpoints": endpoints }),
        );
    }

    pub fn wait(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while let Some(at) = self.reconciler.deadline().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.settle();
        }
        self.now = self.now.max(end);
    }

    /// Runs the controller until it is idle.
    pub fn settle(&mut self) {
        for _ in 0..10_000 {
            self.now += Duration::from_micros(1);
            let actions = self.reconciler.actions(self.now);
            if self.reconciler.take_listing_request() {
                self.reconciler.list_services(self.listing(), self.now);
            } else if actions.is_empty() {
                return;
            }
            for (name, action) in actions {
                self.perform(name, action);
            }
        }
        panic!("the controller never becomes idle");
    }

    /// Completes the requests that hang.
    pub fn resume(&mut self) {
        self.hangs = |_, _| false;
        for (name, action) in std::mem::take(&mut self.hanging) {
            self.perform(name, action);
        }
        self.settle();
    }

    fn perform(&mut self, name: String, action: Action) {
        if (self.hangs)(&name, &action) {
            return self.hanging.push((name, action));
        }
        self.log.extend(match &action {
            Action::Holdfast(Change::Put(_)) => Some("put"),
            Action::Holdfast(Change::Delete { .. }) => Some("delete"),
            Action::Kubernetes(_, Write::Finalizers(_)) => Some("finalizers"),
            Action::Kubernetes(_, Write::Status(Some(_), _)) => Some("status"),
            Action::Holdfast(Change::Try(change)) => (!(self.works)(&change.spec)).then_some("try"),
            Action::Kubernetes(..) => None,
        });
        let outcome = match &action {
            _ if (self.fails)(&name, &action) => Outcome::Failed("no leader".into()),
            Action::Holdfast(change) => self.change(&name, change),
            Action::Kubernetes(service, write) => self.write(service, write),
        };
        self.reconciler.finish(&name, action, outcome, self.now);
    }

    fn write(&mut self, service: &Metadata, write: &Write) -> Outcome {
        let patch = match write {
            Write::Finalizers(list) => json!({ "metadata": { "finalizers": list } }),
            Write::Status(None, conditions) => json!({ "status": { "conditions": conditions } }),
            Write::Status(list, conditions) => {
                json!({ "status": { "loadBalancer": { "ingress": list }, "conditions": conditions } })
            }
            Write::Event(notice) => {
                self.events.push(notice.clone());
                return Outcome::Done(None);
            }
        };
        if self.service(&service.name)["metadata"]["resourceVersion"] != *service.resource_version {
            return Outcome::Conflict;
        }
        self.store(Kind::Service, &service.name, patch);
        Outcome::Done(None)
    }

    fn change(&mut self, name: &str, change: &Change) -> Outcome {
        let current =
            self.owner.services.iter().find(|old| old.name == name).map_or(0, |old| old.generation);
        let new = match change {
            Change::Try(change) => {
                return self
                    .admit(name, change)
                    .map_or_else(Outcome::Refused, |new| Outcome::Done(Some(self.checked(new))));
            }
            Change::Delete { generation } if *generation == current => None,
            Change::Put(change)
                if change.expected_generation.is_none_or(|expected| expected == current) =>
            {
                match self.admit(name, change) {
                    Ok(new) => Some(new),
                    Err(reason) => return Outcome::Refused(reason),
                }
            }
            _ => return Outcome::Conflict,
        };
        self.owner.services.retain(|old| old.name != name);
        self.owner.services.extend(new.clone());
        Outcome::Done(new)
    }

    /// Models Holdfast's validation of a service. Checks the VIPs and the limits, and runs the production checks on the
    /// listeners and groups.
    fn admit(&mut self, name: &str, change: &ServiceChange) -> Result<ServiceDocument, String> {
        check_name(name)?;
        let spec: ServiceSpec = serde_json::from_value(json!(change.spec)).unwrap();
        let (own, others): (Vec<_>, Vec<_>) =
            self.owner.services.iter().partition(|old| old.name == name);
        let is_pinned = spec.listeners[0].vip.is_unspecified();
        let listeners = spec.listeners_at(if is_pinned { &own[0].vips } else { &[] });
        for (new, other) in listeners.iter().flat_map(|new| {
            others
                .iter()
                .filter(|other| other.vips.contains(&new.vip))
                .map(move |other| (new, &other.spec))
        }) {
            if spec.sharing_key.is_none()
                || spec.sharing_key != other.sharing_key
                || other.listeners.iter().any(|old| old.name == new.name)
            {
                return Err(format!("{} is in use", new.vip));
            }
        }
        let sizes = others
            .iter()
            .map(|other| &other.spec)
            .chain([&spec])
            .flat_map(|spec| &spec.groups)
            .map(|group| group.backends.len() as u32);
        if sizes.clone().count() > self.owner.max_listeners as usize
            || Some(sizes.sum()) > self.owner.max_backends
        {
            return Err("the limit is reached".into());
        }
        let mut vips: Vec<_> = listeners.iter().map(|listener| listener.vip).collect();
        vips.sort();
        vips.dedup();
        let mut cluster = ClusterSpec {
            lips_per_director: 1,
            listeners: listeners.into(),
            groups: spec.groups.clone(),
            ..Default::default()
        };
        cluster.lip_pool.clone_from(&self.owner.lip_pool);
        if let Some(error) = validate(&cluster).first() {
            return Err(error.text());
        }
        // These directors refuse a value that the controller accepts.
        if spec.groups.iter().any(|group| group.health.timeout_ms > group.health.interval_ms) {
            return Err("health `timeout` is longer than its `interval`".into());
        }
        self.version += 1;
        Ok(ServiceDocument {
            name: name.into(),
            generation: self.version,
            vips,
            spec,
            problem: None,
            fallback: None,
        })
    }

    /// The requests since the last call.
    pub fn requests(&mut self) -> String {
        std::mem::take(&mut self.log).join(" ")
    }

    pub fn service(&self, name: &str) -> &Value {
        self.objects.get(&(Kind::Service, name.to_owned())).unwrap_or(&Value::Null)
    }

    /// The addresses and modes in a Service's status.
    pub fn status(&self, name: &str) -> String {
        let list = self.service(name)["status"]["loadBalancer"]["ingress"]
            .as_array()
            .into_iter()
            .flatten();
        list.flat_map(|item| ["ip", "ipMode"].map(|key| item[key].as_str().unwrap()))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// The Holdfast service that was created for the Kubernetes Service `web`.
    pub fn spec(&self) -> &ServiceSpec {
        let found =
            self.owner.services.iter().find(|service| service.name == service_name("shop", "web"));
        &found.unwrap_or_else(|| panic!("not served: {:?}", self.events)).spec
    }

    /// The backends of `web` other than spares, with `|` between its groups.
    pub fn backends(&self) -> String {
        let describe = |backend: &BackendSpec| match backend {
            BackendSpec { name, draining: true, .. } => format!("{name}:drain"),
            BackendSpec { name, backup: true, priority, .. } => format!("{name}:backup{priority}"),
            BackendSpec { name, weight: 1 | 100, .. } => name.clone(),
            BackendSpec { name, weight, .. } => format!("{name}*{weight}"),
        };
        let groups = self.spec().groups.iter().map(|group| {
            group
                .backends
                .iter()
                .filter(|b| !b.is_spare("k8s:"))
                .map(describe)
                .collect::<Vec<_>>()
                .join(" ")
        });
        groups.collect::<Vec<_>>().join(" | ")
    }

    /// Returns the fields `status` and `reason` from the last status condition of the Service `web`.
    pub fn condition(&self) -> String {
        let conditions = self.service("web")["status"]["conditions"].as_array().unwrap();
        ["status", "reason"].map(|key| conditions.last().unwrap()[key].as_str().unwrap()).join(" ")
    }

    pub fn reasons(&self) -> Vec<Reason> {
        self.events.iter().map(|notice| notice.reason).collect()
    }

    pub fn warnings(&self) -> Vec<Reason> {
        self.events
            .iter()
            .filter(|notice| notice.is_warning())
            .map(|notice| notice.reason)
            .collect()
    }
}
