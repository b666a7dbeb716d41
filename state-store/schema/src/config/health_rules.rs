//! Validates the values of a health check that have a syntax of their own, and warns about checks that are unlikely to
//! reach their backend. `validate.rs` checks the keys of the first releases.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::forwarding::is_unicast;
use super::health::{CheckStep, STEP, decode_hex, implied_check_port};
use super::keys::{HEALTH, Key};
use super::validate::{Location, Validator};
use super::values::{ValueError, problem};
use super::{
    BackendSpec, CheckType, ClusterSpec, GroupSpec, HealthCheck, Keys, ListenerSpec, Setting,
    Settings, Value,
};
use crate::pattern;

/// The maximum number of steps in a check.
const MAX_STEPS: usize = 32;

/// The length of an MD5 digest and of a SHA-256 digest, in bytes.
const DIGEST_BYTES: [usize; 2] = [16, 32];

/// The keys whose values may contain regular expressions.
pub(super) const PATTERN_KEYS: [&str; 3] = ["expect-regex", "reject-regex", "steps"];

impl Validator<'_> {
    /// Checks the values of a health check. `item` describes the group or backend that has the check.
    pub(super) fn check_health_values(
        &mut self,
        check: &HealthCheck,
        item: &str,
        location: impl Fn(&'static str) -> Location,
    ) {
        for (key, error) in errors(check) {
            let message = format!("health `{key}` of {item} {}", error.message);
            // The key `program` is reported if it is missing, so it has no line of its own.
            let key = if key == "program" { "type" } else { key };
            self.add(location(key), message, error.hint);
        }
    }

    /// Checks patterns and steps only on the group or backend that sets them, so that a group's pattern is not compiled
    /// again for each backend that inherits it.
    pub(super) fn check_patterns_and_steps(&mut self) {
        for (index, group) in self.spec.groups.iter().enumerate() {
            let name = &group.name;
            for key in PATTERN_KEYS {
                if let Some(error) = group.health.get(key).and_then(|v| pattern_error(key, &v)) {
                    let message = format!("health `{key}` of group \"{name}\" {}", error.message);
                    self.add(Location::Group(index, key), message, error.hint);
                }
                for (position, backend) in group.backends.iter().enumerate() {
                    if let Some(error) = backend.health.get(key).and_then(|v| pattern_error(key, v))
                    {
                        let item = format!("backend \"{name}/{}\"", backend.name);
                        let message = format!("health `{key}` of {item} {}", error.message);
                        self.add(Location::Backend(index, position, "health"), message, error.hint);
                    }
                }
            }
        }
    }

    /// Checks that every `track` leads to a declared backend that has its own check.
    pub(super) fn check_tracking(&mut self) {
        let spec = self.spec;
        if tracked_groups(spec).is_empty() {
            return;
        }
        let backends = spec.groups.iter().flat_map(|g| g.backends.iter().map(move |b| (g, b)));
        let links = backends.map(|(g, b)| (format!("{}/{}", g.name, b.name), g.tracked_by(b)));
        let links: HashMap<String, Option<&str>> = links.collect();
        // Reject `track` together with any of the oldest health keys (`since == 1`). An API request can contain that
        // combination, and `check_keys` skips those keys.
        for (index, GroupSpec { name, health, .. }) in spec.groups.iter().enumerate() {
            let is_set = |key: &&Key| key.since == 1 && !health.same(&Default::default(), key.name);
            if health.check.track.is_some()
                && let Some(key) = HEALTH.keys().find(is_set)
            {
                let message =
                    format!("health `{}` of group \"{name}\" has no effect with `track`", key.name);
                self.add(Location::Group(index, key.name), message, "omit one of them");
            }
        }
        let mut check = |track: &str, item: String, location| {
            if let Some(error) = track_error(&links, track) {
                self.add(
                    location,
                    format!("health `track` of {item} {}", error.message),
                    error.hint,
                );
            }
        };
        for (index, group) in spec.groups.iter().enumerate() {
            if let Some(track) = &group.health.check.track {
                check(track, format!("group \"{}\"", group.name), Location::Group(index, "track"));
            }
            for (position, backend) in group.backends.iter().enumerate() {
                if let Some(Value::Text(track)) = backend.health.get("track") {
                    let item = format!("backend \"{}/{}\"", group.name, backend.name);
                    check(track, item, Location::Backend(index, position, "health"));
                }
            }
        }
    }

    /// Warns about each group that sends a password to a server without verifying its certificate.
    pub(super) fn warn_about_unverified_servers(&mut self) {
        let is_unverified = |check: &HealthCheck| {
            check.password_file.is_some() && check.ca.is_none() && !check.withholds_password()
        };
        for (index, group) in self.spec.groups.iter().enumerate() {
            let overriding = |b: &BackendSpec| {
                !b.health.is_empty() && group.health_of(b).checks().any(is_unverified)
            };
            let inherited = !group.discovery.is_empty()
                || group.backends.is_empty()
                || group.backends.iter().any(|backend| backend.health.is_empty());
            let location = match group.backends.iter().position(overriding) {
                _ if inherited && group.health.checks().any(is_unverified) => {
                    Location::Group(index, "password-file")
                }
                Some(position) => Location::Backend(index, position, "health"),
                None => continue,
            };
            let message = format!(
                "a check of group \"{}\" sends its password without verifying the server's certificate",
                group.name
            );
            self.add(location, message, "set health `ca` to a stored CA, or any host that takes the server's address can obtain the password");
        }
    }

    /// Warns about checks whose port or address is doubtful. Each group gets at most one warning.
    pub(super) fn warn_about_check_targets(&mut self) {
        let spec = self.spec;
        let vips: HashSet<IpAddr> = spec.listeners.iter().map(|listener| listener.vip).collect();
        let mut listeners: HashMap<&str, Vec<&ListenerSpec>> = HashMap::new();
        for (group, listener) in spec.group_uses() {
            listeners.entry(group).or_default().push(listener);
        }
        for (index, group) in spec.groups.iter().enumerate() {
            let listeners = listeners.get(group.name.as_str()).map_or(&[][..], Vec::as_slice);
            let mut implied_ports = HashMap::new();
            for (position, backend) in group.backends.iter().enumerate() {
                let overridden = (!backend.health.is_empty()).then(|| group.health_of(backend));
                let check = &overridden.as_ref().unwrap_or(&group.health).check;
                if check.track.is_some() {
                    continue;
                }
                let own_port = Some(backend.address.port()).filter(|port| *port != 0);
                let ports = check.kind.protocol().map(|protocol| match check.port.or(own_port) {
                    Some(port) => Some(port..=port),
                    None => implied_ports
                        .entry(protocol)
                        .or_insert_with(|| implied_check_port(listeners, protocol))
                        .clone(),
                });
                let set_port = "set health `port` to a port on which the backend listens";
                let (cause, hint) = match (check.address, ports) {
                    (Some(vip), _) if vips.contains(&vip) && check.kind != CheckType::None => (
                        format!("is checked at {vip}, which is a VIP"),
                        "a director cannot connect to its own VIPs: omit health `address`",
                    ),
                    (_, Some(None)) => {
                        ("has no port and no listener, so it cannot be checked".into(), set_port)
                    }
                    (_, Some(Some(ports))) if ports.start() != ports.end() => {
                        let port = ports.start();
                        let cause = format!(
                            "has no port, so it is checked at port {port}, the lowest of a range"
                        );
                        (cause, set_port)
                    }
                    (_, Some(Some(ports)))
                        if check.kind == CheckType::Tcp
                            && ports.contains(&super::defaults::MYSQL_PORT) =>
                    {
                        let cause = "gets `tcp` checks, which MySQL counts as failed connections";
                        let hint =
                            "set health `type = \"mysql\"`, or the server may block the directors";
                        (cause.into(), hint)
                    }
                    _ => continue,
                };
                let message = format!("backend \"{}/{}\" {cause}", group.name, backend.name);
                self.add(Location::Backend(index, position, "address"), message, hint);
                break;
            }
        }
    }
}

