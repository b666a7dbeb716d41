//! Declares the keys of a health check.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::keys::{Kind, Only, Section, Unsupported};
use super::settings::{nested_table, section, settings};
use super::value::keywords;
use super::values::{ValueError, problem};
use super::{Fields, Keys, ListenerSpec, NumberSet, Setting, Settings, Value, limits};
use crate::flow::Protocol;

/// The keys of a group's `health` table.
pub static HEALTH: Section = Section {
    title: "health = { ... }",
    intro: "How the backends of a group are checked; also written as a table `[group.health]`. Every director checks \
            every backend. A list of such tables stands for its first table, with the others as `also`. See \
            docs/how-to/health-checks.md.",
    parts: &[HealthCheck::KEYS, HealthSpec::KEYS],
    unsupported: &[],
};

/// The keys of each check but the first in a list of checks.
pub static FURTHER_CHECK: Section = Section {
    title: "also = [{ ... }]",
    intro: "",
    parts: &[HealthCheck::KEYS],
    unsupported: &[
        Unsupported { name: "interval", hint: SHARED_KEY_HINT },
        Unsupported { name: "timeout", hint: SHARED_KEY_HINT },
        Unsupported { name: "rise", hint: SHARED_KEY_HINT },
        Unsupported { name: "fall", hint: SHARED_KEY_HINT },
    ],
};

const SHARED_KEY_HINT: &str = "set it in the first check, whose value applies to all checks";

/// The keys of one item of a health check's `steps`.
pub static STEP: Section = Section {
    title: "steps = [{ ... }]",
    intro: "One step of a health check. A step that sends nothing examines the same reply as the step before it.",
    parts: &[CheckStep::KEYS],
    unsupported: &[],
};

const REPLIES: Only = Only::Is("type", &["tcp", "udp", "http", "https"]);
const HTTP: Only = Only::Is("type", &["http", "https"]);
const RAW: Only = Only::Is("type", &["tcp", "udp"]);
const DATABASES: Only = Only::Is("type", &["redis", "mysql", "postgresql"]);

