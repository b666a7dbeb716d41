//! Applies changes of the stored certificates, and checks that the configuration and the certificates agree.

use std::collections::BTreeSet;

use holdfast_schema::cluster::{
    AcmeStep, Certificate, CertificateChange, CertificateContent, CertificateUse, Certificates,
    ClusterState, Refusal, RefusalCode, certificate_uses,
};
use holdfast_schema::config::{ClusterSpec, closest};
use holdfast_schema::format::Format;

use super::past;
use super::{CommandResult, refuse};
use crate::codec;

/// The maximum number of stored certificates and CAs.
pub const MAX_CERTIFICATES: usize = holdfast_schema::config::limits::CERTIFICATES;

/// The maximum size of the stored certificates, in bytes. Every replica keeps them in memory and in each snapshot.
pub const MAX_CERTIFICATE_BYTES: usize = 4 << 20;

/// The number of ACME accounts that are kept although no certificate uses them.
const MAX_UNUSED_ACCOUNTS: usize = 32;

const LIST_HINT: &str = "`holdfast certificate list` shows the stored certificates";

/// Applies a change, and returns the new version of the certificates.
pub(super) fn change(
    stored: &mut Certificates,
    change: &CertificateChange,
    format: Format,
) -> CommandResult {
    let version = stored.version + 1;
    let new = |content| Certificate { configured: version, changed: version, content };
    match change {
        CertificateChange::Add { name, content } => {
            if stored.items.contains_key(name) {
                let hint = format!("`holdfast certificate replace {name}` replaces it");
                let message = format!("certificate {name} already exists");
                return refuse(RefusalCode::Exists, message, hint);
            }
            stored.items.insert(name.clone(), new(content.clone()));
        }
        CertificateChange::Replace { name, content } => {
            let old = find(stored, name)?;
            let mut content = content.clone();
            if let CertificateContent::Acme(acme) = &mut content {
                acme.issued = old.content.keyed_chain().cloned();
            }
            *old = new(content);
        }
        CertificateChange::Remove { name } => {
            find(stored, name)?;
            stored.items.remove(name);
        }
        CertificateChange::Progress { name, expected, step } => {
            progress(stored, name, *expected, step)?;
        }
        CertificateChange::SetProxySecret { replaces, secret } => {
            if stored.proxy_secret.as_ref().map(|old| old.key) != *replaces {
                return refuse(RefusalCode::Exists, "the proxies' secret is already set", "");
            }
            stored.proxy_secret = Some(secret.clone());
        }
    }
    let managed = stored.items.values().filter_map(|item| item.content.acme());
    let accounts: BTreeSet<String> = managed.map(|acme| acme.settings.account()).collect();
    // A CA limits new accounts, and may accept the key of an external account binding only once.
    let mut spare = 0..if past::keeps_unused_accounts(format) { MAX_UNUSED_ACCOUNTS } else { 0 };
    stored.accounts.retain(|account, _| accounts.contains(account) || spare.next().is_some());
    stored.version = version;
    Ok(Some(version))
}

pub(super) fn reseal(
    stored: &mut Certificates,
    name: &str,
    expected: u64,
    content: &CertificateContent,
) -> CommandResult {
    let version = stored.version + 1;
    let item = find(stored, name)?;
    if item.changed != expected {
        let message = format!("certificate {name} was changed meanwhile");
        return refuse(RefusalCode::RevisionConflict, message, "repeat the command");
    }
    (item.changed, item.content) = (version, content.clone());
    stored.version = version;
    Ok(Some(version))
}

fn find<'s>(stored: &'s mut Certificates, name: &str) -> Result<&'s mut Certificate, Refusal> {
    match stored.items.get_mut(name) {
        Some(item) => Ok(item),
        None => refuse(RefusalCode::NotFound, format!("there is no certificate {name}"), LIST_HINT),
    }
}

