//! Describes the stored certificates for `holdfast certificate list` and `holdfast status`.

use holdfast_admin::{AcmeStatus, Finding, FindingKind, Severity, StoredCertificate};
use holdfast_node_cluster::Node;
use holdfast_schema::cluster::{
    AcmeCertificate, CertificateContent, Chain, ClusterState, MemberState, StorageKeyId,
    certificate_uses,
};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::inspect::issuers::{self, Gap};
use super::inspect::revocation::has_lists;
use super::{acme, coverage, keys, now_s};

const DAY_S: i64 = 86_400;

/// A certificate is *expiring* in the last quarter of its lifetime, but for at most this many seconds. ACME renews a
/// certificate before that.
const EXPIRING_S: i64 = 21 * DAY_S;

/// The facts about this director and this moment that a description depends on.
pub struct Circumstances {
    /// The time in seconds since the Unix epoch.
    pub now_s: i64,
    /// The storage keys that this director lacks.
    pub missing_keys: Vec<StorageKeyId>,
    /// The reason why no ACME order with HTTP-01 can begin.
    pub obstacle: Option<&'static str>,
}

impl Circumstances {
    /// The present circumstances.
    pub fn of(node: &Node, cluster: &ClusterState) -> Circumstances {
        let obstacle = acme::obstacle(node, cluster);
        Circumstances { now_s: now_s(), missing_keys: keys::missing(node), obstacle }
    }
}

/// Formats a time in the form of RFC 3339.
pub fn timestamp(unix_s: i64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(unix_s).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_else(|| unix_s.to_string())
}

/// Describes all certificates.
pub fn list(cluster: &ClusterState, at: &Circumstances) -> Vec<StoredCertificate> {
    let uses = certificate_uses(&cluster.spec);
    let described = cluster.certificates.items.iter().map(|(name, item)| {
        let users = uses.iter().filter(|place| place.certificate == name);
        let mut described =
            describe(name, &item.content, users.map(ToString::to_string).collect(), at);
        described
            .problems
            .extend(missing_issuer(cluster, name, &item.content).map(|f| f.to_string()));
        described
    });
    described.collect()
}

fn missing_issuer(
    cluster: &ClusterState,
    name: &str,
    content: &CertificateContent,
) -> Option<Finding> {
    let chain = Some(&content.keyed_chain()?.chain).filter(|chain| !chain.names.is_empty())?;
    (issuers::gap(chain, &cluster.certificates)? == Gap::Probable)
        .then(|| issuers::warning(name, chain))
}

/// The time after which a certificate is *expiring*, in seconds since the Unix epoch.
pub fn expiring_after_s(chain: &Chain) -> i64 {
    chain.expires_s - EXPIRING_S.min(chain.lifetime_s / 4)
}

fn is_expiring(chain: &Chain, now_s: i64) -> bool {
    now_s > expiring_after_s(chain)
}

fn describe(
    name: &str,
    content: &CertificateContent,
    used_by: Vec<String>,
    at: &Circumstances,
) -> StoredCertificate {
    let (chain, acme) = (content.chain(), content.acme());
    let state = match (chain, acme) {
        (Some(chain), _) if chain.expires_s <= at.now_s => "expired",
        (_, Some(acme)) if acme.failures > 0 => "failing",
        (None, _) => "pending",
        (_, Some(acme)) if acme.order.is_some() || acme.next_attempt_s <= at.now_s => "renewing",
        (Some(chain), _) if is_expiring(chain, at.now_s) => "expiring",
        _ => "valid",
    };
    let kind = match content {
        CertificateContent::Uploaded(_) => "uploaded",
        CertificateContent::Authority(_) => "ca",
        CertificateContent::Acme(_) => "acme",
    };
    StoredCertificate {
        name: name.to_owned(),
        kind: kind.to_owned(),
        state: state.to_owned(),
        names: coverage::current_names(content).unwrap_or_default().to_vec(),
        issuer: chain.map(|chain| chain.issuer.clone()),
        key_type: chain.map(|chain| chain.key_type.clone()),
        fingerprint: chain.map(|chain| chain.fingerprint.clone()),
        expires: chain.map(|chain| timestamp(chain.expires_s)),
        expires_in_s: chain.map(|chain| chain.expires_s - at.now_s),
        used_by,
        acme: acme.map(|acme| AcmeStatus {
            directory: acme.settings.directory.clone(),
            contact: acme.settings.contact.clone(),
            dns: acme.settings.dns.is_some(),
            order_in_progress: acme.order.is_some(),
            next_attempt_in_s: (acme.next_attempt_s - at.now_s).max(0).unsigned_abs(),
            failures: acme.failures,
            error: acme.error.clone(),
        }),
        problems: (problems(name, content, at).iter().map(Finding::to_string))
            .chain(
                unreadable_keys(name, content, &at.missing_keys)
                    .map(|key| format!("this director cannot decrypt {key}")),
            )
            .collect(),
    }
}

