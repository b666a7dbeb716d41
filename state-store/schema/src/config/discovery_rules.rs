//! Validates the discovery sources of a group against each other, the group and the group's listeners.

use std::collections::HashSet;

use super::validate::{Location, Validator};
use super::{DiscoverySpec, DiscoveryType, GroupKind, GroupSpec, Keys, check_name, limits};
use crate::session::ForwardingMode;

impl Validator<'_> {
    pub(super) fn check_discovery(&mut self) {
        let spec = self.spec;
        let (total, max) = (spec.groups.iter().map(|g| g.discovery.len()).sum(), limits::SOURCES);
        if max < total {
            let message = format!("there are {total} discovery sources; the limit is {max}");
            let hint = "list several backends in one SRV record, etcd prefix or file";
            return self.add(Location::Cluster("group"), message, hint);
        }
        for (index, group) in spec.groups.iter().enumerate() {
            let mut names = HashSet::new();
            for (position, source) in group.discovery.iter().enumerate() {
                let item =
                    format!("discovery source \"{}/{}\"", group.name, source.name.escape_debug());
                let mut add = |key, problem: &str, hint: &str| {
                    self.add(
                        Location::Discovery(index, position, key),
                        format!("{item} {problem}"),
                        hint,
                    );
                };
                if !names.insert(&source.name) {
                    add("name", "is declared twice", "source names must be unique within a group");
                }
                check_source(group, source, &mut add);
                let Some(port) = source.port else { continue };
                let unreachable = spec.listeners.iter().find(|listener| {
                    listener.group == group.name
                        && matches!(
                            listener.mode,
                            ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel
                        )
                        && listener.ports().only() != Some(port)
                });
                if let Some(listener) = unreachable {
                    let (name, ports) = (&listener.name, listener.ports());
                    let problem = format!(
                        "has port {port}, but listener \"{name}\" does not change the port {ports}"
                    );
                    add(
                        "port",
                        &problem,
                        "packets reach the backends as the client sent them: omit `port`",
                    );
                }
            }
        }
    }
}

/// Calls `add` with the key, the problem and the remedy for each rule that a source breaks.
fn check_source(
    group: &GroupSpec,
    source: &DiscoverySpec,
    add: &mut impl FnMut(&'static str, &str, &str),
) {
    if let Err(problem) = check_name(&source.name) {
        add("name", &format!("has a name that {problem}"), "for example `app`");
    }
    if !limits::WEIGHT.contains(&u32::from(source.weight)) {
        let hint = format!("use 0 to {}", limits::WEIGHT.end());
        add("weight", &format!("has weight {}", source.weight), &hint);
    }
    let required: &[(&str, &str)] = match source.kind {
        DiscoveryType::Dns => &[("host", "\"app.example.com\"")],
        DiscoveryType::Srv => &[("host", "\"_http._tcp.example.com\"")],
        DiscoveryType::Etcd => {
            &[("endpoints", "[\"http://10.0.0.5:2379\"]"), ("prefix", "\"/services/web/\"")]
        }
        DiscoveryType::File => &[("file", "\"web.txt\"")],
    };
    for (key, example) in required.iter().filter(|(key, _)| source.get(key).is_none()) {
        let problem = format!("is of type {}, but has no `{key}`", source.kind.word());
        add("type", &problem, &format!("for example {key} = {example}"));
    }
    if source.certificate_file.is_some() && source.key_file.is_none() {
        add(
            "certificate-file",
            "has `certificate-file`, but no `key-file`",
            "name the certificate's private key",
        );
    }
    let uses_tls = source.endpoints.iter().any(|url| url.starts_with("https://"));
    if uses_tls && source.ca_file.is_none() {
        add(
            "endpoints",
            "has an https endpoint, but no `ca-file`",
            "name the CA certificate that signed etcd's",
        );
    }
    if source.ca_file.is_some() && source.endpoints.iter().any(|url| url.starts_with("http://")) {
        add(
            "ca-file",
            "has `ca-file`, but an endpoint without TLS",
            "write https://, or omit the TLS files",
        );
    }
    match group.kind {
        GroupKind::PrimaryBackup => add(
            "name",
            "may find any number of backends, but its group is of kind primary-backup",
            "omit the group's `kind`: any group can have backups",
        ),
        GroupKind::Virtual if source.kind == DiscoveryType::Dns && source.port.is_none() => {
            add(
                "name",
                "has no `port`, but its group is of kind virtual",
                "add the port, or omit the group's `kind`",
            );
        }
        _ => {}
    }
}
