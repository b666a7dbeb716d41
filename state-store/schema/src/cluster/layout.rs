//! Implements the binary encoding of [`ClusterState`] for each format.
//!
//! The state is embedded in many records and messages, so its encoding begins with a version marker of its own. That
//! version is called the *layout* (see [`crate::layout`]).

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

use super::{ClusterState, SourceState};
use crate::format::Format;
use crate::layout;

impl ClusterState {
    /// The oldest format that can represent this state. Directors that support that format can read the state.
    pub fn layout(&self) -> Format {
        if self.extensions.needs_format_12() {
            return Format::TWELFTH;
        }
        let mut sources = self.discovery.groups.values().flat_map(|sources| sources.values());
        if self.extensions.needs_format_11()
            || self.certificates.layout() == Format::ELEVENTH
            || sources.any(SourceState::has_unlisted)
        {
            return Format::ELEVENTH;
        }
        if !self.extensions.is_empty() || self.certificates.layout() == Format::TENTH {
            return Format::TENTH;
        }
        if self.placement.version > 0 || !self.spec.session_copies.is_default() {
            return Format::NINTH;
        }
        let has_owner_token = self.access.values().any(|grant| grant.owner.is_some());
        if self.services.version > 0 || !self.spec.owners.is_empty() || has_owner_token {
            return Format::EIGHTH;
        }
        if !self.access.is_empty() || self.certificates.layout() == Format::SEVENTH {
            return Format::SEVENTH;
        }
        if self.pending.is_some() {
            return Format::SIXTH;
        }
        if !self.proxies.is_empty() || self.certificates.version > 0 {
            return Format::FIFTH;
        }
        if self.discovery.version > 0 {
            return Format::FOURTH;
        }
        self.format.min(Format::SECOND).max(self.spec.layout())
    }
}

impl Encode for ClusterState {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let layout = self.layout();
        layout::write_marker(layout, to)?;
        self.cluster_id.encode(to)?;
        self.bucket_key.encode(to)?;
        self.shards.encode(to)?;
        self.shard_count.encode(to)?;
        self.revision.encode(to)?;
        self.membership_epoch.encode(to)?;
        self.members.encode(to)?;
        self.lips.encode(to)?;
        self.spec.encode(to)?;
        self.listeners.encode(to)?;
        self.groups.encode(to)?;
        self.tokens.encode(to)?;
        self.planned.encode(to)?;
        self.next.encode(to)?;
        self.ca_certificate.encode(to)?;
        self.ca_key.encode(to)?;
        self.requests.encode(to)?;
        if layout > Format::FIRST {
            self.format.encode(to)?;
            self.control.encode(to)?;
        }
        if layout >= Format::FOURTH {
            self.discovery.encode(to)?;
        }
        if layout >= Format::FIFTH {
            self.proxies.encode(to)?;
            self.certificates.encode(to)?;
        }
        if layout >= Format::SIXTH {
            self.pending.encode(to)?;
        }
        if layout >= Format::SEVENTH {
            self.access.encode(to)?;
        }
        if layout >= Format::EIGHTH {
            self.services.encode(to)?;
        }
        if layout >= Format::NINTH {
            self.placement.encode(to)?;
        }
        if layout >= Format::TENTH {
            self.extensions.encode(to)?;
        }
        Ok(())
    }
}

bincode::impl_borrow_decode!(ClusterState);

impl<Context> Decode<Context> for ClusterState {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (layout, cluster_id) =
            layout::read_header(Format::TWELFTH, "the cluster's state", from)?;
        let mut cluster = ClusterState {
            cluster_id,
            bucket_key: Decode::decode(from)?,
            shards: Decode::decode(from)?,
            shard_count: Decode::decode(from)?,
            revision: Decode::decode(from)?,
            membership_epoch: Decode::decode(from)?,
            members: Decode::decode(from)?,
            lips: Decode::decode(from)?,
            spec: Decode::decode(from)?,
            listeners: Decode::decode(from)?,
            groups: Decode::decode(from)?,
            tokens: Decode::decode(from)?,
            planned: Decode::decode(from)?,
            next: Decode::decode(from)?,
            ca_certificate: Decode::decode(from)?,
            ca_key: Decode::decode(from)?,
            requests: Decode::decode(from)?,
            format: Format::FIRST,
            control: Default::default(),
            discovery: Default::default(),
            proxies: Default::default(),
            certificates: Default::default(),
            pending: None,
            access: Default::default(),
            services: Default::default(),
            placement: Default::default(),
            extensions: Default::default(),
        };
        if layout > Format::FIRST {
            cluster.format = Decode::decode(from)?;
            cluster.control = Decode::decode(from)?;
        }
        if layout >= Format::FOURTH {
            cluster.discovery = Decode::decode(from)?;
        }
        if layout >= Format::FIFTH {
            cluster.proxies = Decode::decode(from)?;
            cluster.certificates = Decode::decode(from)?;
        }
        if layout >= Format::SIXTH {
            cluster.pending = Decode::decode(from)?;
        }
        if layout >= Format::SEVENTH {
            cluster.access = Decode::decode(from)?;
        }
        if layout >= Format::EIGHTH {
            cluster.services = Decode::decode(from)?;
        }
        if layout >= Format::NINTH {
            cluster.placement = Decode::decode(from)?;
        }
        if layout >= Format::TENTH {
            cluster.extensions = Decode::decode(from)?;
        }
        Ok(cluster)
    }
}
