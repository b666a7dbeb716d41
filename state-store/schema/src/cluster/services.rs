//! Defines the replicated services of owners. They are not part of the configuration, so they have no history, and no
//! change of the configuration removes them.
//!
//! A service's listeners and groups run beside the declared ones, under the names `OWNER:SERVICE:NAME`. A backend that
//! its service no longer lists has *departed*: it stays in its running group, and drains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{Backend, BackendId, ClusterState, Group, source_of};
use crate::config::{BackendSpec, GroupSpec, ListenerSpec};

/// Replaces the discovery source in the name of a *departed* backend, which is a backend that its service no longer
/// lists.
pub const DEPARTED: &str = "departed";

/// The listeners and groups that an owner creates, replaces and deletes together. See docs/reference/kubernetes-reference.md#owners.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct ServiceSpec {
    /// The `tcp` and `udp` listeners. An unspecified VIP, such as `0.0.0.0`, lets the cluster allocate an address of that
    /// family. All listeners of one family must have the same VIP.
    pub listeners: Vec<ListenerSpec>,
    /// The listeners' groups. An address that a group no longer lists drains, and then disappears.
    pub groups: Vec<GroupSpec>,
    /// Services of one owner that have the same key share their VIPs. Their ports must differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sharing_key: Option<String>,
    /// One line of at most 256 bytes that identifies the object for which the owner created the service.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub origin: String,
}

/// Request to create or replace a service. A request that changes nothing is not replicated.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct ServiceChange {
    /// The whole service.
    pub spec: ServiceSpec,
    /// If set, the change is refused unless the service has this generation. With 0, the service must not exist yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected_generation: Option<u64>,
    /// The preferred VIPs. An address is allocated only if it is free and the service has no VIP of that family yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferred_vips: Vec<IpAddr>,
}

/// The services of all owners.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Services {
    /// A counter that increases when a service is created, replaced or deleted.
    pub version: u64,
    /// The services, including deleted ones that still drain.
    pub all: BTreeMap<ServiceName, Arc<Service>>,
}

/// Identifies a service.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ServiceName {
    /// The owner's name.
    pub owner: String,
    /// The service's name, which is unique among its owner's services.
    pub name: String,
}

/// A service with its addresses.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Service {
    /// The [`Services::version`] of the service's last change.
    pub generation: u64,
    /// The service as its owner sent it.
    pub spec: ServiceSpec,
    /// At most one VIP of each family, in order.
    pub vips: Vec<IpAddr>,
    /// Whether the service was deleted. A deleted service stays in the state until all of its backends have been
    /// removed.
    pub deleted: bool,
}

/// A change of [`Services`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum ServiceCommand {
    /// Create or replace a service, and allocate its VIPs.
    Put(ServiceName, Box<ServiceChange>),
    /// Delete a service. If a generation is given, it must be the service's current generation.
    Delete(ServiceName, Option<u64>),
    /// Remove the listed backends, for which the leader has found no sessions. A backend is kept if its service still
    /// lists it.
    Retire(BTreeSet<BackendId>),
}

impl ServiceName {
    /// Returns the item's full name, `OWNER:SERVICE:NAME`. It cannot collide with a name in the configuration, because
    /// those names contain no colon.
    pub fn qualify(&self, item: &str) -> String {
        format!("{}:{}:{item}", self.owner, self.name)
    }

    /// The service to which a running listener or group belongs, or `None` if the configuration declares the item.
    pub fn of(item: &str) -> Option<ServiceName> {
        let (owner, rest) = item.split_once(':')?;
        Some(ServiceName { owner: owner.to_owned(), name: rest.split_once(':')?.0.to_owned() })
    }
}

impl std::fmt::Display for ServiceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.owner.escape_debug(), self.name.escape_debug())
    }
}

/// Whether a running listener or group belongs to an owner's service.
pub fn is_owned(item: &str) -> bool {
    item.contains(':')
}

impl BackendSpec {
    /// Whether this backend of `group` is a *spare*: a backup backend with priority 65535 in an owner's service. A
    /// spare is expected to fail its health check until it is needed, so the failure is not reported.
    pub fn is_spare(&self, group: &str) -> bool {
        self.backup && self.priority == u16::MAX && is_owned(group)
    }
}