impl GroupSpec {
    /// If `backend` tracks another backend's health instead of running its own check, returns that backend as
    /// `GROUP/BACKEND`.
    pub fn tracked_by<'s>(&'s self, backend: &'s BackendSpec) -> Option<&'s str> {
        match backend.health.get("track") {
            Some(track) => track.as_text(),
            None if backend.health.contains_key("type") => None,
            None => self.health.check.track.as_deref(),
        }
    }
}

/// The groups to which any `track` key refers.
pub(super) fn tracked_groups(spec: &ClusterSpec) -> HashSet<&str> {
    let tracks = spec.groups.iter().flat_map(|group| {
        let of_backends = group.backends.iter().filter_map(|backend| group.tracked_by(backend));
        of_backends.chain(group.health.check.track.as_deref())
    });
    tracks.filter_map(|track| track.split('/').next()).collect()
}

/// Returns an error if `track` names an undeclared backend, or starts a chain that is cyclic or too long. `links` maps
/// each declared backend to the backend that it tracks.
fn track_error(links: &HashMap<String, Option<&str>>, track: &str) -> Option<ValueError> {
    if !links.contains_key(track) {
        let hint = "write \"GROUP/BACKEND\" with the name of a [[group.backend]], or omit `track`";
        return quoted(track, "is not a declared backend", hint);
    }
    let hint = "track a backend that has its own check";
    let mut chain = vec![track];
    while let Some(next) = *links.get(*chain.last()?)? {
        if chain.contains(&next) {
            let cycle = format!("{} -> {next}", chain.join(" -> "));
            return Some(problem(format!("leads to a cycle: {}", cycle.escape_debug()), hint));
        }
        if chain.len() == HealthCheck::MAX_TRACK_DEPTH {
            return Some(problem(
                format!("leads through more than {} backends", chain.len()),
                hint,
            ));
        }
        chain.push(next);
    }
    None
}

