//! Defines the changes of a single listener, group or backend.

use std::collections::{BTreeMap, HashMap};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{Author, Backend, BackendId, ClusterState, Group, is_owned};
use crate::config::{BackendSpec, GroupSpec, ListenerSpec};

/// A change of one item of the configuration. A new item is appended to its list, and a replaced item keeps its place.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum Edit {
    /// Create or replace a listener.
    PutListener(Box<ListenerSpec>),
    /// Remove a listener.
    RemoveListener {
        /// The listener's name.
        name: String,
    },
    /// Create or replace a group with its backends and discovery sources.
    PutGroup(Box<GroupSpec>),
    /// Remove a group.
    RemoveGroup {
        /// The group's name.
        name: String,
    },
    /// Create or replace a declared backend.
    PutBackend {
        /// The group's name.
        group: String,
        /// The backend.
        backend: Box<BackendSpec>,
    },
    /// Remove a declared backend.
    RemoveBackend {
        /// The group's name.
        group: String,
        /// The backend's name.
        name: String,
    },
    /// Drain, undrain or weight some backends.
    AdjustBackends {
        /// The group's name.
        group: String,
        /// The changes, by the backend's name.
        backends: BTreeMap<String, BackendAdjustment>,
    },
}

/// An edit, together with the metadata for the revision that it creates.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct NewEdit {
    /// The change.
    pub edit: Edit,
    /// A hash of the item at the time when the receiving director checked the edit. If the hash is set, the leader
    /// accepts the edit only while the item still has this hash.
    pub basis: Option<[u8; 16]>,
    /// The revision against which the leader validated the edit. The leader overwrites the sender's value, and replicas
    /// refuse the edit at any other revision.
    pub validated: Option<u64>,
    /// The author.
    pub author: Author,
    /// The operator's message, or else a summary of the change.
    pub message: String,
    /// The operator's reason for dropping live sessions, if the change is forced.
    pub force: Option<String>,
}

impl ClusterState {
    /// The listener with this name, as operators wrote it.
    pub fn declared_listener(&self, name: &str) -> Option<&ListenerSpec> {
        self.listeners
            .get(name)
            .filter(|_| !is_owned(name))
            .map(|listener| self.as_written(listener))
    }

    /// The name of each backend's group, and the backend's own name.
    pub fn backend_names(&self) -> HashMap<BackendId, (&str, &str)> {
        let mut names = HashMap::new();
        for (group, Group { backends, .. }) in &self.groups {
            names.extend(backends.iter().map(|(name, b)| (b.id, (group.as_str(), name.as_str()))));
        }
        names
    }

    /// The group with this name, unless it is the group of the proxies or of an owner's service.
    pub fn declared_group(&self, name: &str) -> Option<&Group> {
        self.groups.get(name).filter(|_| name != super::PROXY_GROUP && !is_owned(name))
    }

    /// The declared or discovered backend with this name in a declared group.
    pub fn backend_named(&self, group: &str, name: &str) -> Option<&Backend> {
        self.declared_group(group)?.backends.get(name)
    }
}

/// The settings of a backend that a deployment changes. Absent settings keep their values.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct BackendAdjustment {
    /// The backend's weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "json-schema", schemars(range(max = *crate::config::limits::WEIGHT.end())))]
    pub weight: Option<u16>,
    /// Whether the backend is drained. Sending this field without `drain_deadline_ms` resets the backend's deadline.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining: Option<bool>,
    /// The time after which a draining backend's sessions are ended. It requires that `draining` is true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "json-schema", schemars(range(max = *crate::config::limits::DRAIN_DEADLINE_MS.end())))]
    pub drain_deadline_ms: Option<u32>,
}