settings! {
    /// How often backends are checked, and how many results change their health.
    pub struct HealthSpec {
        /// The time from the end of a backend's check to the start of its next check.
        "interval" interval_ms: u32 = 2_000 => Kind::Millis(limits::HEALTH_INTERVAL_MS);
        /// The time after which a check counts as failed. It may exceed `interval`.
        "timeout" timeout_ms: u32 = 1_000
            => Kind::Millis(limits::HEALTH_TIMEOUT_MS), absent("`\"1s\"`, or `interval` if that is shorter");
        /// Successes in a row that make a backend healthy.
        "rise" rise: u8 = 2 => Kind::Integer(limits::HEALTH_COUNT);
        /// Failures in a row that make a backend unhealthy.
        "fall" fall: u8 = 3 => Kind::Integer(limits::HEALTH_COUNT);
    }
    since 9 {
        /// Further checks that must pass too, as a list of tables. They share the first check's `interval`, `timeout`,
        /// `rise`, `fall` and `skip-vip-check`, and cannot have `track` or `writable`.
        "also" also: Vec<HealthCheck> => Kind::Tables(&FURTHER_CHECK), absent("none"),
            only(&[Only::Is(
                "type",
                &["tcp", "http", "https", "udp", "icmp", "grpc", "redis", "mysql", "postgresql", "smtp", "program"],
            )]);
    }
    nested {
        /// The check.
        check: HealthCheck
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

settings! {
    /// What a single check sends and expects.
    pub struct HealthCheck {
        /// The kind of check. `tcp`: a connection can be opened, and the server replies to `send` with `expect`.
        /// `http`, `https`: a request returns the expected status and body. `udp`: a datagram causes the expected
        /// reply, or else no error while the host is up. `icmp`: the host answers a ping. `grpc`: the standard health service reports `SERVING`.
        /// `redis`, `mysql`, `postgresql`, `smtp`: the server answers in that protocol. `program`: a program exits with
        /// 0. `none`: the backend is always healthy.
        #[serde(rename = "type")]
        "type" kind: CheckType = CheckType::Tcp => Kind::OneOf(CheckType::WORDS), required(), flag("health");
        /// The port to check.
        #[serde(default)]
        "port" port: Option<u16> = None => Kind::Integer(limits::PORT), flag("health-port"),
            absent("the backend's own port, or else the lowest port to which the group's listeners send"),
            only(&[Only::Is(
                "type",
                &["tcp", "http", "https", "udp", "grpc", "redis", "mysql", "postgresql", "smtp", "program"],
            )]);
        /// The request path.
        #[serde(default = "root_path")]
        "path" path: String = root_path() => Kind::Text, only(&[HTTP]);
        /// The `Host` header, and the server name in a TLS handshake.
        #[serde(default)]
        "host" host: Option<String> = None => Kind::Text, absent("the backend's address"),
            only(&[Only::Is("type", &["http", "https", "grpc"])]);
        /// The expected status codes.
        #[serde(default)]
        "status" status: Option<NumberSet> = None
            => Kind::Numbers(limits::HTTP_STATUS), only(&[HTTP]), absent("any 2xx or 3xx");
    }
    since 4 {
        /// The address to check.
        "address" address: Option<IpAddr> => Kind::Address, flag("health-address"), absent("the backend's address");
        /// The request method.
        "method" method: Option<String> => Kind::Text, only(&[HTTP]), absent("`\"GET\"`");
        /// The text to send.
        "send" send: Option<String> => Kind::Text, only(&[RAW, Only::Without("send-hex")]), absent("nothing is sent");
        /// The bytes to send, as hexadecimal digits.
        "send-hex" send_hex: Option<String> => Kind::Text, only(&[RAW]), absent("`send` applies");
        /// The text that the reply, or the body of an HTTP response, must contain.
        "expect" expect: Option<String> => Kind::Text, absent("the reply is not examined"),
            only(&[REPLIES, Only::Without("expect-hex")]);
        /// The bytes that the reply must contain, as hexadecimal digits.
        "expect-hex" expect_hex: Option<String> => Kind::Text, only(&[RAW]), absent("`expect` applies");
        /// The MD5 or SHA-256 digest of the response's body, as hexadecimal digits.
        "digest" digest: Option<String> => Kind::Text, only(&[HTTP]), absent("the digest is not compared");
        /// Whether the connection begins with a TLS handshake. The backend's certificate is verified only with `ca`.
        "tls" tls: bool => Kind::Bool, only(&[Only::Is("type", &["tcp", "grpc", "redis", "smtp"])]);
        /// The name of the gRPC service whose health is queried.
        "service" service: Option<String> => Kind::Text, only(&[Only::Is("type", &["grpc"])]),
            absent("the whole server");
        /// The user as which the check logs in. MySQL must accept the login. With Redis, it needs `password-file`.
        "user" user: Option<String> => Kind::Text, only(&[DATABASES]),
            absent("`\"holdfast\"`, or Redis's default user");
        /// The file name of the program, in the folder that the node file's `check-programs` names.
        "program" program: Option<String> => Kind::Name, only(&[Only::Is("type", &["program"])]),
            absent("an error");
        /// The program's arguments.
        "arguments" arguments: Vec<String> => Kind::Texts, only(&[Only::Is("type", &["program"])]), absent("none");
        /// Whether a check begins with a PROXY protocol header. `auto`: if the checked port receives such headers from
        /// the group's listeners.
        "proxy-header" proxy_header: CheckProxyHeader => Kind::OneOf(CheckProxyHeader::WORDS),
            only(&[Only::Is("type", &["tcp", "http", "https", "grpc", "redis", "mysql", "postgresql", "smtp"])]);
    }
    since 6 {
        /// The name of the file with the check's password, in the folder that the node file's `check-passwords` names.
        /// The server must accept the login. A gRPC check sends the password as a bearer token.
        "password-file" password_file: Option<String> => Kind::Name, absent("no password is sent"),
            only(&[Only::Is("type", &["grpc", "redis", "mysql", "postgresql"])]);
        /// The PostgreSQL database to which the check connects.
        "database" database: Option<String> => Kind::Text, only(&[Only::Is("type", &["postgresql"])]),
            absent("`\"postgres\"`");
        /// Whether the server must accept writes, so that a standby receives no clients. The check writes nothing.
        "writable" writable: bool => Kind::Bool, only(&[DATABASES]);
        /// Whether the check must switch to TLS within the server's protocol. The backend's certificate is verified only
        /// with `ca`.
        "starttls" starttls: bool => Kind::Bool, only(&[Only::Is("type", &["mysql", "postgresql", "smtp"])]);
        /// A regular expression that must match in the reply, or in the body of an HTTP response.
        "expect-regex" expect_regex: Option<String> => Kind::Text, only(&[REPLIES]);
        /// The text that the reply, or the body of an HTTP response, must not contain.
        "reject" reject: Option<String> => Kind::Text, only(&[REPLIES]);
        /// A regular expression that must not match in the reply, or in the body of an HTTP response.
        "reject-regex" reject_regex: Option<String> => Kind::Text, only(&[REPLIES]);
        /// The steps of a dialogue, as a list of tables. They follow the check's own `send` and `expect`. In an HTTP
        /// check, they send nothing and all examine the body.
        "steps" steps: Vec<CheckStep> => Kind::Tables(&STEP), only(&[Only::Is("type", &["tcp", "http", "https"])]),
            absent("none");
        /// Whether to omit the second check, which comes from a LIP: to the VIP with direct server return, and to the
        /// backend with full NAT. Set it if the backends serve clients, but ignore that check.
        "skip-vip-check" skip_vip_check: bool => Kind::Bool;
        /// The backend, as `GROUP/BACKEND`, whose check replaces this check. The table then has no other keys, not even
        /// `type`.
        "track" track: Option<String> => Kind::Text, absent("the backend has its own check");
    }
    since 7 {
        /// The name of the stored CA that must have signed the backend's certificate. The check then always uses TLS.
        "ca" ca: Option<String> => Kind::Name, absent("the certificate is not verified"),
            only(&[Only::Is("type", &["tcp", "https", "grpc", "redis", "mysql", "postgresql", "smtp"])]);
        /// The name for which the backend's certificate must be valid, or `"*"` for any name.
        "server-name" server_name: Option<String> => Kind::Text, only(&[Only::With("ca")]),
            absent("`host`, or the backend's address");
    }
    since 8 {
        /// The name of the stored certificate that the check presents if it uses TLS.
        "certificate" certificate: Option<String> => Kind::Name, absent("the group's `backend-certificate`"),
            only(&[Only::Is("type", &["tcp", "https", "grpc", "redis", "mysql", "postgresql", "smtp"])]);
    }
    since 9 {
        /// Whether a server whose certificate was not verified receives the password itself if it needs it. Any host that
        /// takes the server's address can then obtain the password.
        "unverified-password" unverified_password: bool => Kind::Bool,
            only(&[Only::Is("type", &["grpc", "mysql", "postgresql"]), Only::With("password-file"), Only::Without("ca")]);
    }
    other {
        /// See [`Settings::unknown`]. Only a check in [`HealthSpec::also`] has such keys.
        #[serde(skip)]
        unknown: Fields,
    }
}

settings! {
    /// A request of a health check, and the conditions that its reply must all meet.
    pub struct CheckStep {}
    since 6 {
        /// The text to send.
        "send" send: Option<String> => Kind::Text, only(&[Only::Without("send-hex")]);
        /// The bytes to send, as hexadecimal digits.
        "send-hex" send_hex: Option<String> => Kind::Text;
        /// The text that the reply must contain.
        "expect" expect: Option<String> => Kind::Text, only(&[Only::Without("expect-hex")]);
        /// The bytes that the reply must contain, as hexadecimal digits.
        "expect-hex" expect_hex: Option<String> => Kind::Text;
        /// A regular expression that must match in the reply.
        "expect-regex" expect_regex: Option<String> => Kind::Text;
        /// The text that the reply must not contain.
        "reject" reject: Option<String> => Kind::Text;
        /// A regular expression that must not match in the reply.
        "reject-regex" reject_regex: Option<String> => Kind::Text;
    }
    other {
        /// See [`Settings::unknown`].
        #[serde(skip)]
        unknown: Fields,
    }
}

impl Settings for CheckStep {
    section!(STEP);

    fn conflict(&self, key: &str) -> Option<ValueError> {
        super::health_rules::step_value(key, self.get(key)?.as_text()?)
    }
}

nested_table!(CheckStep);

impl CheckStep {
    /// The bytes of `send` or `send-hex`.
    pub fn bytes_to_send(&self) -> Option<Vec<u8>> {
        bytes_of(&self.send, &self.send_hex)
    }

    /// The bytes of `expect` or `expect-hex`.
    pub fn expected_bytes(&self) -> Option<Vec<u8>> {
        bytes_of(&self.expect, &self.expect_hex)
    }
}

fn root_path() -> String {
    "/".to_owned()
}

impl Settings for HealthSpec {
    section!(HEALTH);

    fn complete(&mut self, given: &dyn Fn(&str) -> bool) {
        // `track` replaces an inherited check, and `type` replaces an inherited `track`.
        if given("track") && self.check.track.is_some() {
            for key in HEALTH.keys().filter(|key| !given(key.name)) {
                self.set(key.name, None);
            }
        } else if given("type") {
            self.check.track = None;
        }
        if given("interval") && !given("timeout") {
            self.timeout_ms = self.timeout_ms.min(self.interval_ms);
        }
    }

    fn conflict(&self, key: &str) -> Option<ValueError> {
        if self.check.track.is_some() && key != "track" {
            let hint = "omit it, or set it in the check of the tracked backend";
            return Some(problem("has no effect with `track`", hint));
        }
        self.check.contradiction(key)
    }
}

nested_table!(HealthSpec);

impl HealthSpec {
    /// The checks that a backend must all pass, in their order.
    pub fn checks(&self) -> impl Iterator<Item = &HealthCheck> {
        std::iter::once(&self.check).chain(&self.also)
    }

    /// A single check with the schedule of this one.
    pub fn with_only(&self, check: HealthCheck) -> HealthSpec {
        let HealthSpec { interval_ms, timeout_ms, rise, fall, .. } = *self;
        HealthSpec { interval_ms, timeout_ms, rise, fall, check, ..Default::default() }
    }
}

/// The rules for a check in [`HealthSpec::also`].
impl Settings for HealthCheck {
    section!(FURTHER_CHECK);

    fn conflict(&self, key: &str) -> Option<ValueError> {
        match key {
            "type" if self.kind == CheckType::None => {
                Some(problem("cannot be \"none\" in a list of checks", "omit this check"))
            }
            "track" => Some(problem("cannot be used in a list of checks", "omit it")),
            "writable" | "skip-vip-check" => {
                Some(problem("is allowed only in the first check", "move it there"))
            }
            _ => self.contradiction(key),
        }
    }
}

impl Setting for HealthCheck {
    /// The value includes `type` even at its default, because a file requires that key.
    fn to_value(&self) -> Option<Value> {
        let mut fields = self.to_fields("");
        fields.entry("type".to_owned()).or_insert_with(|| Value::text(self.kind.word()));
        Some(Value::Table(fields))
    }

    fn from_value(value: &Value) -> Option<HealthCheck> {
        Fields::from_value(value).map(HealthCheck::from_fields)
    }

    fn since(&self) -> u16 {
        self.key_level()
    }
}

impl HealthCheck {
    /// The maximum length of a chain of backends that `track` each other, counted in `track` keys.
    pub const MAX_TRACK_DEPTH: usize = 8;

    /// A check of this type, with defaults for all other settings.
    pub fn new(kind: CheckType) -> HealthCheck {
        HealthCheck { kind, ..Default::default() }
    }

    /// The reason why a key contradicts the check's type or its other keys, if it does.
    fn contradiction(&self, key: &str) -> Option<ValueError> {
        match (key, self.kind) {
            ("user", CheckType::Redis) if self.password_file.is_none() => Some(problem(
                "has no effect with type = \"redis\" without `password-file`",
                "omit it, or set `password-file`",
            )),
            ("tls", CheckType::Mysql | CheckType::Postgresql) => Some(problem(
                format!("has no effect with type = \"{}\"", self.kind.word()),
                "use `starttls`, because this server switches to TLS within its protocol",
            )),
            ("starttls", CheckType::Smtp) if self.starttls && self.tls => {
                Some(problem("cannot be combined with `tls`", "omit one of them"))
            }
            _ => None,
        }
    }

    /// Whether the connection begins with a TLS handshake.
    pub fn begins_with_tls(&self) -> bool {
        let implied = matches!(self.kind, CheckType::Tcp | CheckType::Grpc | CheckType::Redis);
        self.tls || self.kind == CheckType::Https || implied && self.ca.is_some()
    }

    /// Whether the check must switch to TLS within the server's protocol.
    pub fn switches_to_tls(&self) -> bool {
        self.starttls || self.ca.is_some() && !self.begins_with_tls()
    }

    /// Whether a MySQL or PostgreSQL server passes only if it accepts the check's login.
    pub fn needs_login(&self) -> bool {
        let names_user = self.kind == CheckType::Mysql && self.user.is_some();
        names_user || self.password_file.is_some() || self.writable
    }

    /// Whether the check has a password, but only answers challenges with it. Redis has no challenges.
    pub fn withholds_password(&self) -> bool {
        matches!(self.kind, CheckType::Grpc | CheckType::Mysql | CheckType::Postgresql)
            && self.password_file.is_some()
            && self.ca.is_none()
            && !self.unverified_password
    }

    /// The bytes of `expect` or `expect-hex`.
    pub fn expected_bytes(&self) -> Option<Vec<u8>> {
        bytes_of(&self.expect, &self.expect_hex)
    }

    /// The step formed by the check's top-level keys, such as `send` and `expect`. It precedes `steps`, and may be
    /// empty.
    pub fn own_step(&self) -> CheckStep {
        let field = |key: &str| Some((key.to_owned(), self.get(key)?));
        CheckStep::from_fields(STEP.keys().filter_map(|key| field(key.name)).collect())
    }

    /// Whether an HTTP check has conditions that are applied to the complete body.
    pub fn needs_whole_body(&self) -> bool {
        let conditions = [&self.expect_regex, &self.reject, &self.reject_regex];
        conditions.iter().any(|text| text.is_some()) || !self.steps.is_empty()
    }

    /// The bytes of `digest`.
    pub fn digest_bytes(&self) -> Option<Vec<u8>> {
        decode_hex(self.digest.as_deref()?)
    }
}

fn bytes_of(text: &Option<String>, hex: &Option<String>) -> Option<Vec<u8>> {
    text.clone().map(String::into_bytes).or_else(|| decode_hex(hex.as_deref()?))
}

/// Decodes pairs of hexadecimal digits. Spaces are ignored.
pub(super) fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.chars().filter(|c| *c != ' ').map(|c| c.to_digit(16));
    let digits: Vec<u32> = digits.collect::<Option<_>>()?;
    let bytes = digits.chunks(2).map(|pair| Some((pair[0] * 16 + pair.get(1)?) as u8));
    bytes.collect()
}

/// Returns the lowest range of ports to which a group's listeners send if a backend has no port. Such a backend is
/// checked at the first port of that range. Listeners of the check's `protocol` take precedence over the others.
pub fn implied_check_port(
    listeners: &[&ListenerSpec],
    protocol: Protocol,
) -> Option<RangeInclusive<u16>> {
    let candidates = listeners.iter().filter_map(|listener| {
        let ports = listener.backend_ports((Ipv4Addr::UNSPECIFIED, 0).into());
        let lowest = ports.ranges().first()?;
        Some((listener.transport() != protocol, *lowest.start(), *lowest.end()))
    });
    candidates.min().map(|(_, first, last)| first..=last)
}

/// The kinds of health check.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CheckType {
    /// The backend is not checked and always counts as healthy.
    None,
    /// A TCP connection, optionally with an exchange of data.
    Tcp,
    /// An HTTP request.
    Http,
    /// An HTTP request over TLS.
    Https,
    /// A UDP datagram.
    Udp,
    /// An ICMP echo request.
    Icmp,
    /// A call of the gRPC health service.
    Grpc,
    /// A Redis `PING`.
    Redis,
    /// A login to a MySQL or MariaDB server.
    Mysql,
    /// A PostgreSQL startup message.
    Postgresql,
    /// An SMTP greeting and `EHLO`.
    Smtp,
    /// A program on the director.
    Program,
}

