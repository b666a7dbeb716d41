//! Declares the keys of a backend.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::health::decode_hex;
use super::keys::{HEALTH, Kind, Section, Unsupported};
use super::listener::CLIENT_ADDRESS_HINT;
use super::settings::{nested_table, section, settings};
use super::values::{ValueError, problem};
use super::{Fields, Settings, Value, is_unicast, limits};

/// The keys of a `[[group.backend]]` in a cluster file.
pub static BACKEND: Section = Section {
    title: "[[group.backend]]",
    intro: "One server of the preceding `[[group]]`.",
    parts: &[BackendSpec::KEYS],
    unsupported: &[Unsupported { name: "proxy-protocol", hint: CLIENT_ADDRESS_HINT }],
};

settings! {
    /// A server that receives sessions. Port 0 in its address means that the address has no port.
    pub struct BackendSpec {
        /// The backend's name, unique within the group. A backend whose address changes is treated as a new backend.
        "name" name: String = String::new() => Kind::Name, required();
        /// The backend's address and port. Without a port, the backend gets the listener's `backend-port`, or else the
        /// port that the client used.
        "address" address: SocketAddr = (Ipv4Addr::UNSPECIFIED, 0).into() => Kind::Endpoint, required();
        /// The backend's share of new sessions, relative to the other backends of the group. With 0 it receives none,
        /// except from clients that it keeps through `persistence`.
        "weight" weight: u16 = 100 => Kind::Integer(limits::WEIGHT);
        /// If `true`, the backend receives no new sessions. Existing sessions continue.
        "drain" draining: bool = false => Kind::Bool;
    }
    since 4 {
        /// Whether the backend receives new sessions only while the group has too few available primary backends.
        "backup" backup: bool => Kind::Bool;
        /// The number of open sessions, in the whole cluster, at which the scheduler skips this backend.
        "max-connections" max_connections: Option<u32> => Kind::Integer(limits::CONNECTIONS), absent("no limit");
        /// Keys of the group's health check that have other values for this backend.
        "health" health: Fields => Kind::Overrides(&HEALTH), absent("the group's check");
    }
    since 6 {
        /// The order in which backends are used: a backend serves only while too few with a lower number are available.
        /// Backup backends follow all primary backends, and are ordered in the same way.
        "priority" priority: u16 => Kind::Integer(limits::PRIORITY);
        /// The time after which a draining backend's TCP connections are reset and its UDP flows move. Only with `drain`.
        "drain-deadline" drain_deadline_ms: Option<u32> => Kind::Millis(limits::DRAIN_DEADLINE_MS),
            absent("sessions continue until they end");
        /// The ID that the server encodes in its QUIC connection IDs, as hexadecimal digits. See docs/how-to/listeners.md#quic-and-http3.
        "server-id" server_id: Option<String> => Kind::Text, absent("an error with `scheduler = \"quic-lb\"`");
    }
    since 9 {
        /// The next hop to the backend, such as the host of a container. It replaces the route to the backend's address
        /// if it lies in a director's subnet. The backend's only check is then a TCP handshake from a LIP.
        "via" via: Option<IpAddr> => Kind::Address, absent("the routing table applies");
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for BackendSpec {
    section!(BACKEND);

    fn conflict(&self, key: &str) -> Option<ValueError> {
        match key {
            "drain-deadline" if !self.draining => {
                Some(problem("has no effect without `drain`", "omit it, or set drain = true"))
            }
            "server-id" if self.server_id.is_some() && self.server_id_bytes().is_none() => {
                Some(problem(
                    format!("is not 1 to {} bytes in hexadecimal digits", limits::SERVER_ID_BYTES),
                    "write two digits for each byte, such as \"0a01\"",
                ))
            }
            "via" if self.via.is_some_and(|ip| !is_unicast(ip)) => {
                Some(problem("is not a unicast address", "name a machine in the directors' subnet"))
            }
            _ => None,
        }
    }
}

nested_table!(BackendSpec);

impl BackendSpec {
    /// A backend with the default weight.
    pub fn new(name: impl Into<String>, address: SocketAddr) -> BackendSpec {
        BackendSpec { name: name.into(), address, ..Default::default() }
    }

    /// Whether the backend only continues the sessions that it reaches through its next hop. It need not suit its
    /// listeners' mode then, because a session keeps its own mode.
    pub fn drains_through_next_hop(&self) -> bool {
        self.draining && self.via.is_some()
    }

    /// The texts that the backend's own `health` gives a key, in any of its checks.
    pub fn check_texts(&self, key: &str) -> impl Iterator<Item = &str> {
        let also = match self.health.get("also") {
            Some(Value::List(also)) => &also[..],
            _ => &[],
        };
        let further = also.iter().filter_map(move |check| match check {
            Value::Table(fields) => fields.get(key),
            _ => None,
        });
        self.health.get(key).into_iter().chain(further).filter_map(Value::as_text)
    }

    /// The bytes of `server-id`, if it is set and valid.
    pub fn server_id_bytes(&self) -> Option<Vec<u8>> {
        decode_hex(self.server_id.as_deref()?)
            .filter(|id| (1..=limits::SERVER_ID_BYTES).contains(&id.len()))
    }
}

/// Formats a backend's address, omitting port 0.
pub fn endpoint_text(address: SocketAddr) -> String {
    if address.port() == 0 { address.ip().to_string() } else { address.to_string() }
}
