//! Defines the admin API's types for owners and their services.

use std::net::IpAddr;

use holdfast_schema::cluster::{ServiceName, ServiceSpec};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::prefix::Prefix;
use serde::{Deserialize, Serialize};

use super::BackendStatus;

/// Request to create or replace a service. A request that changes nothing is not replicated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ServiceChange"))]
pub struct ServiceRequest {
    /// The whole service.
    pub spec: ServiceSpec,
    /// If set, the change is refused unless the service has this generation. With 0, the service must not exist yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_generation: Option<u64>,
    /// The preferred VIPs. An address is allocated only if it is free and the service has no VIP of that family yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferred_vips: Vec<IpAddr>,
    /// The reason for a change that stops the service or prevents a downgrade. A service with an `origin` needs none,
    /// because it follows an object that has changed already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub force: Option<String>,
}

/// Request to delete a service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ServiceRemoval {
    /// If set, the request is refused unless the service has this generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_generation: Option<u64>,
}

/// A service of an owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ServiceDocument {
    /// The service's name.
    pub name: String,
    /// A number that increases with each change of the service.
    pub generation: u64,
    /// The service's VIPs, at most one of each family.
    pub vips: Vec<IpAddr>,
    /// The service as its owner sent it.
    pub spec: ServiceSpec,
    /// Why new connections fail. This field is set only when a single owner is requested, and in a dry run. A dry run
    /// checks up to three backends of each group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<ServiceProblem>,
    /// Why a listener's clients go to its spares, which are its backups with the priority 65535. This field is set only
    /// when a single owner is requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
}

/// The reason why a service's clients fail.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ServiceProblem {
    /// The listener that has no healthy backend. It is absent for an outage of the network.
    pub listener: Option<String>,
    /// The result of a health check, or the outage.
    pub message: String,
}

/// An owner's grant and services.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OwnerDocument {
    /// The owner's name.
    pub name: String,
    /// The prefixes from which the owner's VIPs are allocated. The list is empty if the owner has lost its grant.
    pub vip_pool: Vec<Prefix>,
    /// The number of listeners that the owner may have.
    pub max_listeners: u32,
    /// The prefixes from which directors connect to backends with `full-nat`.
    pub lip_pool: Vec<Prefix>,
    /// The subnets to which every director is connected. `dsr-l2` needs backends in these subnets.
    pub subnets: Vec<Prefix>,
    /// The prefixes in which the owner's backends must lie. An empty list permits all addresses.
    #[serde(default)]
    pub backend_subnets: Vec<Prefix>,
    /// The prefixes in which the owner's backends may have `via`.
    #[serde(default)]
    pub via_subnets: Vec<Prefix>,
    /// The number of backends that the cluster's limit leaves for this owner's services.
    #[serde(default)]
    pub max_backends: Option<u32>,
    /// The VIPs of deleted services that still drain.
    #[serde(default)]
    pub draining_vips: Vec<IpAddr>,
    /// The services, ordered by name. Deleted services are not listed, even while they drain.
    pub services: Vec<ServiceDocument>,
}

/// Backends with their health.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BackendStatusList {
    /// The backends, ordered by group and name.
    pub backends: Vec<BackendStatus>,
}

/// All owners.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OwnerList {
    /// The owners, ordered by name.
    pub owners: Vec<OwnerDocument>,
}

impl OwnerList {
    /// Adds the running listeners and groups of all services to a configuration, for display.
    pub fn add_to(&self, spec: &mut ClusterSpec) {
        for owner in &self.owners {
            for service in &owner.services {
                let name = ServiceName { owner: owner.name.clone(), name: service.name.clone() };
                let (listeners, groups) = service.spec.running(&name, &service.vips);
                spec.listeners.extend(listeners);
                spec.groups.extend(groups);
            }
        }
    }
}