/// Checks the number of steps, their keys and the types of their values.
pub(super) fn check_step_list(steps: &[Value]) -> Result<(), ValueError> {
    if steps.len() > MAX_STEPS {
        let message = format!("has {} steps; the limit is {MAX_STEPS}", steps.len());
        return Err(problem(message, "use a check of type `program` for a longer dialogue"));
    }
    for (number, step) in (1..).zip(steps) {
        let invalid = || {
            let message = format!("has no valid keys in step {number}");
            problem(message, "write a step as { send = \"...\", expect = \"...\" }")
        };
        let fields = match step {
            Value::Table(fields) if !fields.is_empty() => fields,
            _ => return Err(invalid()),
        };
        for (name, value) in fields {
            STEP.key(name).ok_or_else(invalid)?.check(value)?;
        }
    }
    Ok(())
}

/// The first error in a pattern or in a list of steps.
pub(super) fn pattern_error(key: &str, value: &Value) -> Option<ValueError> {
    if let Value::Text(text) = value {
        return step_value(key, text);
    }
    (1..=MAX_STEPS).zip(Vec::<CheckStep>::from_value(value)?).find_map(|(number, step)| {
        let mut given = STEP.keys().filter(|key| step.get(key.name).is_some());
        let (key, error) = given.find_map(|key| Some((key.name, step.objection(key)?)))?;
        Some(problem(format!("is invalid: `{key}` of step {number} {}", error.message), error.hint))
    })
}

/// Validates `text` as the value of `key` in a health check step, and returns any error.
pub(super) fn step_value(key: &str, text: &str) -> Option<ValueError> {
    not_empty(text).or_else(|| match key {
        "send-hex" | "expect-hex" => hex(text),
        "expect-regex" | "reject-regex" => pattern::compile(text).err(),
        _ => None,
    })
}

/// Whether all values of a check are valid.
pub(super) fn is_valid(check: &HealthCheck) -> bool {
    errors(check).is_empty()
}

