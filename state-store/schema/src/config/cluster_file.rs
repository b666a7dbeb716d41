//! Parses a cluster file, the TOML file that configures a cluster's listeners, groups and backends.

use std::collections::HashMap;
use std::ops::Range;

use super::defaults::default_unknown_session;
use super::error::{ConfigError, ConfigErrors};
use super::read::{FileKind, Table, read_file};
use super::spec::{
    BackendSpec, ClusterSpec, GroupSpec, HealthCheck, HealthSpec, ListenerSpec, NewUdp,
    ReplicateAfter, UnknownSession,
};
use super::validate::{Location, SpecError, validate, warnings};
use super::{ClientAddress, ListenerOptions, Tunnel};
use crate::flow::Protocol;
use crate::session::{ForwardingMode, default_idle_timeout_ms};

/// A cluster file without errors.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckedCluster {
    /// The configuration in the file.
    pub spec: ClusterSpec,
    /// The configuration revision that the file is based on. `None` if the file names no revision.
    pub revision: Option<u64>,
    /// Settings that are valid but probably unintended.
    pub warnings: Vec<ConfigError>,
}

/// Reads a cluster file (`kind = "cluster"`). `file` is the name used in error messages.
pub fn parse_cluster(text: &str, file: &str) -> Result<ClusterSpec, ConfigErrors> {
    check_cluster(text, file).map(|checked| checked.spec)
}

/// Reads a cluster file and also returns warnings about it.
pub fn check_cluster(text: &str, file: &str) -> Result<CheckedCluster, ConfigErrors> {
    read_file(text, file, FileKind::Cluster, |top| {
        let mut reader = Reader::default();
        reader.cluster(top);
        // Skip validation after a syntax error. The parser may have missed items that follow the error, and validation
        // would report them as missing.
        let rules = if top.report.has_syntax_error() { Vec::new() } else { validate(&reader.spec) };
        for error in rules.into_iter().filter(|error| !reader.is_follow_up_error(error)) {
            top.report.invalid(&reader.span(&error), error.text(), error.hint);
        }
        let warnings = warnings(&reader.spec)
            .into_iter()
            .map(|w| top.report.note(&reader.span(&w), w.message, w.hint))
            .collect();
        Some(CheckedCluster { spec: reader.spec, revision: reader.revision, warnings })
    })
}

/// Collects the parts of a file that have been parsed so far. It keeps each valid listener and backend, and each group
/// that has at least a name. With these parts, the validation rules can run even when the file has other errors.
#[derive(Default)]
struct Reader {
    spec: ClusterSpec,
    spans: HashMap<Location, Range<usize>>,
    revision: Option<u64>,
    has_unnamed_group: bool,
    pool_has_errors: bool,
}

impl Reader {
    fn span(&self, error: &SpecError) -> Range<usize> {
        self.spans.get(&error.location).cloned().unwrap_or(0..0)
    }

    /// Whether a rule is violated only because of a parse error that has already been reported.
    fn is_follow_up_error(&self, error: &SpecError) -> bool {
        match error.location {
            Location::Listener(_, "group") => self.has_unnamed_group,
            Location::Cluster("lip-pool") => self.pool_has_errors,
            _ => false,
        }
    }

