//! Merges the states of a pair after a [take-over](super::take_over). This module does no I/O.
//!
//! Each change or removal of an *item*, such as a token, gets a *stamp* from a logical clock, and the higher stamp
//! wins. If only one director changed an item while the two were separated, that change wins, because the other copy
//! still has its older stamp. Secrets are not edited in place, so a merge never restores a revoked secret.
//!
//! If both directors changed an item, the director that had made more changes by then wins, so their clocks do not
//! matter. A new CA revokes all tokens of the other side. If only one director changed the configuration, its
//! configuration wins. The merge discards any change that would make the state invalid, such as the removal of a
//! certificate that is in use.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{
    AccessCommand, Certificate, CertificateChange, CertificateContent, Certificates, ClusterSecret,
    ClusterState, ControlCommand, ExtensionCommand, Extensions, Grant, JoinSlot, Proxies, Proxy,
    ProxyCommand, ProxyDrain, Sealed, ServiceChange, ServiceCommand, ServiceName,
};
use holdfast_schema::config::ClusterSpec;
use serde::{Deserialize, Serialize};

use super::past;
use super::{certificates, configure, extensions, objection, proxies, services, validate};

/// The maximum number of logical timestamps (*stamps*) to keep for each kind of item.
const MAX_STAMPS: usize = 2_048;

/// An item's kind, and its value if it exists.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Value {
    Authority(Option<(String, String)>),
    Token(Option<Grant>),
    JoinToken(Option<JoinSlot>),
    ProxyToken(Option<JoinSlot>),
    Proxy(Option<Proxy>),
    ProxyDrain(Option<ProxyDrain>),
    ProxySecret(Option<Sealed>),
    /// A certificate, with the credentials of its ACME account.
    Certificate(Option<Box<(CertificateContent, Option<Sealed>)>>),
    Service(Option<ServiceChange>),
    Secret(Option<ClusterSecret>),
}

/// The kinds of item. The names are part of the replicated state, and their order determines the order in which items
/// are merged.
mod kind {
    pub const AUTHORITY: &str = "CA";
    pub const CERTIFICATE: &str = "certificate";
    pub const CLUSTER_SECRET: &str = "cluster secret";
    pub const JOIN_TOKEN: &str = "join token";
    pub const PROXY: &str = "proxy";
    pub const PROXY_DRAIN: &str = "proxy drain";
    pub const PROXY_SECRET: &str = "proxy secret";
    pub const PROXY_TOKEN: &str = "proxy token";
    pub const SERVICE: &str = "service";
    pub const TOKEN: &str = "token";
}

/// An item that one director of a pair changed while the two were separated.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Change {
    kind: String,
    name: String,
    stamp: u64,
    value: Value,
    /// The CA that a token trusts.
    authority: Option<String>,
}

