//! Defines the replicated state of the proxies, and how the listeners that they serve appear to the packet path.
//!
//! The packet path knows only TCP and UDP. The state machine therefore *lowers* each `http`, `https` and `tls` listener
//! to a TCP listener whose group, [`PROXY_GROUP`], consists of the enrolled proxies. Both results are replicated state,
//! so the values in this file may change only together with the format.
//!
//! `ClusterState::listeners` holds the lowered form, so code that shows a listener to operators must call
//! `ClusterState::as_written`. A lowered listener has these values:
//!
//! - `full-nat`, because proxies can be anywhere, in either address family.
//! - `client-address = "proxy-v2"`. The PROXY header identifies the listener, so a proxy needs only one port.
//! - `scheduler = "maglev"`. Proxies apply the configured scheduler to requests.
//! - `retries = 3`. A proxy that has exited receives SYNs until its check fails, so refused SYNs must go to another
//!   proxy.
//! - `reset-dead-after` as written, or else a frozen value. The default in force is 0, so that the clients of a dead
//!   machine reconnect instead of waiting.
//! - The longest timeout of the listener and its rules, plus one minute, as `idle-timeout`. The proxy must close an
//!   idle connection before its session expires.
//!
//! The configuration does not declare proxies, so a change of proxies increases `Discovery::version` and not the
//! revision.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{ClusterState, JoinSlot, Listener, Member};
use crate::config::{
    BackendSpec, CheckType, ClientAddress, GroupSpec, HealthCheck, HealthSpec, ListenerOptions,
    ListenerProtocol, ListenerSpec, Value,
};
use crate::prefix::Prefix;
use crate::proxy::{DirectorContact, HeaderKey, Position};
use crate::session::ForwardingMode;

/// The name of the group of proxies. A name in the configuration cannot contain `@`.
pub const PROXY_GROUP: &str = "@proxies";

/// The time by which a session's idle timeout exceeds the proxy's, so that the proxy closes idle connections.
const IDLE_MARGIN_MS: u32 = 60_000;
/// The `reset-dead-after` that is stored in lowered listeners. It is frozen, because all releases must derive the same
/// state. [`ClusterState::reset_dead_after_ms`] returns the value in force.
const RESET_DEAD_AFTER_MS: u32 = 5_000;

/// The proxies of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Proxies {
    /// The enrolled proxies by name.
    pub enrolled: BTreeMap<String, Proxy>,
    /// The outstanding tokens, by the name of the proxy that may enrol.
    pub tokens: BTreeMap<String, JoinSlot>,
}

/// An enrolled proxy.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Proxy {
    /// The address and port to which directors send the clients' connections.
    pub address: SocketAddr,
    /// The port that directors check.
    pub status_port: u16,
    /// The SHA-256 of the proxy's public key.
    pub key_fingerprint: [u8; 32],
    /// Present if the proxy receives no new connections.
    pub drain: Option<ProxyDrain>,
}

/// The drain of a proxy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ProxyDrain {
    /// The time after which the proxy closes its remaining connections, or [`crate::proxy::DrainOrder::NO_DEADLINE`].
    pub timeout_ms: u32,
    /// Whether the drain is part of the drain of the director on the same machine, and ends with it.
    pub with_director: bool,
}

/// A change of [`Proxies`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum ProxyCommand {
    /// Let a proxy enrol. If the name is already enrolled, the enrolment will replace its key and address.
    IssueToken {
        /// The proxy's name.
        name: String,
        /// The hash of the token's secret, and the token's expiry time.
        slot: JoinSlot,
        /// The current time in seconds since the Unix epoch. Tokens that expired before this time are dropped.
        now_s: u64,
    },
    /// Enrol a proxy and use up its token. The proposer has already checked the token's expiry.
    Enrol {
        /// The proxy's name.
        name: String,
        /// The SHA-256 of the secret that the proxy presented.
        secret_hash: [u8; 32],
        /// The new record.
        proxy: Proxy,
    },
    /// Begin or end the drain of a proxy.
    SetDrain {
        /// The proxy's name.
        name: String,
        /// The drain, or `None` to serve again.
        drain: Option<ProxyDrain>,
        /// The operator's reason, if the last serving proxy may be drained.
        force: Option<String>,
    },
    /// Remove a proxy and its token, and revoke its key.
    Remove {
        /// The proxy's name.
        name: String,
        /// The operator's reason, if the last serving proxy may be removed.
        force: Option<String>,
    },
}

impl Proxies {
    /// Whether there is neither a proxy nor a token.
    pub fn is_empty(&self) -> bool {
        self.enrolled.is_empty() && self.tokens.is_empty()
    }

    /// The name and the record of the proxy with this key.
    pub fn with_key(&self, key_fingerprint: &[u8; 32]) -> Option<(&String, &Proxy)> {
        self.enrolled.iter().find(|(_, proxy)| proxy.key_fingerprint == *key_fingerprint)
    }