fn progress(
    stored: &mut Certificates,
    name: &str,
    expected: u64,
    step: &AcmeStep,
) -> Result<(), Refusal> {
    let version = stored.version + 1;
    let item = find(stored, name)?;
    let (CertificateContent::Acme(acme), true) = (&mut item.content, item.changed == expected)
    else {
        let message = format!("certificate {name} was changed during its order");
        return refuse(RefusalCode::RevisionConflict, message, "");
    };
    item.changed = version;
    match step {
        AcmeStep::Registered(credentials) => {
            let account = acme.settings.account();
            stored.accounts.insert(account, credentials.clone());
        }
        AcmeStep::Ordered(order) => acme.order = Some(order.clone()),
        AcmeStep::Issued { issued, renew_at_s } => {
            (acme.issued, acme.order) = (Some(issued.clone()), None);
            (acme.next_attempt_s, acme.failures, acme.error) = (*renew_at_s, 0, None);
        }
        AcmeStep::Failed { error, retry_at_s } => {
            (acme.order, acme.error) = (None, Some(error.clone()));
            (acme.next_attempt_s, acme.failures) = (*retry_at_s, acme.failures.saturating_add(1));
        }
    }
    Ok(())
}

/// Returns the reason why the leader refuses to propose a change: it would break the configuration or exceed a limit.
pub(super) fn objection(cluster: &ClusterState, proposed: &CertificateChange) -> Option<Refusal> {
    let mut after = cluster.certificates.clone();
    // The replicas refuse such a change themselves, unless it is a retry that they have already applied.
    change(&mut after, proposed, cluster.format).ok()?;
    let refusal = |message, hint: &str| {
        Some(Refusal { code: RefusalCode::Precondition, message, hint: hint.to_owned() })
    };
    let mut broken = certificate_uses(&cluster.spec);
    broken.retain(|place| problem(&after, place).is_some());
    let users = broken.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match proposed {
        CertificateChange::Remove { name } if !broken.is_empty() => {
            let hint = "remove it from the configuration first";
            return refusal(format!("certificate {name} is used by {users}"), hint);
        }
        CertificateChange::Replace { name, content } if !broken.is_empty() => {
            let (old, new) = (kind(!content.is_authority()), kind(content.is_authority()));
            let message =
                format!("{name} is used as {old} by {users}, but its replacement is {new}");
            return refusal(message, "add the replacement under another name");
        }
        // These changes are small, and a full store must not prevent them.
        CertificateChange::Remove { .. }
        | CertificateChange::SetProxySecret { .. }
        | CertificateChange::Progress { step: AcmeStep::Failed { .. }, .. } => return None,
        _ => {}
    }
    let hint = "remove the certificates that are no longer needed";
    if after.items.len() > MAX_CERTIFICATES {
        return refusal(format!("a cluster stores at most {MAX_CERTIFICATES} certificates"), hint);
    }
    let size = codec::encoded_len(&after);
    if size > MAX_CERTIFICATE_BYTES && size > codec::encoded_len(&cluster.certificates) {
        let limit = MAX_CERTIFICATE_BYTES >> 20;
        return refusal(format!("the stored certificates would exceed {limit} MiB"), hint);
    }
    None
}

fn kind(authority: bool) -> &'static str {
    if authority { "a CA" } else { "a server certificate" }
}

/// Describes each place where a configuration names a certificate that is missing or of the wrong kind.
pub(super) fn problems(stored: &Certificates, spec: &ClusterSpec) -> Vec<String> {
    certificate_uses(spec).iter().filter_map(|place| problem(stored, place)).collect()
}

fn problem(stored: &Certificates, place: &CertificateUse<'_>) -> Option<String> {
    let (name, key) = (place.certificate, place.key);
    let flags = match key {
        _ if place.authority => "--ca FILE",
        "certificates" => "--chain FILE --key FILE",
        _ => "--chain FILE --key FILE --client",
    };
    let content = stored.items.get(name).map(|item| &item.content);
    let is_for_clients =
        matches!(content, Some(CertificateContent::Uploaded(own)) if own.chain.names.is_empty());
    match content.map(CertificateContent::is_authority) {
        _ if is_for_clients && key == "certificates" => Some(format!(
            "{place}: `{key}` needs {}, but {name} was stored with `--client`",
            kind(false)
        )),
        Some(authority) if authority == place.authority => None,
        Some(authority) => Some(format!(
            "{place}: `{key}` needs {}, but {name} is {}: store one with `holdfast certificate add NAME {flags}`",
            if flags.ends_with("--client") {
                "a certificate with its key"
            } else {
                kind(place.authority)
            },
            kind(authority)
        )),
        None => {
            let similar = closest(name, stored.items.keys().map(String::as_str));
            let similar = similar.map(|other| format!(" (did you mean \"{other}\"?)"));
            Some(format!(
                "{place}: `{key}` names {name}, which is not stored{}: run `holdfast certificate add {name} {flags}` \
                 first",
                similar.unwrap_or_default()
            ))
        }
    }
}
