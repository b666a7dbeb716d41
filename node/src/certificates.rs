//! Certificate expiry. Directors renew their certificates automatically and well in advance, so a certificate
//! that is close to expiry indicates a fault.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_schema::admin::CertificateStatus;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::authority_ends_s;

use crate::clock::unix_ms;
use crate::node::Node;
use crate::peers::Summary;

const DAY_S: i64 = 86_400;

/// Remaining validity (s) below which a certificate causes a warning.
const ATTENTION_S: i64 = 30 * DAY_S;

fn left(ends_s: i64) -> i64 {
    ends_s - (unix_ms() / 1_000) as i64
}

/// Remaining validity (s) of this director's certificate and of the CA certificate.
pub fn own(node: &Node) -> Vec<(&'static str, i64)> {
    let authority = node.cluster().and_then(|cluster| authority_ends_s(&cluster));
    let known = [("director", node.store.certificate_ends_s()), ("authority", authority)];
    known.into_iter().filter_map(|(of, ends)| Some((of, left(ends?)))).collect()
}

/// The status of the CA certificate and of the certificates of all directors that report their expiry time.
pub fn status(
    cluster: &ClusterState,
    summaries: &BTreeMap<DirectorId, Arc<Summary>>,
) -> Vec<CertificateStatus> {
    let authority = authority_ends_s(cluster).map(|ends| (None, ends));
    let directors = cluster.members.values().filter_map(|member| {
        Some((Some(member.name.clone()), summaries.get(&member.id)?.certificate_ends_s?))
    });
    let all = authority.into_iter().chain(directors);
    all.map(|(director, ends)| CertificateStatus { director, ends_in_s: left(ends) }).collect()
}

/// Warnings for the certificates that have expired or will expire soon.
pub fn warnings(certificates: &[CertificateStatus]) -> Vec<String> {
    let short = certificates.iter().filter(|c| c.ends_in_s < ATTENTION_S);
    short.map(warning).collect()
}

fn warning(certificate: &CertificateStatus) -> String {
    let ends = match certificate.ends_in_s {
        left if left < 0 => format!("expired {} days ago", -left / DAY_S),
        left => format!("expires in {} days", left / DAY_S),
    };
    match &certificate.director {
        None => format!(
            "the certificate of the CA {ends}: `holdfast cluster rotate-ca` creates a new one"
        ),
        Some(name) => {
            format!(
                "the certificate of {name} {ends}, and {name} has not renewed it: see its log for the reason"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_warns_in_last_thirty_days() {
        let of = |director: Option<&str>, days: i64| CertificateStatus {
            director: director.map(str::to_owned),
            ends_in_s: days * DAY_S,
        };
        assert!(warnings(&[of(None, 31), of(Some("d1"), 60)]).is_empty());
        let said = warnings(&[of(None, 29), of(Some("d1"), 60), of(Some("d2"), -3)]);
        assert_eq!(said.len(), 2, "{said:?}");
        assert!(said[0].contains("CA expires in 29 days") && said[0].contains("rotate-ca"));
        assert!(said[1].contains("d2 expired 3 days ago"), "{said:?}");
    }
}