    /// The group [`PROXY_GROUP`], in which each proxy is a backend with the proxy's name.
    pub fn group(&self) -> GroupSpec {
        let backend = |(name, proxy): (&String, &Proxy)| BackendSpec {
            draining: proxy.drain.is_some(),
            health: [("port".to_owned(), Value::Number(proxy.status_port.into()))].into(),
            ..BackendSpec::new(name, proxy.address)
        };
        let check = HealthCheck { path: "/livez".to_owned(), ..HealthCheck::new(CheckType::Http) };
        let health = HealthSpec {
            check,
            interval_ms: 500,
            timeout_ms: 500,
            rise: 1,
            fall: 3,
            ..Default::default()
        };
        let backends = self.enrolled.iter().map(backend).collect();
        GroupSpec { health, backends, ..GroupSpec::new(PROXY_GROUP) }
    }
}

impl Proxy {
    /// Whether the proxy runs on this director's machine.
    pub fn shares_machine_with(&self, director: &Member) -> bool {
        let ip = self.address.ip();
        director.address.ip() == ip || director.connected.contains(&Prefix::host(ip))
    }
}

impl ListenerSpec {
    /// The listener that the packet path runs for this listener.
    pub fn lowered(&self) -> ListenerSpec {
        if !self.protocol.is_proxied() {
            return self.clone();
        }
        let mut options = ListenerOptions {
            client_address: ClientAddress::ProxyV2,
            // A proxy that is stopping refuses new connections before its health check fails.
            retries: Some(3),
            reset_dead_after_ms: self.options.reset_dead_after_ms.or(Some(RESET_DEAD_AFTER_MS)),
            backend_port: None,
            scheduler: Default::default(),
            http: Default::default(),
            ..self.options.clone()
        };
        let http = &self.options.http;
        // Directors cannot see the addresses of clients behind a trusted proxy, so Holdfast's proxies apply `allow` and
        // `deny` instead.
        if !http.trusted_proxies.is_empty() {
            options.allow =
                if http.trusted_only { http.trusted_proxies.clone() } else { Default::default() };
            options.deny = Default::default();
        }
        // Use the longest timeout of the listener and its rules, so that the directors do not end a silent connection
        // that a rule still permits.
        let rules = self.options.http.rules.iter();
        let of_rules = rules.flat_map(|rule| rule.idle_timeout_ms.max(rule.response_timeout_ms));
        let longest_pause_ms = of_rules.fold(self.idle_timeout_ms, u32::max);
        ListenerSpec {
            protocol: ListenerProtocol::Tcp,
            group: PROXY_GROUP.to_owned(),
            mode: ForwardingMode::FullNat,
            idle_timeout_ms: longest_pause_ms.saturating_add(IDLE_MARGIN_MS),
            options,
            ..self.clone()
        }
    }
}

impl ClusterState {
    /// The `http`, `https` and `tls` listeners as the operator wrote them.
    pub fn proxied_listeners(&self) -> impl Iterator<Item = &ListenerSpec> {
        self.spec.listeners.iter().filter(|listener| listener.protocol.is_proxied())
    }

    /// The configuration of a listener as the operator wrote it.
    pub fn as_written<'a>(&'a self, listener: &'a Listener) -> &'a ListenerSpec {
        let lowered = &listener.spec;
        if lowered.group != PROXY_GROUP {
            return lowered;
        }
        let written = self.spec.listeners.named(&lowered.name, |listener| &listener.name);
        written.filter(|written| written.protocol.is_proxied()).unwrap_or(lowered)
    }

    /// The time for which a listener's backend may be unhealthy before its clients are reset. By default, the clients
    /// of a proxy are reset at once, because a proxy passes its check for as long as it serves connections.
    pub fn reset_dead_after_ms(&self, listener: &Listener) -> Option<u32> {
        let written = self.as_written(listener);
        written.options.reset_dead_after_ms.or(written.protocol.is_proxied().then_some(0))
    }

    /// The key with which proxies verify PROXY headers, or `None` while a director may send a header without a MAC.
    pub fn required_header_key(&self) -> Option<HeaderKey> {
        self.extensions
            .header_mac_pending
            .is_none()
            .then(|| HeaderKey::derive(self.authentication_secret()))
    }

    /// The position of this state, as proxies compare it.
    pub fn position(&self) -> Position {
        let changes = self.revision
            + self.membership_epoch
            + self.discovery.version
            + self.certificates.version;
        Position { generation: self.control.generation, changes }
    }

    /// The directors as proxies reach them.
    pub fn director_contacts(&self) -> Vec<DirectorContact> {
        let contact =
            |m: &Member| DirectorContact { address: m.address, key_fingerprint: m.key_fingerprint };
        self.members.values().map(contact).collect()
    }
}
