//! Implements the binary encoding of the configuration and its listeners, groups and backends.
//!
//! An item that uses only the keys of formats 1 to 3 keeps the positional layout of those formats, so that older
//! releases can read it. Any other item has the *tagged* layout of format 4: its name, and a map from key names to the
//! values that differ from their defaults. A new key therefore needs no change in this file.
//!
//! Each key has a *key level*, the version of the key set that introduced it. Directors report their level to each
//! other, and clients report theirs in each change. While any member's level is too low, a director refuses the key and
//! names that member. A director that is downgraded to a release that lacks a key in use keeps the key in its stored
//! state. It cannot apply the key, so it does not become ready.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

use super::{
    BackendSpec, CheckType, ClusterSpec, Fields, GroupSpec, HealthCheck, HealthSpec,
    ListenerOptions, ListenerSpec, NumberSet, OwnerSpec, Settings, SiteSpec, Value,
};
use crate::format::Format;
use crate::layout;

fn tagged_or(settings: &impl Settings, positional: Format) -> Format {
    if settings.key_level() > 1 { Format::FOURTH } else { positional }
}

/// Encodes the keys of the tagged layout, except the name, which precedes them, and the key `except`.
fn encode_tagged<E: Encoder>(
    settings: &impl Settings,
    except: &str,
    to: &mut E,
) -> Result<(), EncodeError> {
    let mut fields = settings.to_fields(except);
    fields.remove("name");
    fields.encode(to)
}

fn decode_tagged<T: Settings, D: Decoder>(name: String, from: &mut D) -> Result<T, DecodeError> {
    let mut settings = T::from_fields(Fields::decode(from)?);
    settings.set("name", Some(&Value::Text(name)));
    Ok(settings)
}

impl ListenerSpec {
    /// The oldest format that can encode this listener.
    pub fn layout(&self) -> Format {
        let has_options = self.options != ListenerOptions::default();
        tagged_or(self, if has_options { Format::THIRD } else { Format::FIRST })
    }
}

impl Encode for ListenerSpec {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let layout = self.layout();
        layout::write_marker(layout, to)?;
        self.name.encode(to)?;
        if layout == Format::FOURTH {
            return encode_tagged(self, "", to);
        }
        (self.vip, self.port, self.protocol, self.mode, &self.group).encode(to)?;
        (self.replicate_after, self.idle_timeout_ms, self.unknown_session, self.new_udp)
            .encode(to)?;
        if layout == Format::THIRD {
            let ListenerOptions {
                fast_lane, reset_dead_after_ms, tunnel, client_address, mss, ..
            } = self.options;
            (fast_lane, reset_dead_after_ms, tunnel, client_address, mss).encode(to)?;
        }
        Ok(())
    }
}

impl<Context> Decode<Context> for ListenerSpec {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (layout, name) = layout::read_header(Format::FOURTH, "a listener", from)?;
        if layout == Format::FOURTH {
            return decode_tagged(name, from);
        }
        let mut l = ListenerSpec { name, ..Default::default() };
        (l.vip, l.port, l.protocol, l.mode, l.group) = Decode::decode(from)?;
        (l.replicate_after, l.idle_timeout_ms, l.unknown_session, l.new_udp) =
            Decode::decode(from)?;
        if layout > Format::FIRST {
            let o = &mut l.options;
            (o.fast_lane, o.reset_dead_after_ms, o.tunnel, o.client_address, o.mss) =
                Decode::decode(from)?;
        }
        Ok(l)
    }
}

/// The health checks of the positional layout.
#[derive(Encode, Decode)]
enum PositionalCheck {
    None,
    Tcp { port: Option<u16> },
    Http { port: Option<u16>, path: String, host: Option<String>, status: Option<u16> },
}

impl From<&HealthCheck> for PositionalCheck {
    fn from(check: &HealthCheck) -> PositionalCheck {
        let (port, path, host) = (check.port, check.path.clone(), check.host.clone());
        match check.kind {
            CheckType::Tcp => PositionalCheck::Tcp { port },
            CheckType::Http => PositionalCheck::Http {
                port,
                path,
                host,
                status: check.status.as_ref().map(NumberSet::first),
            },
            // The remaining types other than `none` need the tagged layout.
            _ => PositionalCheck::None,
        }
    }
}

