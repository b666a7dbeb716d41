//! Declares the keys of a discovery source, from which a group gets backends that the cluster file does not list.

use serde::{Deserialize, Serialize};

use super::keys::{Kind, Only, Section};
use super::settings::{nested_table, section, settings};
use super::value::keywords;
use super::{Fields, Settings, limits};

/// The keys of a `[[group.discovery]]` in a cluster file.
pub static DISCOVERY: Section = Section {
    title: "[[group.discovery]]",
    intro: "A source of backends for the preceding `[[group]]`. See docs/discovery.md.",
    parts: &[DiscoverySpec::KEYS],
    unsupported: &[],
};

settings! {
    /// A source of backends.
    pub struct DiscoverySpec {
        /// The source's name, unique within the group.
        "name" name: String = String::new() => Kind::Name, required();
        /// The kind of source. `dns`: the addresses of a host name. `srv`: the targets of a DNS SRV record. `etcd`: the
        /// values under a key prefix. `file`: the lines of a file on the directors.
        #[serde(rename = "type")]
        "type" kind: DiscoveryType = DiscoveryType::Dns => Kind::OneOf(DiscoveryType::WORDS);
        /// The weight of each discovered backend, unless the source gives a weight.
        "weight" weight: u16 = 100 => Kind::Integer(limits::WEIGHT);
    }
    since 4 {
        /// The DNS name to resolve.
        "host" host: Option<String> => Kind::Text, only(&[Only::Is("type", &["dns", "srv"])]), absent("an error");
        /// The port of each discovered backend, unless the source gives a port.
        "port" port: Option<u16> => Kind::Integer(limits::PORT), only(&[Only::Is("type", &["dns", "etcd", "file"])]),
            absent("the backends have no port of their own");
        /// Whether the discovered backends are backup backends.
        "backup" backup: bool => Kind::Bool;
        /// The `max-connections` of each discovered backend.
        "max-connections" max_connections: Option<u32> => Kind::Integer(limits::CONNECTIONS), absent("no limit");
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for DiscoverySpec {
    section!(DISCOVERY);
}

nested_table!(DiscoverySpec);

/// The kinds of discovery source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiscoveryType {
    /// The A and AAAA records of a host name.
    Dns,
    /// A DNS SRV record.
    Srv,
    /// The values under a key prefix in etcd.
    Etcd,
    /// A file on the directors.
    File,
}

keywords!(DiscoveryType { Dns = "dns", Srv = "srv", Etcd = "etcd", File = "file", });
