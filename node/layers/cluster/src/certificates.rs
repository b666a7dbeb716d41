//! Reports when certificates expire. Directors renew their certificates automatically and well in advance, so a
//! certificate that is close to expiry indicates a fault.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_admin::{CertificateStatus, Finding, FindingKind};
use holdfast_node_os::clock::unix_ms;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::authority_expiry_s;

use crate::Node;
use crate::summary::Summary;

const DAY_S: i64 = 86_400;

/// A certificate causes a warning if it expires in less than this many seconds.
const WARNING_THRESHOLD_S: i64 = 30 * DAY_S;

fn remaining_s(expires_s: i64) -> i64 {
    expires_s - (unix_ms() / 1_000) as i64
}

/// Returns the number of seconds until this director's certificate expires, and the same for the CA certificate.
pub fn own_remaining_validity(node: &Node) -> Vec<(&'static str, i64)> {
    let authority = node.cluster().and_then(|cluster| authority_expiry_s(&cluster));
    let known = [("director", node.store.certificate_expiry_s()), ("authority", authority)];
    known
        .into_iter()
        .filter_map(|(subject, expiry)| Some((subject, remaining_s(expiry?))))
        .collect()
}

/// The status of the CA certificate and of the certificates of all directors that report their expiry time.
pub fn status(
    cluster: &ClusterState,
    summaries: &BTreeMap<DirectorId, Arc<Summary>>,
) -> Vec<CertificateStatus> {
    let authority = authority_expiry_s(cluster).map(|expiry| (None, expiry));
    let directors = cluster.members.values().filter_map(|member| {
        Some((Some(member.name.clone()), summaries.get(&member.id)?.certificate_ends_s?))
    });
    let all = authority.into_iter().chain(directors);
    all.map(|(director, expiry)| CertificateStatus { director, ends_in_s: remaining_s(expiry) })
        .collect()
}

/// Warnings for the certificates that have expired or will expire soon.
pub fn warnings(certificates: &[CertificateStatus]) -> Vec<Finding> {
    let expiring = certificates.iter().filter(|c| c.ends_in_s < WARNING_THRESHOLD_S);
    expiring.map(warning).collect()
}

fn warning(certificate: &CertificateStatus) -> Finding {
    let expiry = match certificate.ends_in_s {
        remaining if remaining < 0 => format!("expired {} days ago", -remaining / DAY_S),
        remaining => format!("expires in {} days", remaining / DAY_S),
    };
    match &certificate.director {
        None => FindingKind::Certificate.warning(
            "",
            format!("the certificate of the CA {expiry}"),
            "create a new one with `holdfast cluster rotate-ca`",
        ),
        Some(name) => FindingKind::Certificate.warning(
            name,
            format!("the certificate of {name} {expiry}, and {name} has not renewed it"),
            "see its log for the reason",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_expiring_within_thirty_days_causes_warning() {
        let certificate = |director: Option<&str>, days: i64| CertificateStatus {
            director: director.map(str::to_owned),
            ends_in_s: days * DAY_S,
        };
        assert!(warnings(&[certificate(None, 31), certificate(Some("d1"), 60)]).is_empty());
        let messages = warnings(&[
            certificate(None, 29),
            certificate(Some("d1"), 60),
            certificate(Some("d2"), -3),
        ]);
        let messages = Vec::from_iter(messages.iter().map(Finding::to_string));
        assert_eq!(messages.len(), 2, "{messages:?}");
        assert!(messages[0].contains("CA expires in 29 days") && messages[0].contains("rotate-ca"));
        assert!(messages[1].contains("d2 expired 3 days ago"), "{messages:?}");
    }
}
