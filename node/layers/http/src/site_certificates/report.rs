//! Describes the stored certificates for `holdfast certificate list` and `holdfast status`.

use holdfast_admin::{AcmeStatus, StoredCertificate};
use holdfast_node_cluster::Node;
use holdfast_schema::cluster::{
    AcmeCertificate, CertificateContent, Chain, ClusterState, StorageKeyId, certificate_uses,
};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::inspect::issuers::{self, Gap};
use super::inspect::revocation::has_lists;
use super::{acme, coverage, keys, now_s};

const DAY_S: i64 = 86_400;

/// A certificate is *expiring* in the last quarter of its lifetime, but for at most this many seconds. ACME renews a
/// certificate before that. The alert `HoldfastSiteCertificateExpires` has the same rule.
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
        described.problems.extend(missing_issuer(cluster, name, &item.content));
        described
    });
    described.collect()
}

fn missing_issuer(
    cluster: &ClusterState,
    name: &str,
    content: &CertificateContent,
) -> Option<String> {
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
        problems: problems(name, content, at),
    }
}

fn problems(name: &str, content: &CertificateContent, at: &Circumstances) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(chain) = content.chain().filter(|chain| is_expiring(chain, at.now_s)) {
        let verb = if chain.expires_s <= at.now_s { "expired" } else { "expires" };
        let remedy = match content.acme() {
            Some(_) => "ACME has not renewed it".to_owned(),
            None if has_lists(chain) => format!(
                "run `holdfast certificate replace {name}` with a current revocation list; an expired list refuses all certificates"
            ),
            None => format!("run `holdfast certificate replace {name}`"),
        };
        problems
            .push(format!("certificate {name} {verb} at {}: {remedy}", timestamp(chain.expires_s)));
    }
    if content.keyed_chain().is_some_and(|keyed| at.missing_keys.contains(&keyed.key.key)) {
        problems
            .push(format!("this director cannot decrypt the private key of certificate {name}"));
    }
    if content.dns_key().is_some_and(|sealed| at.missing_keys.contains(&sealed.key)) {
        problems.push(format!("this director cannot decrypt the TSIG key of certificate {name}"));
    }
    problems.extend(content.acme().and_then(|acme| acme_problem(name, acme, at)));
    problems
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

/// The warnings for `holdfast status`.
pub fn warnings(node: &Node) -> Vec<String> {
    let Ok(cluster) = super::applied(node) else { return Vec::new() };
    let at = Circumstances::of(node, &cluster);
    let mut warnings: Vec<String> =
        list(&cluster, &at).into_iter().flat_map(|item| item.problems).collect();
    warnings.extend(coverage::warnings(&cluster));
    for member in cluster.members.values() {
        let lacks = match node.me() == Some(member.id) {
            true => !at.missing_keys.is_empty(),
            false => node.summaries.get(member.id).is_some_and(|s| s.lacks_storage_key),
        };
        if lacks {
            warnings.push(format!(
                "director {} lacks a storage key and cannot configure proxies: it requests the key from the other \
                 directors; if none has it, replace the certificates that it cannot decrypt",
                member.name
            ));
        }
    }
    if !cluster.proxies.is_empty() && cluster.certificates.proxy_secret.is_none() {
        warnings.push(
            "proxies receive no configuration until the leader has created their secret: see the leader's log"
                .to_owned(),
        );
    }
    warnings
}
