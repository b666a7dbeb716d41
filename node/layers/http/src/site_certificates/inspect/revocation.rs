//! Validates revocation lists, and adds them to their CA's certificates.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_common::pem;
use holdfast_schema::cluster::Chain;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::{Problem, certificate_blocks, contents, name, parse, pem_blocks, subject, timestamp};

const LABEL: &str = "X509 CRL";
const FILE: &str = "the revocation list";

/// Whether a CA is stored with revocation lists.
pub fn has_lists(authority: &Chain) -> bool {
    authority.pem.contains(LABEL)
}

/// The issuer of each of a CA's lists, with the list's number and time.
fn versions(authority: &Chain) -> BTreeMap<String, impl Ord + use<>> {
    let blocks = pem_blocks(authority.pem.as_bytes(), "").unwrap_or_default();
    let version = |der: Vec<u8>| {
        let (_, list) = CertificateRevocationList::from_der(&der).ok()?;
        Some((name(list.issuer()), (list.crl_number().cloned(), list.last_update().timestamp())))
    };
    contents(&blocks, LABEL).into_iter().filter_map(version).collect()
}

/// Describes the harm if the lists of `new` replaced those of `old`.
pub fn losses(old: &Chain, new: &Chain) -> Option<String> {
    let new = versions(new);
    versions(old).into_iter().find_map(|(issuer, old)| match new.get(&issuer) {
        None if new.is_empty() => {
            Some("the replacement has no revocation list, so revoked certificates would be accepted".to_owned())
        }
        None => Some(format!("the replacement has no revocation list of {issuer}, so all its certificates would be refused")),
        Some(new) => (*new < old).then(|| {
            format!("{FILE} of {issuer} is older than the stored one, so revoked certificates would be accepted")
        }),
    })
}

/// Adds the lists in `bytes`. Returns the number of revoked certificates, and the CAs that have no list.
pub fn add(
    authority: &mut Chain,
    bytes: &[u8],
    now_s: i64,
) -> Result<(usize, Vec<String>), Problem> {
    let blocks = pem_blocks(bytes, FILE)?;
    let lists = contents(&blocks, LABEL);
    if lists.is_empty() {
        return Err(Problem::new(
            format!("{FILE} has only {}", super::labels(&blocks)),
            "check that it is the right file",
        ));
    }
    let ders = certificate_blocks(&pem_blocks(authority.pem.as_bytes(), "")?, "")?;
    let all = parse(&ders, "the CA file")?;
    let (mut revoked, mut unlisted) = (0, all.clone());
    for der in &lists {
        let (_, list) = CertificateRevocationList::from_der(der)
            .map_err(|_| Problem::new(format!("{FILE} is damaged"), "copy the file again"))?;
        let this = format!("{FILE} of {}", name(list.issuer()));
        let has_signed = |ca: &X509Certificate<'_>| {
            ca.subject().as_raw() == list.issuer().as_raw()
                && list.verify_signature(ca.public_key()).is_ok()
        };
        if !all.iter().any(has_signed) {
            return Err(Problem::new(
                format!("no CA in the CA file has signed {this}"),
                "add that CA's certificate to the CA file",
            ));
        }
        if !unlisted.iter().any(has_signed) {
            return Err(Problem::new(
                format!("{this} is given twice"),
                "keep only the newest list of each CA",
            ));
        }
        unlisted.retain(|ca| !has_signed(ca));
        let until_s = list.next_update().map_or(i64::MAX, |time| time.timestamp());
        if until_s <= now_s {
            return Err(Problem::new(
                format!("{this} expired at {}", timestamp(until_s)),
                "issue a new list",
            ));
        }
        if until_s < authority.expires_s {
            (authority.expires_s, authority.lifetime_s) =
                (until_s, until_s - list.last_update().timestamp());
        }
        // A stored certificate is trusted even if its issuer's list revokes it.
        let is_revoked = |ca: &&X509Certificate<'_>| {
            ca.issuer().as_raw() == list.issuer().as_raw()
                && list
                    .iter_revoked_certificates()
                    .any(|entry| entry.raw_serial() == ca.raw_serial())
        };
        if let Some(ca) = all.iter().find(is_revoked) {
            return Err(Problem::new(
                format!("{this} revokes the CA {}", subject(ca)),
                "remove that CA from the CA file",
            ));
        }
        revoked += list.iter_revoked_certificates().count();
    }
    check_usable(&ders, &lists)?;
    authority.pem.extend(lists.iter().map(|der| pem::encode(LABEL, der)));
    Ok((revoked, unlisted.iter().map(subject).collect()))
}

/// Checks that the TLS library of the proxies can read the lists. It is stricter than the parser used here.
fn check_usable(authorities: &[Vec<u8>], lists: &[Vec<u8>]) -> Result<(), Problem> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().map(|der| der.as_slice().into()));
    let builder = WebPkiClientVerifier::builder_with_provider(
        Arc::new(roots),
        Arc::new(holdfast_common::tls::provider()),
    );
    builder.with_crls(lists.iter().map(|der| der.clone().into())).build().map(drop).map_err(|error| {
        let hint = "issue a complete list of version 2; with `openssl ca`, set `crlnumber` in its configuration";
        Problem::new(format!("{FILE} cannot be used for TLS: {error}"), hint)
    })
}