impl From<PositionalCheck> for HealthCheck {
    fn from(check: PositionalCheck) -> HealthCheck {
        match check {
            PositionalCheck::None => HealthCheck::new(CheckType::None),
            PositionalCheck::Tcp { port } => {
                HealthCheck { port, ..HealthCheck::new(CheckType::Tcp) }
            }
            PositionalCheck::Http { port, path, host, status } => {
                let status = status.map(NumberSet::single);
                HealthCheck { port, path, host, status, ..HealthCheck::new(CheckType::Http) }
            }
        }
    }
}

impl GroupSpec {
    /// The oldest format that can encode this group and its backends.
    pub fn layout(&self) -> Format {
        tagged_or(self, Format::FIRST)
    }
}

impl Encode for GroupSpec {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let layout = self.layout();
        layout::write_marker(layout, to)?;
        self.name.encode(to)?;
        if layout == Format::FOURTH {
            // Most backends can use their positional layout, which is much shorter.
            encode_tagged(self, "backend", to)?;
        } else {
            let health = &self.health;
            PositionalCheck::from(&health.check).encode(to)?;
            (health.interval_ms, health.timeout_ms, health.rise, health.fall).encode(to)?;
        }
        self.backends.encode(to)
    }
}

impl<Context> Decode<Context> for GroupSpec {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (layout, name) = layout::read_header(Format::FOURTH, "a group", from)?;
        let group = if layout == Format::FOURTH {
            decode_tagged(name, from)?
        } else {
            let mut health =
                HealthSpec { check: PositionalCheck::decode(from)?.into(), ..Default::default() };
            (health.interval_ms, health.timeout_ms, health.rise, health.fall) =
                Decode::decode(from)?;
            GroupSpec { health, ..GroupSpec::new(name) }
        };
        Ok(GroupSpec { backends: Decode::decode(from)?, ..group })
    }
}

impl Encode for BackendSpec {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let layout = tagged_or(self, Format::FIRST);
        layout::write_marker(layout, to)?;
        self.name.encode(to)?;
        match layout {
            Format::FOURTH => encode_tagged(self, "", to),
            _ => (self.address, self.weight, self.draining).encode(to),
        }
    }
}

impl<Context> Decode<Context> for BackendSpec {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (layout, name) = layout::read_header(Format::FOURTH, "a backend", from)?;
        if layout == Format::FOURTH {
            return decode_tagged(name, from);
        }
        let (address, weight, draining) = Decode::decode(from)?;
        Ok(BackendSpec { weight, draining, ..BackendSpec::new(name, address) })
    }
}

impl Encode for SiteSpec {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        self.to_fields("").encode(to)
    }
}

impl Encode for ClusterSpec {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let layout = match self.owners.is_empty() {
            _ if !self.sites.is_empty() => Format::TWELFTH,
            _ if !self.session_copies.is_default() => Format::NINTH,
            true => Format::FIRST,
            false => Format::EIGHTH,
        };
        layout::write_marker(layout, to)?;
        (&self.lip_pool, self.lips_per_director, &self.listeners, &self.groups).encode(to)?;
        if layout >= Format::EIGHTH {
            Vec::from_iter(self.owners.iter().map(|owner| owner.to_fields(""))).encode(to)?;
        }
        if layout >= Format::NINTH {
            self.session_copies.encode(to)?;
        }
        if layout >= Format::TWELFTH {
            self.sites.encode(to)?;
        }
        Ok(())
    }
}

impl<Context> Decode<Context> for ClusterSpec {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (layout, prefixes) = layout::read_marker(Format::TWELFTH, "the configuration", from)?;
        let lip_pool = (0..prefixes).map(|_| Decode::decode(from)).collect::<Result<_, _>>()?;
        let (lips_per_director, listeners, groups) = Decode::decode(from)?;
        let owners = if layout >= Format::EIGHTH { Vec::decode(from)? } else { Vec::new() };
        let owners = owners.into_iter().map(OwnerSpec::from_fields).collect();
        let session_copies =
            if layout >= Format::NINTH { Decode::decode(from)? } else { Default::default() };
        let sites = if layout >= Format::TWELFTH { Vec::decode(from)? } else { Vec::new() };
        let sites = sites.into_iter().map(SiteSpec::from_fields).collect();
        Ok(ClusterSpec {
            lip_pool,
            lips_per_director,
            session_copies,
            listeners,
            groups,
            owners,
            sites,
        })
    }
}

bincode::impl_borrow_decode!(ClusterSpec);
bincode::impl_borrow_decode!(ListenerSpec);
bincode::impl_borrow_decode!(GroupSpec);
bincode::impl_borrow_decode!(BackendSpec);
