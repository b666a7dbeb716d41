//! Declares the keys of a server group.

use serde::{Deserialize, Serialize};

use super::keys::{BACKEND, DISCOVERY, HEALTH, Kind, Section};
use super::settings::{section, settings};
use super::value::keywords;
use super::values::{ValueError, problem};
use super::{
    BackendProtocol, BackendSni, BackendSpec, DiscoverySpec, Fields, HealthSpec, Setting, Settings,
    TlsVersion, Value, http_syntax, limits,
};
use crate::shared::Shared;

/// The keys of a `[[group]]` in a cluster file.
pub static GROUP: Section = Section {
    title: "[[group]]",
    intro: "A set of backends.",
    parts: &[GroupSpec::KEYS],
    unsupported: &[],
};

settings! {
    /// A set of backends.
    pub struct GroupSpec {
        /// The group's name, unique among the groups. Listeners without a `group` use the group named `default`.
        "name" name: String = String::new() => Kind::Name, required();
        /// How the backends are checked.
        "health" health: HealthSpec = HealthSpec::default() => Kind::Table(&HEALTH),
            absent("the type `udp` if all listeners of the group use UDP, `mysql` for port 3306, and otherwise `tcp`");
        /// The backends.
        "backend" backends: Shared<Vec<BackendSpec>> = Shared::default() => Kind::Tables(&BACKEND), absent("no declared backends");
    }
    since 4 {
        /// The kind of group. `default`: sessions are spread over the healthy backends. `virtual`: the same, but every
        /// backend must have a port of its own. `primary-backup`: one backend serves, and a second one, which has
        /// `backup = true`, takes over while the first is unavailable.
        "kind" kind: GroupKind => Kind::OneOf(GroupKind::WORDS);
        /// The number of available primary backends below which the backup backends get all new sessions.
        "min-healthy" min_healthy: Option<u16> => Kind::Integer(limits::MIN_HEALTHY), absent("1");
        /// How long enough primary backends must be available again before they replace the backup backends. It also
        /// delays the return to a lower `priority`.
        "failback-delay" failback_delay_ms: Option<FailbackDelay> => Kind::Millis(limits::FAILBACK_DELAY_MS),
            absent("no delay, but a group with `single-active` or a `writable` check never returns by itself");
        /// The time over which the weight of a new or recovered backend rises to its full value.
        "slow-start" slow_start_ms: u32 => Kind::Millis(limits::SLOW_START_MS);
        /// The sources from which further backends are discovered.
        "discovery" discovery: Vec<DiscoverySpec> => Kind::Tables(&DISCOVERY), absent("no discovery");
    }
    since 5 {
        /// The protocol that proxies use with the backends. gRPC needs `http2`.
        "backend-protocol" backend_protocol: BackendProtocol => Kind::OneOf(BackendProtocol::WORDS);
        /// Whether proxies use TLS with the backends.
        "backend-tls" backend_tls: bool => Kind::Bool;
        /// The name of the stored CA that must have signed the backends' certificates. Only with `backend-tls`.
        "backend-ca" backend_ca: Option<String> => Kind::Name, absent("the CAs of the proxy's machine");
        /// The server name that proxies send to the backends, and for which `backend-ca` must have signed. Only with
        /// `backend-tls`.
        "backend-server-name" backend_server_name: Option<String> => Kind::Text, absent("see `backend-sni`");
    }
    since 6 {
        /// Whether only one backend at a time has sessions. When another backend becomes the active one, all directors
        /// first stop forwarding to the former one, and its connections are reset. See docs/how-to/databases.md#one-active-backend.
        "single-active" single_active: bool => Kind::Bool;
        /// The server name of a group without `backend-server-name`. `host`: proxies send the request's host, and
        /// `backend-ca` must have signed for that host. `none`: proxies send no name, and `backend-ca` must have signed
        /// for the backend's address. Only with `backend-tls`.
        "backend-sni" backend_sni: Option<BackendSni> => Kind::OneOf(BackendSni::WORDS),
            absent("`\"none\"` with `backend-ca`, and otherwise `\"host\"`");
        /// How long proxies keep an idle connection to a backend for further requests. It must be shorter than the
        /// backends' own limit. With `"0s"`, idle connections are not reused.
        "backend-keep-alive" backend_keep_alive_ms: Option<u32> => Kind::Millis(limits::KEEP_ALIVE_MS),
            absent("30 s for requests that can be retried, and 1 s for others");
    }
    since 8 {
        /// How long a request waits in a proxy while its backends are at their `max-connections`. That limit then also
        /// holds for clients with a cookie. With 0, requests do not wait. See docs/reference/http.md.
        "queue-timeout" queue_timeout_ms: Option<u32> => Kind::Millis(limits::QUEUE_TIMEOUT_MS),
            absent("`\"30s\"`");
        /// The number of requests that may wait in each proxy.
        "max-queued" max_queued: Option<u32> => Kind::Integer(limits::QUEUED), absent("10000");
        /// The name of the stored certificate that proxies and health checks present to the backends. Only with
        /// `backend-tls`.
        "backend-certificate" backend_certificate: Option<String> => Kind::Name, absent("no certificate is presented");
        /// The only version of TLS that proxies use with the backends. Only with `backend-tls`.
        "backend-tls-version" backend_tls_version: Option<TlsVersion> => Kind::OneOf(TlsVersion::WORDS), absent("both");
    }
    since 9 {
        /// Whether the servers are built to accept writes at the same time, as those of a Galera cluster are. Otherwise
        /// a group with a `writable` check uses one writer, and fences a former writer.
        "multi-writer" multi_writer: bool => Kind::Bool;
        /// Whether proxies accept any certificate of a backend. Whoever takes the backend's address can then read the
        /// requests. Only with `backend-tls`, and without `backend-ca`.
        "backend-unverified" backend_unverified: bool => Kind::Bool;
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

/// The value of `failback-delay`, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FailbackDelay(pub u32);

impl Setting for FailbackDelay {
    fn to_value(&self) -> Option<Value> {
        self.0.to_value()
    }

    fn from_value(value: &Value) -> Option<FailbackDelay> {
        u32::from_value(value).map(FailbackDelay)
    }

    /// Releases below key level 9 cannot distinguish 0 from an absent key, and would drop it.
    fn since(&self) -> u16 {
        if self.0 == 0 { 9 } else { 1 }
    }
}

impl Settings for GroupSpec {
    section!(GROUP);

    fn conflict(&self, key: &str) -> Option<ValueError> {
        if self.single_active && matches!(key, "min-healthy" | "slow-start") {
            let hint = "omit it; one backend receives all sessions";
            return Some(problem("cannot be combined with `single-active`", hint));
        }
        if key == "backend-sni" && self.backend_server_name.is_some() {
            return Some(problem(
                "has no effect with `backend-server-name`",
                "omit one of the two",
            ));
        }
        let tls_keys = [
            "backend-ca",
            "backend-server-name",
            "backend-sni",
            "backend-certificate",
            "backend-tls-version",
            "backend-unverified",
        ];
        if key == "backend-unverified" && self.backend_ca.is_some() {
            return Some(problem("cannot be combined with `backend-ca`", "unset one of the two"));
        }
        if tls_keys.contains(&key) && !self.backend_tls {
            let hint = "omit it, or set backend-tls = true";
            return Some(problem("has no effect without `backend-tls`", hint));
        }
        http_syntax::check(self, key)
    }
}

impl GroupSpec {
    /// A group without backends.
    pub fn new(name: impl Into<String>) -> GroupSpec {
        GroupSpec { name: name.into(), ..Default::default() }
    }

    /// A copy of the group without its declared backends.
    pub fn without_backends(&self) -> GroupSpec {
        GroupSpec { backends: Shared::default(), ..self.clone() }
    }

    /// Whether only one of the servers that accept writes may have clients.
    pub fn has_one_writer(&self) -> bool {
        self.health.check.writable && !self.multi_writer
    }

    /// Whether the leader selects one backend, which receives all new sessions.
    pub fn selects_backend(&self) -> bool {
        self.single_active || self.has_one_writer()
    }

    /// The time in milliseconds after which the group returns to a preferred tier. `None` if it never does.
    pub fn failback_after_ms(&self) -> Option<u32> {
        let default = (!self.selects_backend()).then_some(0);
        self.failback_delay_ms.map(|delay| delay.0).or(default)
    }

    /// Whether proxies use the request's host as the server name in TLS handshakes with the backends.
    pub fn sends_host_as_server_name(&self) -> bool {
        let wanted =
            self.backend_sni.map_or(self.backend_ca.is_none(), |sni| sni == BackendSni::Host);
        wanted && self.backend_tls && self.backend_server_name.is_none()
    }

    /// The health check of one backend: the group's check with the backend's overrides.
    pub fn health_of(&self, backend: &BackendSpec) -> HealthSpec {
        let mut health = self.health.clone();
        if !backend.health.is_empty() {
            health.update(&backend.health);
            health.reset_ineffective(&|key| backend.health.contains_key(key.name));
        }
        health
    }
}

/// The kinds of group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GroupKind {
    /// Any number of backends, with or without ports.
    #[default]
    Default,
    /// Any number of backends, each with a port of its own.
    Virtual,
    /// One primary backend and one backup backend.
    PrimaryBackup,
}

keywords!(GroupKind { Default = "default", Virtual = "virtual", PrimaryBackup = "primary-backup", });