impl ServiceSpec {
    /// Returns the listeners, each with the VIP from `vips` that matches its address family.
    pub fn listeners_at(&self, vips: &[IpAddr]) -> Vec<ListenerSpec> {
        let placed = |listener: &ListenerSpec| {
            let vip = vips.iter().find(|vip| vip.is_ipv4() == listener.vip.is_ipv4());
            ListenerSpec { vip: *vip.unwrap_or(&listener.vip), ..listener.clone() }
        };
        self.listeners.iter().map(placed).collect()
    }

    /// Returns the listeners and groups with their full names and allocated VIPs. The result is replicated state, so
    /// changing how it is computed requires a new format.
    pub fn running(
        &self,
        name: &ServiceName,
        vips: &[IpAddr],
    ) -> (Vec<ListenerSpec>, Vec<GroupSpec>) {
        let (mut listeners, mut groups) = (self.listeners_at(vips), self.groups.clone());
        let qualify = |item: &mut String| *item = name.qualify(item);
        for ListenerSpec { name, group, options, .. } in &mut listeners {
            if vips.len() > 1 {
                options.address_group.get_or_insert_with(|| "vips".to_owned());
            }
            let shared = options.persistence_table.iter_mut().chain(&mut options.address_group);
            shared.chain([name, group]).for_each(qualify);
        }
        for group in groups.iter_mut() {
            qualify(&mut group.name);
        }
        (listeners, groups)
    }
}

impl Services {
    /// The service with this name, unless it was deleted.
    pub fn get(&self, name: &ServiceName) -> Option<&Service> {
        self.all.get(name).map(Arc::as_ref).filter(|service| !service.deleted)
    }

    /// The services that have not been deleted.
    pub fn live(&self) -> impl Iterator<Item = (&ServiceName, &Service)> + Clone {
        self.all.iter().map(|(name, service)| (name, &**service)).filter(|(_, s)| !s.deleted)
    }

    /// Returns an owner's services, except the deleted ones.
    pub fn of(&self, owner: &str) -> impl Iterator<Item = (&ServiceName, &Service)> + Clone {
        self.live().filter(move |(name, _)| name.owner == owner)
    }

    /// The number of listeners that count towards an owner's `max-listeners`.
    pub fn listeners_of(&self, owner: &str) -> usize {
        self.of(owner).map(|(_, service)| service.spec.listeners.len()).sum()
    }

    /// Whether a running listener or group belongs to a deleted service.
    pub fn is_deleted(&self, item: &str) -> bool {
        ServiceName::of(item)
            .and_then(|name| self.all.get(&name))
            .is_some_and(|service| service.deleted)
    }
}

impl Group {
    /// The number of backends that count towards the cluster's limit. Departed backends do not count.
    pub fn counted_backends(&self) -> usize {
        if is_owned(&self.spec.name) { self.spec.backends.len() } else { self.backends.len() }
    }
}

impl ClusterState {
    /// A counter that increases with each change of the configuration or of a service.
    pub fn settings_version(&self) -> u64 {
        self.revision + self.services.version
    }

    /// The IDs of the backends that are draining because their services no longer list them.
    pub fn departed_backends(&self) -> BTreeSet<BackendId> {
        let owned = self.groups.iter().filter(|(name, _)| is_owned(name));
        let backends = owned.flat_map(|(_, group)| &group.backends);
        backends.filter(|(name, _)| source_of(name).is_some()).map(|(_, b)| b.id).collect()
    }

    /// The `via` of the backends, by their address. A backend that drains yields to one that has taken its address.
    pub fn next_hops(&self) -> BTreeMap<IpAddr, IpAddr> {
        let mut hops = BTreeMap::new();
        for Backend { spec, .. } in self.groups.values().flat_map(|group| group.backends.values()) {
            if let Some(via) = spec.via
                && !(spec.draining && hops.contains_key(&spec.address.ip()))
            {
                hops.insert(spec.address.ip(), via);
            }
        }
        hops
    }

    /// The names of the owners that have a grant or a service.
    pub fn owner_names(&self) -> BTreeSet<&str> {
        let granted = self.spec.owners.iter().map(|owner| owner.name.as_str());
        granted.chain(self.services.live().map(|(name, _)| name.owner.as_str())).collect()
    }

    /// Returns the listeners that the operator declared, unmodified, and the listeners of all owners' services.
    pub fn all_listeners(&self) -> impl Iterator<Item = &ListenerSpec> + Clone {
        let running = self.listeners.values().map(|listener| &listener.spec);
        self.spec.listeners.iter().chain(running.filter(|listener| is_owned(&listener.name)))
    }
}