/// Reads an item. The patterns name every field, so that a new field does not compile until it has a merge rule.
fn value(cluster: &ClusterState, kind: &str, name: &str) -> Option<Value> {
    let ClusterState {
        // These are merged item by item.
        ca_certificate,
        ca_key,
        access,
        tokens,
        services,
        proxies: Proxies { enrolled, tokens: proxy_tokens },
        certificates: Certificates { items, accounts, proxy_secret, version: _ },
        // The module `history` merges the configuration (`spec`), and the other fields here are derived from it.
        spec: _,
        revision: _,
        pending: _,
        listeners: _,
        groups: _,
        lips: _,
        // These fields need no merge, because they never change while a director is away.
        cluster_id: _,
        bucket_key: _,
        shards: _,
        shard_count: _,
        format: _,
        // These fields describe the running cluster, so a merge keeps the leader's values.
        members: _,
        membership_epoch: _,
        planned: _,
        next: _,
        requests: _,
        control: _,
        discovery: _,
        placement: _,
        extensions:
            Extensions {
                choices: _,
                drains: _,
                declared_drains: _,
                tie_breaker: _,
                stopped: _,
                merging: _,
                header_mac_pending: _,
                skipped_from: _,
                former: _,
                former_lip_owners: _,
                secret,
            },
    } = cluster;
    Some(match kind {
        kind::AUTHORITY => Value::Authority(Some((ca_certificate.clone(), ca_key.clone()))),
        kind::CLUSTER_SECRET => Value::Secret(secret.clone()),
        kind::TOKEN => Value::Token(access.get(name).cloned()),
        kind::JOIN_TOKEN => Value::JoinToken(tokens.get(name).cloned()),
        kind::PROXY_TOKEN => Value::ProxyToken(proxy_tokens.get(name).cloned()),
        kind::PROXY => {
            Value::Proxy(enrolled.get(name).map(|proxy| Proxy { drain: None, ..proxy.clone() }))
        }
        kind::PROXY_DRAIN => Value::ProxyDrain(enrolled.get(name).and_then(|proxy| proxy.drain)),
        kind::PROXY_SECRET => Value::ProxySecret(proxy_secret.clone()),
        kind::CERTIFICATE => {
            Value::Certificate(items.get(name).map(|Certificate { content, .. }| {
                let account =
                    content.acme().and_then(|acme| accounts.get(&acme.settings.account()));
                Box::new((content.clone(), account.cloned()))
            }))
        }
        kind::SERVICE => {
            Value::Service(services.get(&service_name(name)?).map(|service| ServiceChange {
                spec: service.spec.clone(),
                expected_generation: None,
                preferred_vips: service.vips.clone(),
            }))
        }
        _ => return None,
    })
}

fn service_name(text: &str) -> Option<ServiceName> {
    text.split_once('/').map(|(owner, name)| ServiceName { owner: owner.into(), name: name.into() })
}

/// Identifies the items that a command changes. Returns their kinds and the name that they share.
fn subject(command: &ControlCommand) -> Option<(&'static [&'static str], String)> {
    use CertificateChange::{Add, Progress, Remove, Replace, SetProxySecret};
    use holdfast_schema::cluster::AcmeStep::Issued;
    let (kinds, name): (&[&str], &dyn ToString) = match command {
        ControlCommand::ReplaceAuthority { .. } => (&[kind::AUTHORITY], &""),
        ControlCommand::Access(
            AccessCommand::Add { name, .. } | AccessCommand::Remove { name },
        ) => (&[kind::TOKEN], name),
        ControlCommand::Extension(ExtensionCommand::ReplaceSecret(_)) => {
            (&[kind::CLUSTER_SECRET], &"")
        }
        ControlCommand::Extension(ExtensionCommand::Reseal(name, ..)) => {
            (&[kind::CERTIFICATE], name)
        }
        ControlCommand::IssueToken { name, .. } => (&[kind::JOIN_TOKEN], name),
        ControlCommand::Proxy(command) => match command {
            ProxyCommand::IssueToken { name, .. } => (&[kind::PROXY_TOKEN], name),
            ProxyCommand::SetDrain { name, .. } => (&[kind::PROXY_DRAIN], name),
            ProxyCommand::Enrol { name, .. } | ProxyCommand::Remove { name, .. } => {
                (&[kind::PROXY, kind::PROXY_TOKEN], name)
            }
        },
        ControlCommand::Certificates(change) => match change.as_ref() {
            Add { name, .. }
            | Replace { name, .. }
            | Remove { name }
            | Progress { name, step: Issued { .. }, .. } => (&[kind::CERTIFICATE], name),
            // Other ACME steps do not count as changes. Otherwise, a merge could replace the other director's new
            // certificate with the record of a failed renewal.
            Progress { .. } => return None,
            SetProxySecret { .. } => (&[kind::PROXY_SECRET], &""),
        },
        ControlCommand::Service(ServiceCommand::Put(name, _) | ServiceCommand::Delete(name, _)) => {
            (&[kind::SERVICE], name)
        }
        _ => return None,
    };
    Some((kinds, name.to_string()))
}