fn warning(name: &str, message: String, remedy: impl Into<String>) -> Finding {
    FindingKind::Certificate.warning(format!("certificate {name}"), message, remedy)
}

fn problems(name: &str, content: &CertificateContent, at: &Circumstances) -> Vec<Finding> {
    let mut problems = Vec::new();
    if let Some(chain) = content.chain().filter(|chain| is_expiring(chain, at.now_s)) {
        let (verb, severity) = if chain.expires_s <= at.now_s {
            ("expired", Severity::Problem)
        } else {
            ("expires", Severity::Warning)
        };
        let remedy = match content.acme() {
            Some(_) => {
                "ACME has not renewed it; `holdfast certificate list` shows the reason".to_owned()
            }
            None if has_lists(chain) => format!(
                "run `holdfast certificate replace {name}` with a current revocation list; an expired list refuses all certificates"
            ),
            None => format!("run `holdfast certificate replace {name}`"),
        };
        let message = format!("certificate {name} {verb} at {}", timestamp(chain.expires_s));
        problems.push(Finding { severity, ..warning(name, message, remedy) });
    }
    let failure = content.acme().and_then(|acme| acme_problem(name, acme, at));
    let remedy = "remove that cause; the order is repeated automatically";
    problems.extend(failure.map(|message| warning(name, message, remedy)));
    problems
}

/// Names the keys of a certificate that this director cannot decrypt.
fn unreadable_keys(
    name: &str,
    content: &CertificateContent,
    missing: &[StorageKeyId],
) -> impl Iterator<Item = String> {
    let keys = [
        ("private", content.keyed_chain().is_some_and(|keyed| missing.contains(&keyed.key.key))),
        ("TSIG", content.dns_key().is_some_and(|sealed| missing.contains(&sealed.key))),
    ];
    let keys = keys.into_iter().filter(|(_, is_unreadable)| *is_unreadable);
    keys.map(move |(kind, _)| format!("the {kind} key of certificate {name}"))
}

fn acme_problem(name: &str, acme: &AcmeCertificate, at: &Circumstances) -> Option<String> {
    let due = acme.next_attempt_s <= at.now_s;
    if let Some(obstacle) = at.obstacle.filter(|_| due && acme.settings.dns.is_none()) {
        return Some(format!("certificate {name} cannot be ordered: {obstacle}"));
    }
    let next = if due {
        "in progress".to_owned()
    } else {
        format!("at {}", timestamp(acme.next_attempt_s))
    };
    let (error, failures) = (acme.error.as_ref()?, acme.failures);
    Some(format!(
        "attempt {failures} to obtain certificate {name} failed, and the next is {next}: {error}"
    ))
}

/// Reports the faults of the stored certificates.
pub fn findings(node: &Node) -> Vec<Finding> {
    let Ok(cluster) = super::applied(node) else { return Vec::new() };
    let at = Circumstances::of(node, &cluster);
    let mut found = Vec::new();
    for (name, item) in &cluster.certificates.items {
        found.extend(problems(name, &item.content, &at));
        found.extend(missing_issuer(&cluster, name, &item.content));
    }
    let remedy =
        "replace a certificate with `holdfast certificate replace`, or add one to the listener";
    found.extend(
        coverage::warnings(&cluster).map(|text| FindingKind::Certificate.warning("", text, remedy)),
    );
    if !cluster.proxies.is_empty() && cluster.certificates.proxy_secret.is_none() {
        found.push(FindingKind::Proxy.warning(
            "",
            "proxies receive no configuration until the leader has created their secret",
            "see the leader's log",
        ));
    }
    found
}

/// Reports that this director lacks a storage key. A joining director has yet to receive the keys.
pub fn missing_key(node: &Node, cluster: &ClusterState) -> Option<Finding> {
    let member = cluster.members.get(&node.me()?).filter(|m| m.state != MemberState::Joining)?;
    let missing = Some(keys::missing(node)).filter(|missing| !missing.is_empty())?;
    let items = cluster.certificates.items.iter();
    let keys = items.flat_map(|(name, item)| unreadable_keys(name, &item.content, &missing));
    let effects = String::from_iter(keys.map(|key| format!("; it cannot decrypt {key}")));
    Some(FindingKind::Certificate.warning(
        &member.name,
        format!("director {} lacks a storage key and cannot configure proxies{effects}", member.name),
        "it requests the key from the other directors; if none has it, replace the certificates that it cannot decrypt",
    ))
}