impl CheckType {
    /// The transport protocol of the check, or `None` if the check needs no port.
    pub fn protocol(self) -> Option<Protocol> {
        match self {
            CheckType::None | CheckType::Icmp | CheckType::Program => None,
            CheckType::Udp => Some(Protocol::Udp),
            CheckType::Tcp
            | CheckType::Http
            | CheckType::Https
            | CheckType::Grpc
            | CheckType::Redis
            | CheckType::Mysql
            | CheckType::Postgresql
            | CheckType::Smtp => Some(Protocol::Tcp),
        }
    }
}

keywords!(CheckType {
    Tcp = "tcp",
    Http = "http",
    Https = "https" since 4,
    Udp = "udp" since 4,
    Icmp = "icmp" since 4,
    Grpc = "grpc" since 4,
    Redis = "redis" since 4,
    Mysql = "mysql" since 4,
    Postgresql = "postgresql" since 4,
    Smtp = "smtp" since 4,
    Program = "program" since 4,
    None = "none",
});

/// Whether a check begins with a PROXY protocol header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CheckProxyHeader {
    /// The header is sent if the checked port receives it from the group's listeners.
    #[default]
    Auto,
    /// The header is never sent.
    None,
    /// A version 1 header is sent.
    V1,
    /// A version 2 header is sent.
    V2,
}

keywords!(CheckProxyHeader { Auto = "auto", None = "none", V1 = "v1", V2 = "v2", });
