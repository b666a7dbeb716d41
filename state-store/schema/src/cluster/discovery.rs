//! Defines the replicated results of discovery. A *source* is a DNS name, an etcd prefix or a file from which a group
//! gets backends that the configuration does not declare. The leader of the control group queries the sources.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::config::{BackendSpec, DiscoverySpec, endpoint_text};

/// Separates the source from the address in a discovered backend's name. Declared names cannot contain it.
const SEPARATOR: char = '@';

/// The results of all sources.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Discovery {
    /// A counter that increases when the discovery results change. It also increases when the proxies or the owners'
    /// services change, because they too add undeclared backends. It is independent of the configuration's revision.
    pub version: u64,
    /// The results by group and source. A source that has not been queried yet is absent.
    pub groups: BTreeMap<String, BTreeMap<String, SourceState>>,
}

impl Discovery {
    /// The results of one source.
    pub fn source(&self, group: &str, source: &str) -> Option<&SourceState> {
        self.groups.get(group)?.get(source)
    }
}

/// The results of one source.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct SourceState {
    /// The source's backends. Port 0 means that a backend has no port of its own.
    pub backends: BTreeMap<SocketAddr, DiscoveredBackend>,
    /// The reason why the last query failed completely or in part.
    pub error: Option<String>,
    /// The number of results that did not become backends.
    pub left_out: u32,
    /// The first few of these results, each with the reason.
    pub left_out_reasons: Vec<String>,
}

impl SourceState {
    /// Whether the state has a backend that needs the layout with `unlisted`.
    pub fn has_unlisted(&self) -> bool {
        self.backends.values().any(|backend| backend.unlisted)
    }
}

/// The properties that a source reports for one address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiscoveredBackend {
    /// The weight, if the source reports one.
    pub weight: Option<u16>,
    /// Whether the source reports the address as a backup.
    pub backup: bool,
    /// Whether the source no longer lists the address. The backend drains until it has no sessions.
    pub vanished: bool,
    /// Whether the source lists nothing, and the backend therefore serves only if no other backend can. It excludes
    /// `vanished`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unlisted: bool,
}

/// The value of the byte for `vanished` that stands for `unlisted`.
const UNLISTED: u8 = 2;

impl Encode for DiscoveredBackend {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let presence = if self.unlisted { UNLISTED } else { self.vanished.into() };
        (self.weight, self.backup, presence).encode(to)
    }
}

impl<Context> Decode<Context> for DiscoveredBackend {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        match Decode::decode(from)? {
            (weight, backup, presence @ 0..=UNLISTED) => Ok(DiscoveredBackend {
                weight,
                backup,
                vanished: presence == 1,
                unlisted: presence == UNLISTED,
            }),
            (.., other) => Err(DecodeError::InvalidBooleanValue(other)),
        }
    }
}

bincode::impl_borrow_decode!(DiscoveredBackend);

impl DiscoveredBackend {
    /// Combines these properties with the source's settings.
    pub fn to_spec(self, source: &DiscoverySpec, address: SocketAddr) -> BackendSpec {
        let drain = source.drain_of(address);
        BackendSpec {
            weight: self.weight.unwrap_or(source.weight),
            draining: self.vanished || source.draining || drain.is_some(),
            drain_deadline_ms: drain.flatten(),
            priority: if self.unlisted { u16::MAX } else { source.priority },
            backup: self.backup || source.backup || self.unlisted,
            max_connections: source.max_connections,
            ..BackendSpec::new(discovered_name(&source.name, address), address)
        }
    }
}

/// New results of one source.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct SourceUpdate {
    /// The group's name.
    pub group: String,
    /// The source's name.
    pub source: String,
    /// The results, which replace the previous results.
    pub state: SourceState,
}

/// The name of a discovered backend, such as `app@10.0.0.1:80`.
pub fn discovered_name(source: &str, address: SocketAddr) -> String {
    format!("{source}{SEPARATOR}{}", endpoint_text(address))
}

/// The source of the backend with this name, or `None` for a declared backend.
pub fn source_of(backend: &str) -> Option<&str> {
    backend.split_once(SEPARATOR).map(|(source, _)| source)
}