/// Stamps the items that an applied command has changed.
pub(super) fn stamp(cluster: &mut ClusterState, command: &ControlCommand) {
    let subject = subject(command).filter(|_| cluster.is_bare_pair());
    // `agreed` must not advance until a returning director's changes have been merged. That director is declared up
    // before the merge, so checking that all members are up is not enough. Therefore advance `agreed` only if the
    // command also changes an item, or is `EndPlanned`, which follows the merge.
    let is_shared = subject.is_some() || matches!(command, ControlCommand::EndPlanned { .. });
    if let Some((kinds, name)) = subject {
        let stamp = cluster.extensions.merging.clock + 1;
        for kind in kinds.iter() {
            set_stamp(cluster, kind, &name, stamp);
        }
    }
    if is_shared && cluster.members.values().all(|member| !member.down) {
        cluster.extensions.merging.agreed = cluster.extensions.merging.clock;
    }
}

fn set_stamp(cluster: &mut ClusterState, kind: &str, name: &str, stamp: u64) {
    let merging = &mut cluster.extensions.merging;
    merging.clock = merging.clock.max(stamp);
    let stamps = merging.stamps.entry(kind.to_owned()).or_default();
    stamps.insert(name.to_owned(), stamp);
    if stamps.len() > MAX_STAMPS {
        let oldest = stamps.iter().min_by_key(|(_, stamp)| **stamp).map(|(name, _)| name.clone());
        stamps.remove(&oldest.unwrap_or_default());
    }
}

/// Returns the logical timestamp (*stamp*) of an item's last change, or 0 if it has none. If the map has reached
/// `MAX_STAMPS`, a missing stamp may have been evicted, so the result is then the oldest remaining stamp minus one.
fn stamp_of(cluster: &ClusterState, kind: &str, name: &str) -> u64 {
    let Some(stamps) = cluster.extensions.merging.stamps.get(kind) else { return 0 };
    let discarded = || {
        stamps.values().min().filter(|_| stamps.len() == MAX_STAMPS).map_or(0, |oldest| oldest - 1)
    };
    stamps.get(name).copied().unwrap_or_else(discarded)
}

/// Returns the changes that were made in `old` and are missing from `new`. The two states belong to different
/// generations of the control group.
pub fn changes(old: &ClusterState, new: &ClusterState) -> Vec<Change> {
    let agreed = old.extensions.merging.agreed.min(new.extensions.merging.agreed);
    let stamps = old.extensions.merging.stamps.iter();
    let items =
        stamps.flat_map(|(kind, all)| all.iter().map(move |(name, stamp)| (kind, name, *stamp)));
    let change = |(kind, name, stamp): (&String, &String, u64)| {
        let is_new = stamp > agreed || stamp > stamp_of(new, kind, name);
        let value = value(old, kind, name)
            .filter(|own| is_new && Some(own) != value(new, kind, name).as_ref())?;
        let is_token = matches!(value, Value::Token(Some(_)) | Value::JoinToken(Some(_)));
        let authority = is_token.then(|| old.ca_certificate.clone());
        Some(Change { kind: kind.clone(), name: name.clone(), stamp, value, authority })
    };
    items.filter_map(change).collect()
}

/// Applies the other director's changes where their logical timestamps (*stamps*) take precedence, and records all
/// differences between the two states. The callback `configure` merges the configuration. The callback runs after new
/// certificates are stored, because the configuration needs them. Changes of services and removals of certificates come
/// last, because they depend on the configuration.
pub fn merge(
    cluster: &mut ClusterState,
    changes: &[Change],
    configure: impl FnOnce(&mut ClusterState),
) {
    if !past::has_extensions(cluster.format) {
        return configure(cluster);
    }
    if cluster.extensions.merging.revision != cluster.revision {
        cluster.extensions.merging.differences.clear();
    }
    let round = |change: &Change| match change.value {
        Value::Service(Some(_)) => 2,
        Value::Service(None) | Value::Certificate(None) => 1,
        _ => 0,
    };
    let run = |cluster: &mut ClusterState, number| {
        for change @ Change { kind, name, stamp, .. } in
            changes.iter().filter(|c| round(c) == number)
        {
            let wins = *stamp > stamp_of(cluster, kind, name) && apply(cluster, change).is_some();
            if wins {
                set_stamp(cluster, kind, name, *stamp);
            }
            let item = format!("{kind} {name}").trim_end().to_owned();
            // In case this merge is a retry, use the stamp to detect a change that was already applied. Comparing
            // values is not enough, because the first attempt may have given a service a different VIP.
            let is_retry = *stamp == stamp_of(cluster, kind, name)
                && cluster.extensions.merging.differences.get(&item) == Some(&true);
            let is_taken =
                wins || is_retry || value(cluster, kind, name).as_ref() == Some(&change.value);
            cluster.extensions.merging.differences.insert(item, is_taken);
        }
    };
    run(cluster, 0);
    proxies::derive_group(cluster);
    configure(cluster);
    (1..=2).for_each(|number| run(cluster, number));
    extensions::update_drains(cluster);
    cluster.discovery.version += 1;
    cluster.extensions.merging.revision = cluster.revision;
}

