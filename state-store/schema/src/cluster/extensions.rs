//! Defines the extensions of the state and of the commands. They are encoded as JSON inside their frames, so a new field or
//! variant leaves the encoding of existing values unchanged.
//!
//! A new field must be omitted while it has its default. Use no hash maps or floating-point numbers, because all
//! replicas must produce the same bytes.
//!
//! State about a member or a service belongs here too, keyed by the item's ID. An unknown name is an error, because a
//! replica that skipped it would diverge from the others. JSON is larger and slower than the positional encoding, so
//! sessions do not use it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{BackendId, CertificateContent, DirectorId, GroupId, Member, StorageKeyId};
use crate::bucket::BucketKey;
use crate::config::DrainNames;

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The parts of the cluster state that are encoded as JSON, with their field names.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Extensions {
    /// The backends and priority tiers that the groups have currently selected.
    #[serde(skip_serializing_if = "is_default")]
    pub choices: Choices,
    /// The drains that have a deadline.
    #[serde(skip_serializing_if = "is_default")]
    pub drains: Drains,
    /// The third voter of a pair's control group. It is not a director, so it has no sessions and no addresses.
    #[serde(skip_serializing_if = "is_default")]
    pub tie_breaker: Option<Member>,
    /// The directors of a pair that have stopped cleanly, or whose partner has run `take-over`. Also any
    /// member that has stopped cleanly while a majority needed its vote.
    #[serde(skip_serializing_if = "is_default")]
    pub stopped: BTreeSet<DirectorId>,
    /// The data that the two directors of a pair need to merge their cluster states after a take-over.
    #[serde(skip_serializing_if = "is_default")]
    pub merging: Merging,
    /// Set from a change of the key until proxies may require a MAC in PROXY headers. A director adds the MAC once
    /// its forwarding tables have this discovery version.
    #[serde(skip_serializing_if = "is_default")]
    pub header_mac_pending: Option<u64>,
    /// The first director ID that a take-over has skipped, until the next join.
    #[serde(skip_serializing_if = "is_default")]
    pub skipped_from: Option<DirectorId>,
    /// The last members that were removed by force or while they were down, and may therefore not know of their
    /// removal.
    #[serde(skip_serializing_if = "is_default")]
    pub former: Vec<FormerMember>,
    /// The secret that has replaced those of a stolen machine.
    #[serde(skip_serializing_if = "is_default")]
    pub secret: Option<ClusterSecret>,
    /// The directors that have lost quarantined LIPs through a change of the configuration.
    #[serde(skip_serializing_if = "is_default")]
    pub former_lip_owners: BTreeMap<IpAddr, DirectorId>,
    /// The drains that a whole configuration began, and that another one may therefore end.
    #[serde(skip_serializing_if = "is_default")]
    pub declared_drains: DrainNames,
}

/// A removed member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FormerMember {
    /// Its ID.
    pub id: DirectorId,
    /// Its name, which a new member may have too.
    pub name: String,
    /// Its last address.
    pub address: SocketAddr,
    /// The SHA-256 hash of its public key.
    pub key_fingerprint: [u8; 32],
    /// Whether it was running and drained, and so needs no notice of its removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_informed: bool,
    /// Whether its machine was stolen. Formats before 12 do not record that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_stolen: Option<bool>,
}

/// The keys that all directors share, after the original ones were stolen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSecret {
    /// Replaces the bucket key in authenticating LAN heartbeats and PROXY headers.
    pub authentication: BucketKey,
    /// The storage key for new secrets. Older storage keys must seal nothing any more.
    pub storage_key: StorageKeyId,
}

/// Records when each item of the cluster state last changed, on a logical clock, so that a merge can order the changes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Merging {
    /// The logical clock, which counts the changes.
    pub clock: u64,
    /// The value of the logical clock when both directors were last up.
    pub agreed: u64,
    /// The logical time at which each item was last changed or removed, by the item's kind and name.
    pub stamps: BTreeMap<String, BTreeMap<String, u64>>,
    /// The items that differed when the configurations of a pair were merged. The value is true if the merge kept the
    /// version from the director that rejoined.
    pub differences: BTreeMap<String, bool>,
    /// The configuration's revision after the merge that produced `differences`.
    pub revision: u64,
}

impl Extensions {
    /// Whether all fields have their defaults, so that a layout without extensions can represent the state.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    pub(super) fn needs_format_12(&self) -> bool {
        !self.choices.fenced.is_empty()
            || !self.former_lip_owners.is_empty()
            || !self.declared_drains.is_empty()
    }

    pub(super) fn needs_format_11(&self) -> bool {
        self.header_mac_pending.is_some()
            || self.skipped_from.is_some()
            || !self.former.is_empty()
            || self.secret.is_some()
    }
}

/// The part of [`Transitions`](crate::availability::Transitions) that must be stored, because it cannot be recomputed
/// from new health checks.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Choices {
    /// A counter that increases with every change.
    pub version: u64,
    /// The active backend of each group with `single-active` or with one writer.
    pub active: BTreeMap<GroupId, BackendId>,
    /// The groups that stay on their backup tier until their `failback-delay` has passed.
    pub on_backup: BTreeSet<GroupId>,
    /// For each group, the priority tier that it keeps using until its `failback-delay` has passed. Groups at priority
    /// 0 are omitted.
    pub on_priority: BTreeMap<GroupId, u16>,
    /// The amounts that SRV records add to the priorities of discovered backends.
    pub srv_ranks: BTreeMap<BackendId, u16>,
    /// The former writers.
    #[serde(skip_serializing_if = "is_default")]
    pub fenced: BTreeSet<BackendId>,
}

/// The drains that have a deadline.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Drains {
    /// The serial number of the latest drain.
    pub last_serial: u64,
    /// The drain of each draining backend with a `drain-deadline`.
    pub backends: BTreeMap<BackendId, Drain>,
}

/// The countdown of a `drain-deadline`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// Distinguishes successive drains of one backend.
    pub serial: u64,
    /// The configured duration.
    pub duration_ms: u32,
    /// The time that was left when a director last recorded it.
    pub remaining_ms: u32,
}

/// The commands whose encoding identifies variants and fields by name instead of by position.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum ExtensionCommand {
    /// Replaces the stored choices, if their version still equals the version in this command.
    Choose(Choices),
    /// Lowers the remaining times of drains. The map's keys are the drains' serial numbers.
    CountDown(BTreeMap<u64, u32>),
    /// Records that a director is stopping. The number is the boot count of the stopping process.
    Stop(DirectorId, u64),
    /// Makes proxies refuse PROXY headers without a valid MAC.
    RequireHeaderMac,
    /// Makes proxies accept PROXY headers without a valid MAC, because its key is about to change.
    SuspendHeaderMac,
    /// Replaces the shared keys, and forgets the ACME accounts.
    ReplaceSecret(ClusterSecret),
    /// Replaces a certificate's content with one that is sealed with another key, unless the certificate has changed
    /// since the given version.
    Reseal(String, u64, Box<CertificateContent>),
}

macro_rules! encoded_by_name {
    ($($type:ident)*) => { $(
        impl Encode for $type {
            fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
                let json = serde_json::to_vec(self);
                json.map_err(|error| EncodeError::OtherString(error.to_string()))?.encode(to)
            }
        }

        impl<Context> Decode<Context> for $type {
            fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
                serde_json::from_slice(&Vec::<u8>::decode(from)?)
                    .map_err(|error| DecodeError::OtherString(error.to_string()))
            }
        }

        bincode::impl_borrow_decode!($type);
    )* };
}

encoded_by_name! { Extensions ExtensionCommand }