    fn cluster(&mut self, top: &Table<'_, '_>) {
        top.one_of("kind");
        self.revision = top.integer("revision").map(u64::from);
        let before = top.report.count();
        for (prefix, span) in top.prefixes("lip-pool").unwrap_or_default() {
            self.spans.insert(Location::LipPool(self.spec.lip_pool.len()), span);
            self.spec.lip_pool.push(prefix);
        }
        self.pool_has_errors = top.report.count() > before;
        self.spans.insert(Location::Cluster("lip-pool"), top.span_of("lip-pool"));
        let lips = top.integer("lips-per-director").and_then(|n| u16::try_from(n).ok());
        self.spec.lips_per_director = lips.unwrap_or(self.spec.lips_per_director);
        let key = "lips-per-director";
        self.spans.insert(Location::Cluster(key), top.span_of(key));
        for key in ["listener", "group"] {
            self.spans.insert(Location::Cluster(key), top.span_of(key));
        }
        for table in top.tables("listener") {
            if let Some(listener) = read_complete(&table, listener) {
                let index = self.spec.listeners.len();
                for key in ["name", "vip", "port", "protocol", "group", "mode"].into_iter().chain([
                    "replicate-after",
                    "idle-timeout",
                    "client-address",
                ]) {
                    self.spans.insert(Location::Listener(index, key), table.span_of(key));
                }
                self.spec.listeners.push(listener);
            }
        }
        for table in top.tables("group") {
            self.group(&table);
        }
    }

    fn group(&mut self, table: &Table<'_, '_>) {
        let name = table.name("name");
        table.one_of("kind");
        let index = self.spec.groups.len();
        for key in ["name", "health", "backend"] {
            self.spans.insert(Location::Group(index, key), table.span_of(key));
        }
        let health = match table.table("health") {
            Some(health_table) => {
                for key in ["type", "interval", "timeout", "rise", "fall", "port", "path", "host"]
                    .into_iter()
                    .chain(["status"])
                {
                    self.spans.insert(Location::Group(index, key), health_table.span_of(key));
                }
                read_complete(&health_table, health)
            }
            None => None,
        };
        let mut backends = Vec::new();
        for backend_table in table.tables("backend") {
            if let Some(backend) = read_complete(&backend_table, backend) {
                for key in ["name", "address", "weight"] {
                    let location = Location::Backend(index, backends.len(), key);
                    self.spans.insert(location, backend_table.span_of(key));
                }
                backends.push(backend);
            }
        }
        table.finish();
        match name {
            Some(name) => self.spec.groups.push(GroupSpec {
                name,
                health: health.unwrap_or_default(),
                backends,
            }),
            None => self.has_unnamed_group = true,
        }
    }
}

/// Runs `read` on the table. Returns `None` if `read` reported an error.
fn read_complete<T>(
    table: &Table<'_, '_>,
    read: impl FnOnce(&Table<'_, '_>) -> Option<T>,
) -> Option<T> {
    let before = table.report.count();
    let read = read(table);
    table.finish();
    read.filter(|_| table.report.count() == before)
}

fn listener(table: &Table<'_, '_>) -> Option<ListenerSpec> {
    let name = table.name("name");
    let vip = table.address("vip");
    let port = table.integer("port").and_then(|n| u16::try_from(n).ok());
    let protocol =
        table.one_of("protocol").map(|w| if w == "udp" { Protocol::Udp } else { Protocol::Tcp });
    let group = table.name("group");
    let mode = table.one_of("mode").map(|word| match word {
        "dnat" => ForwardingMode::Dnat,
        "dsr-l2" => ForwardingMode::DsrL2,
        "dsr-tunnel" => ForwardingMode::DsrTunnel,
        _ => ForwardingMode::FullNat,
    });
    table.one_of("scheduler");
    let replicate_after = table.millis_or_never("replicate-after").map(|after| match after {
        Some(millis) => ReplicateAfter::Millis(millis),
        None => ReplicateAfter::Never,
    });
    let idle_timeout_ms = table.millis("idle-timeout");
    let unknown_session = table.one_of("unknown-session").map(|word| match word {
        "drop" => UnknownSession::Drop,
        _ => UnknownSession::Reset,
    });
    let new_udp = table.one_of("new-udp").map(|word| match word {
        "ask" => NewUdp::Ask,
        _ => NewUdp::Schedule,
    });
    let options = options(table);
    let protocol = protocol?;
    if mode != Some(ForwardingMode::DsrTunnel) && table.has("tunnel") {
        table.invalid("tunnel", "has no effect without mode = \"dsr-tunnel\"", "omit it");
    }
    for key in ["client-address", "mss", "reset-dead-after"] {
        if protocol == Protocol::Udp && table.has(key) {
            table.invalid(key, "has no effect with protocol = \"udp\"", "omit it");
        }
    }
    if protocol == Protocol::Tcp && table.has("new-udp") {
        table.invalid("new-udp", "has no effect with protocol = \"tcp\"", "omit it");
    }
    if protocol == Protocol::Udp && unknown_session == Some(UnknownSession::Reset) {
        let hint = "UDP has no resets; omit it";
        table.invalid("unknown-session", "cannot be \"reset\" with protocol = \"udp\"", hint);
    }
    Some(ListenerSpec {
        name: name?,
        vip: vip?,
        port: port?,
        protocol,
        mode: mode?,
        group: group?,
        replicate_after: replicate_after?,
        idle_timeout_ms: idle_timeout_ms.unwrap_or_else(|| default_idle_timeout_ms(protocol)),
        unknown_session: unknown_session.unwrap_or_else(|| default_unknown_session(protocol)),
        new_udp: new_udp?,
        options: options?,
    })
}

