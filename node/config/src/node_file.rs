//! Parses a node file, and checks the rules that the keys' declarations cannot express.

use std::path::Path;

use holdfast_schema::config::{Fields, Keys, XdpMode, limits};

use super::error::ConfigErrors;
use super::node::{AnnounceSpec, NodeSpec};
use super::read::{FileKind, Table, read_file};

/// Reads a node file (`kind = "node"`). `file` is the name used in error messages.
pub fn parse_node(text: &str, file: &str) -> Result<NodeSpec, ConfigErrors> {
    read_file(text, file, FileKind::Node, |top| Some(node(top)))
}

fn with_defaults<T: Keys>(fields: &Fields) -> T {
    let mut spec = T::default();
    for (key, value) in fields {
        assert!(spec.set(key, Some(value)), "the field of `{key}` must hold every valid value");
    }
    spec
}

fn node(top: &Table<'_, '_>) -> NodeSpec {
    top.one_of("kind");
    let fields = top.node_fields(NodeSpec::KEYS);
    let mut spec: NodeSpec = with_defaults(&fields);
    if !top.has("max-young-sessions") {
        spec.max_young_sessions = spec.max_sessions / 4;
    }
    // An IPv4-mapped address would differ from the sender's address that the peers see.
    let ip = spec.peer_address.ip().to_canonical();
    spec.peer_address.set_ip(ip);
    if fields.contains_key("peer-address") && (ip.is_unspecified() || ip.is_multicast()) {
        let message = format!("is {}, which no other director can send to", spec.peer_address);
        let hint = "use an address of this machine that the other directors can reach";
        top.invalid("peer-address", &message, hint);
    }
    if spec.second_interface.as_ref() == Some(&spec.interface) {
        let hint = "omit it if there is only one interface";
        top.invalid("second-interface", "is the same as `interface`", hint);
    }
    check_socket_path(top, "admin-socket", &spec.admin_socket);
    if spec.check_user == "root" {
        let hint = "check programs run unprivileged: name another user, or omit the key";
        top.invalid("check-user", "cannot be \"root\"", hint);
    }
    if spec.notify_program.is_some() && spec.check_programs.is_none() {
        let hint = "name the folder that contains the program";
        top.invalid("notify-program", "needs `check-programs`", hint);
    }
    if spec.notify_url.as_deref().is_some_and(|url| !is_url(url)) {
        let hint = "write it like \"https://hooks.example.com/path\", with a valid port and without a user name or spaces";
        top.invalid("notify-url", "is not an http or https URL", hint);
    }
    let interfaces = Vec::from_iter(spec.interfaces().filter(|name| !name.is_empty()));
    check_extra_interfaces(top, &spec.extra_interfaces, &interfaces, spec.xdp_mode);
    spec.announce = top.table("announce").map(|table| announce(&table, &interfaces));
    spec
}

fn is_url(url: &str) -> bool {
    let rest = url.strip_prefix("http://").or(url.strip_prefix("https://"));
    let host = rest.and_then(|rest| rest.split(['/', '?']).next());
    let port = host.and_then(|host| host.rsplit(']').next()?.split_once(':'));
    host.is_some_and(|host| !host.is_empty() && !host.contains('@'))
        && port.is_none_or(|(_, port)| port.parse::<std::num::NonZeroU16>().is_ok())
        && url.bytes().all(|b| b.is_ascii_graphic())
}

fn check_extra_interfaces(top: &Table<'_, '_>, extra: &[String], all: &[&str], mode: XdpMode) {
    let (max, hint) = match mode {
        XdpMode::Native => (limits::NATIVE_INTERFACES, "remove some, or omit `xdp-mode`"),
        _ => (limits::INTERFACES, "remove some"),
    };
    if all.len() > max {
        let message =
            format!("brings the data interfaces to {}, but the maximum is {max}", all.len());
        top.invalid("extra-interfaces", &message, hint);
    } else if let Some(name) =
        extra.iter().find(|name| all.iter().filter(|other| **other == name.as_str()).count() > 1)
    {
        top.invalid(
            "extra-interfaces",
            &format!("repeats the data interface {name}"),
            "name each interface once",
        );
    }
}

fn announce(table: &Table<'_, '_>, interfaces: &[&str]) -> AnnounceSpec {
    let fields = table.node_fields(AnnounceSpec::KEYS);
    let mut spec: AnnounceSpec = with_defaults(&fields);
    // The default that replaces an invalid value must not cause a second error.
    let is_valid = |key: &str| fields.contains_key(key) || !table.has(key);
    check_socket_path(table, "bird-socket", &spec.bird_socket);
    if is_valid("device") && interfaces.contains(&spec.device.as_str()) {
        table.invalid(
            "device",
            "is an interface that carries the traffic",
            "choose an unused name",
        );
    }
    for (key, number) in [("table", spec.table), ("blackhole-table", spec.blackhole_table)] {
        if (253..=255).contains(&number) {
            let message = format!("is {number}, one of the kernel's own tables");
            table.invalid(key, &message, "choose an unused table, such as 4242");
        }
    }
    if is_valid("table") && is_valid("blackhole-table") && spec.table == spec.blackhole_table {
        let hint = "BIRD would announce the blackholes; give them another table";
        table.invalid("blackhole-table", "is the same as `table`", hint);
    }
    spec.peers = super::peer::read(table, spec.mode, spec.local_as);
    spec.policies = super::policy::read(table, &spec.peers);
    table.finish();
    spec
}

fn check_socket_path(table: &Table<'_, '_>, key: &str, path: &Path) {
    let (length, max) = (path.as_os_str().len(), limits::SOCKET_PATH_BYTES);
    if length > max {
        let message =
            format!("is {length} bytes long; the path of a unix socket has {max} at most");
        table.invalid(key, &message, "use a shorter path");
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::Value;
    use holdfast_schema::config::keys::{Key, Kind};

    use super::*;

    #[test]
    fn invalid_value_causes_no_second_error() {
        let text = "kind = 'node'\nid = 'd1'\npeer-address = 1\ninterface = 'hf0'\n\
                    [announce]\ndevice = 1\ntable = 'x'\nblackhole-table = 4242\n";
        let errors = parse_node(text, "").unwrap_err().0;
        assert_eq!(Vec::from_iter(errors.iter().map(|error| error.line)), [3, 6, 7]);
    }

    #[test]
    fn fields_hold_every_number_and_keyword() {
        fn check(mut spec: impl Keys, keys: &[Key]) {
            for key in keys {
                let values = match &key.kind {
                    Kind::Integer(range) | Kind::Millis(range) => vec![Value::Number(*range.end())],
                    Kind::OneOf(words) => words.iter().map(Value::text).collect(),
                    _ => continue,
                };
                assert!(values.iter().all(|value| spec.set(key.name, Some(value))), "{}", key.name);
            }
        }
        check(NodeSpec::default(), NodeSpec::KEYS);
        check(AnnounceSpec::default(), AnnounceSpec::KEYS);
    }
}
