//! Defines which directors store each shard.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{ClusterState, DirectorId};
use crate::bucket::ShardId;
use crate::config::SessionCopies;

/// Records which directors should have a replica of each shard. Each shard's leader adds and removes replicas until its
/// Raft group matches the placement.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Placement {
    /// A counter that increases with every change.
    pub version: u64,
    /// For each shard, the directors that store it. Empty if every director stores every shard.
    pub replicas: Vec<Vec<DirectorId>>,
    /// The failure domain of each director whose node file sets one.
    pub domains: BTreeMap<DirectorId, String>,
}

/// A change of the placement.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum PlacementCommand {
    /// Replaces [`Placement::replicas`].
    Assign {
        /// The version from which the new lists were derived.
        expected: u64,
        /// For each shard, the directors that are to store it.
        replicas: Vec<Vec<DirectorId>>,
    },
    /// Records a director's failure domain.
    SetDomain {
        /// The director.
        director: DirectorId,
        /// The domain, if the node file names one.
        domain: Option<String>,
    },
}

impl ClusterState {
    /// Whether each shard has its own list of directors. Always false with three or fewer members, even if lists remain
    /// from when the cluster was larger. Recovering a small cluster therefore does not depend on the lists.
    pub fn is_placed(&self) -> bool {
        !self.placement.replicas.is_empty() && self.members.len() > SessionCopies::Three.limit()
    }

    /// The directors of a shard, or `None` if every director stores it. The list may still name a removed director.
    pub fn replicas(&self, shard: ShardId) -> Option<&[DirectorId]> {
        let replicas = self.placement.replicas.get(usize::from(shard.0))?;
        self.is_placed().then_some(replicas)
    }

    /// Whether a replica of the shard belongs on this director.
    pub fn is_placed_on(&self, shard: ShardId, director: DirectorId) -> bool {
        self.replicas(shard).is_none_or(|replicas| replicas.contains(&director))
    }
}