/// Puts the other director's configuration in force, without creating a revision. Returns false if it is not valid
/// here.
pub fn adopt(cluster: &mut ClusterState, spec: &ClusterSpec) -> bool {
    let revision = cluster.revision;
    let is_adopted = validate::check_as_leader(cluster, spec).is_ok()
        && configure::configure(cluster, revision, spec).is_ok();
    cluster.revision = revision;
    is_adopted
}

fn put<T>(map: &mut BTreeMap<String, T>, name: &str, value: Option<T>) {
    map.remove(name);
    map.extend(value.map(|value| (name.to_owned(), value)));
}

/// Applies one change. If it conflicts with the rest of the state, returns `None` and leaves the state unchanged.
fn apply(cluster: &mut ClusterState, Change { name, value, authority, .. }: &Change) -> Option<()> {
    if authority.as_ref().is_some_and(|trusted| *trusted != cluster.ca_certificate) {
        return None;
    }
    match value.clone() {
        Value::Authority(new) => {
            (cluster.ca_certificate, cluster.ca_key) = new.filter(|(_, key)| !key.is_empty())?;
            cluster.tokens.clear();
            cluster.access.clear();
        }
        Value::Secret(secret) => {
            _ = extensions::apply(cluster, &ExtensionCommand::ReplaceSecret(secret?)).ok()?
        }
        Value::Token(grant) => put(&mut cluster.access, name, grant),
        Value::JoinToken(slot) => put(&mut cluster.tokens, name, slot),
        Value::ProxyToken(slot) => put(&mut cluster.proxies.tokens, name, slot),
        Value::Proxy(proxy) => put(&mut cluster.proxies.enrolled, name, proxy),
        Value::ProxyDrain(drain) => cluster.proxies.enrolled.get_mut(name)?.drain = drain,
        Value::ProxySecret(secret) => {
            cluster.certificates.proxy_secret = secret;
            cluster.certificates.version += 1;
        }
        Value::Certificate(new) => {
            let (content, account) = new.map(|new| *new).unzip();
            let exists = cluster.certificates.items.contains_key(name);
            let change = match (name.clone(), content.clone()) {
                (name, None) => CertificateChange::Remove { name },
                (name, Some(content)) if exists => CertificateChange::Replace { name, content },
                (name, Some(content)) => CertificateChange::Add { name, content },
            };
            certificates::objection(cluster, &change).is_none().then_some(())?;
            let stored = &mut cluster.certificates;
            certificates::change(stored, &change, cluster.format).ok()?;
            if let Some(content) = content {
                stored.accounts.extend(
                    content.acme().map(|acme| acme.settings.account()).zip(account.flatten()),
                );
                // Replacing an ACME certificate keeps its old chain, so overwrite the content explicitly.
                stored.items.get_mut(name)?.content = content;
            }
        }
        Value::Service(new) => {
            let command = match new {
                Some(new) => ServiceCommand::Put(service_name(name)?, Box::new(new)),
                None => ServiceCommand::Delete(service_name(name)?, None),
            };
            objection(cluster, &ControlCommand::Service(command.clone())).is_none().then_some(())?;
            services::apply(cluster, &command).ok()?;
        }
    }
    Some(())
}