/// The keys of a check that have invalid values, each with its error.
fn errors(check: &HealthCheck) -> Vec<(&'static str, ValueError)> {
    let mut errors = Vec::new();
    let mut text = |key, value: &Option<String>, rule: fn(&str) -> Option<ValueError>| {
        errors.extend(value.as_deref().and_then(rule).map(|error| (key, error)));
    };
    text("method", &check.method, method);
    text("send", &check.send, not_empty);
    text("send-hex", &check.send_hex, hex);
    text("expect", &check.expect, not_empty);
    text("expect-hex", &check.expect_hex, hex);
    text("reject", &check.reject, not_empty);
    text("digest", &check.digest, digest);
    text("service", &check.service, single_line);
    text("user", &check.user, |user| not_empty(user).or_else(|| single_line(user)));
    text("database", &check.database, |name| not_empty(name).or_else(|| single_line(name)));
    text("server-name", &check.server_name, server_name);
    if check.kind == CheckType::Grpc {
        text("host", &check.host, host);
    }
    if check.method.as_deref() == Some("HEAD") && (check.expect.is_some() || check.digest.is_some())
    {
        let message = "is \"HEAD\", whose response has no body to compare";
        errors.push(("method", problem(message, "use \"GET\", or omit `expect` and `digest`")));
    }
    if check.method.as_deref() == Some("HEAD") && check.needs_whole_body() {
        let message = "is \"HEAD\", whose response has no body to examine";
        errors.push(("method", problem(message, "use \"GET\"")));
    }
    if check.kind != CheckType::Tcp && check.steps.iter().any(|s| s.bytes_to_send().is_some()) {
        let message = format!("cannot send data with type = \"{}\"", check.kind.word());
        errors.push(("steps", problem(message, "use type = \"tcp\", or set `steps = []`")));
    }
    if check.kind == CheckType::Program && check.program.is_none() {
        let hint = "set `program` to a file name in the folder that the node file's `check-programs` names";
        errors.push(("program", problem("is missing", hint)));
    }
    if check.arguments.iter().any(|argument| argument.contains('\0')) {
        let hint = "remove it; a program cannot receive that character";
        errors.push(("arguments", problem("contains a NUL character", hint)));
    }
    if let Some(address) = check.address.filter(|a| !is_unicast(*a) && !a.is_loopback()) {
        let message = format!("is {address}, which is not a unicast address");
        errors.push(("address", problem(message, "omit it to check the backend's own address")));
    }
    errors
}

fn quoted(text: &str, cause: &str, hint: &str) -> Option<ValueError> {
    Some(problem(format!("is \"{}\", which {cause}", text.escape_debug()), hint))
}

fn not_empty(text: &str) -> Option<ValueError> {
    text.is_empty().then(|| problem("is empty", "omit it"))
}

fn single_line(text: &str) -> Option<ValueError> {
    text.contains(char::is_control).then_some(())?;
    quoted(text, "contains a control character", "remove that character")
}

fn host(text: &str) -> Option<ValueError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._:[]".contains(c);
    (text.is_empty() || !text.chars().all(allowed)).then_some(())?;
    quoted(text, "is not a host name", "for example \"api.example.com\"")
}

fn server_name(text: &str) -> Option<ValueError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let is_label = |label: &str| (1..64).contains(&label.len()) && label.chars().all(allowed);
    let is_name = text.strip_suffix('.').unwrap_or(text).split('.').all(is_label);
    (text != "*" && !is_name && text.parse::<IpAddr>().is_err()).then_some(())?;
    quoted(text, "is not a host name", "for example \"db.example.com\", or \"*\" for any name")
}

/// A method is a token (RFC 9110, section 9.1). `CONNECT` takes no path.
fn method(text: &str) -> Option<ValueError> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    (text.is_empty() || text == "CONNECT" || !text.chars().all(allowed)).then_some(())?;
    quoted(text, "is not an HTTP method for a path", "for example \"GET\", \"HEAD\" or \"OPTIONS\"")
}

fn hex(text: &str) -> Option<ValueError> {
    let hint = "write two digits from 0-9 and a-f for each byte, for example \"0d0a\"";
    match decode_hex(text) {
        Some(bytes) => bytes.is_empty().then(|| problem("is empty", "omit it")),
        None => Some(match text.chars().find(|c| !c.is_ascii_hexdigit() && *c != ' ') {
            Some(c) => problem(format!("contains {c:?}, which is not a hexadecimal digit"), hint),
            None => problem("has an odd number of digits", hint),
        }),
    }
}

fn digest(text: &str) -> Option<ValueError> {
    let digits = text.chars().filter(|c| *c != ' ').count();
    if DIGEST_BYTES.iter().any(|bytes| bytes * 2 == digits) {
        return hex(text);
    }
    Some(problem(
        format!("has {digits} digits; an MD5 digest has 32, and a SHA-256 digest has 64"),
        "compute it with `curl -s URL | sha256sum`",
    ))
}