fn options(table: &Table<'_, '_>) -> Option<ListenerOptions> {
    let tunnel = table.one_of("tunnel").map(|word| match word {
        "gre" => Tunnel::Gre,
        "gue" => Tunnel::Gue,
        _ => Tunnel::Ipip,
    });
    let client_address = table.one_of("client-address").map(|word| match word {
        "toa" => ClientAddress::Toa,
        "proxy-v2" => ClientAddress::ProxyV2,
        _ => ClientAddress::None,
    });
    let mss = table.integer("mss").and_then(|n| u16::try_from(n).ok());
    let reset_dead = table.millis_or_never("reset-dead-after");
    let fast_lane = table.boolean("fast-lane");
    Some(ListenerOptions {
        fast_lane: fast_lane?,
        reset_dead_after_ms: reset_dead?,
        tunnel: tunnel.unwrap_or(Tunnel::Ipip),
        client_address: client_address?,
        mss,
    })
}

fn health(table: &Table<'_, '_>) -> Option<HealthSpec> {
    let kind = table.one_of("type");
    let interval_ms = table.millis("interval");
    let timeout_ms = table.millis("timeout");
    let count = |key| table.integer(key).and_then(|n| u8::try_from(n).ok());
    let (rise, fall) = (count("rise"), count("fall"));
    let port = table.integer("port").and_then(|n| u16::try_from(n).ok());
    let (path, host) = (table.text("path"), table.text("host"));
    let status = table.integer("status").and_then(|n| u16::try_from(n).ok());
    let kind = kind?;
    let inapplicable: &[&str] = match kind {
        "tcp" => &["path", "host", "status"],
        "none" => &["port", "path", "host", "status"],
        _ => &[],
    };
    for key in inapplicable.iter().filter(|key| table.has(key)) {
        let hint = if *key == "port" { "omit it" } else { "did you mean type = \"http\"?" };
        table.invalid(key, &format!("has no effect with type = \"{kind}\""), hint);
    }
    let interval_ms = interval_ms?;
    Some(HealthSpec {
        check: match kind {
            "tcp" => HealthCheck::Tcp { port },
            "http" => HealthCheck::Http {
                port,
                path: path.unwrap_or_else(|| "/".to_owned()),
                host,
                status,
            },
            _ => HealthCheck::None,
        },
        interval_ms,
        timeout_ms: timeout_ms.unwrap_or(interval_ms.min(HealthSpec::default().timeout_ms)),
        rise: rise?,
        fall: fall?,
    })
}

fn backend(table: &Table<'_, '_>) -> Option<BackendSpec> {
    let (name, address) = (table.name("name"), table.socket("address"));
    let (weight, drain) = (table.integer("weight"), table.boolean("drain"));
    Some(BackendSpec {
        name: name?,
        address: address?,
        weight: weight.and_then(|n| u16::try_from(n).ok())?,
        draining: drain?,
    })
}
