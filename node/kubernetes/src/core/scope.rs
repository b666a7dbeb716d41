//! Decides which Kubernetes Services and Holdfast services belong to this controller, and derives their names.
//!
//! A service is named `NAMESPACE.NAME`, and a digest replaces the end of a name that exceeds 63 characters. Its origin
//! records the class and the UID of the namespace `kube-system`, and a controller never changes or deletes a service of
//! another class or cluster. An instance is not ready while a controller of another class holds its Lease.
//!
//! The finalizer is `holdfast.internal/load-balancer`, followed by a digest if the class is not the default. Directors
//! on the nodes use none. After `--default-class` is removed, a Service without a class stays served until its type
//! changes, or until its finalizer or, if it has none, its condition is removed.

use holdfast_admin::ServiceDocument;
use holdfast_schema::config::limits::NAME_CHARS;
use sha2::{Digest, Sha256};

use super::mapping::detour::Detour;
use super::objects::Service;

pub const DEFAULT_CLASS: &str = "holdfast.internal/lb";

const FINALIZER: &str = "holdfast.internal/load-balancer";
const CONDITION: &str = "holdfast.internal/Served";

/// The Services that a controller manages: those with one load balancer class, in one Kubernetes cluster.
pub struct Scope {
    class: String,
    is_default: bool,
    /// The suffix of every `origin` field that this controller writes. It identifies the Kubernetes cluster and the
    /// load balancer class.
    mark: String,
    /// The name of this controller's finalizer. Each load balancer class uses a different name, so controllers cannot
    /// remove each other's finalizers.
    pub finalizer: String,
    /// Whether Services get the finalizer. Directors on the nodes are uninstalled together with their controller, which
    /// could then no longer remove it.
    pub uses_finalizer: bool,
    /// The `type` of the status condition that this controller sets on Services. Each load balancer class has its own
    /// type.
    pub condition: String,
}

impl Scope {
    /// `cluster` is the UID of the namespace kube-system.
    pub fn new(cluster: &str, class: &str, is_default: bool) -> Scope {
        let mark = format!(" cluster={cluster} class={}", shorten(class));
        Scope {
            class: class.to_owned(),
            is_default,
            mark,
            finalizer: for_class(FINALIZER, class),
            uses_finalizer: true,
            condition: condition_type(class),
        }
    }

    /// Whether this Kubernetes Service should have a service in Holdfast. A Service without a class is also served if
    /// it already has this controller's finalizer, or its condition where there are no finalizers. This prevents an outage if the controller is started without
    /// `--default-class` by mistake.
    pub fn serves(&self, service: &Service) -> bool {
        let is_known = self.has_finalizer(service)
            || !self.uses_finalizer && service.condition(&self.condition).is_some();
        service.spec.r#type == "LoadBalancer"
            && service.metadata.deletion_timestamp.is_none()
            && service
                .spec
                .load_balancer_class
                .as_ref()
                .map_or(self.is_default || is_known, |class| *class == self.class)
    }

    pub fn has_finalizer(&self, service: &Service) -> bool {
        service.metadata.finalizers.contains(&self.finalizer)
    }

    /// The Service's other finalizers, if it has this controller's.
    pub fn without_finalizer(&self, service: &Service) -> Option<Vec<String>> {
        let others = service.metadata.finalizers.iter().filter(|name| **name != self.finalizer);
        self.has_finalizer(service).then(|| others.cloned().collect())
    }

    pub fn origin(&self, service: &Service, detour: Detour) -> String {
        format!("{}/{}{detour}{}", service.metadata.namespace, service.metadata.name, self.mark)
    }

    /// Whether a controller with this scope has created the service.
    pub fn owns(&self, service: &ServiceDocument) -> bool {
        service.spec.origin.ends_with(&self.mark)
    }
}

/// The type of the condition that the controllers of a class set.
pub fn condition_type(class: &str) -> String {
    for_class(CONDITION, class)
}

fn for_class(name: &str, class: &str) -> String {
    if class == DEFAULT_CLASS { name.to_owned() } else { format!("{name}-{}", digest(class)) }
}

/// The name of the Holdfast service for a Kubernetes Service. It is unambiguous, because neither `namespace` nor `name`
/// can contain a dot.
pub fn service_name(namespace: &str, name: &str) -> String {
    shorten(&format!("{namespace}.{name}"))
}

/// Replaces the end of a long name with a digest. The result cannot collide with a Kubernetes object's name, because
/// such names never contain `_`.
pub fn shorten(name: &str) -> String {
    if name.len() <= NAME_CHARS {
        return name.to_owned();
    }
    let digest = digest(name);
    format!("{name:.kept$}_{digest}", kept = NAME_CHARS - 1 - digest.len())
}

pub fn digest(text: &str) -> String {
    Sha256::digest(text)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
