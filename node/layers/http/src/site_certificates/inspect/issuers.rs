//! Completes a server's chain with the intermediate certificates that the cluster already stores.
//!
//! These include the intermediates of the chain that is being replaced. A certificate that remains without its issuer
//! causes a warning, unless that issuer is a root that was stored with `--ca`.

use holdfast_admin::{Finding, FindingKind};
use holdfast_schema::cluster::{Certificates, Chain};
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::OID_PKIX_ACCESS_DESCRIPTOR_CA_ISSUERS;
use x509_parser::prelude::X509Certificate;

use super::{
    MAX_CHAIN_LEN, certificate_blocks, check_validity, facts, is_issued_by, name, names_issuer,
    parse, pem_blocks,
};

fn ders(chain: &Chain) -> Vec<Vec<u8>> {
    pem_blocks(chain.pem.as_bytes(), "")
        .and_then(|blocks| certificate_blocks(&blocks, ""))
        .unwrap_or_default()
}

/// Appends the valid intermediates that `chain` lacks and that a stored chain has. Returns their names.
pub fn complete(chain: &mut Chain, stored: &Certificates, now_s: i64) -> Vec<String> {
    let chains = stored.items.values().filter_map(|item| item.content.keyed_chain());
    let known: Vec<Vec<u8>> =
        chains.flat_map(|keyed| ders(&keyed.chain).into_iter().skip(1)).collect();
    let own = ders(chain);
    let (Ok(mut all), Ok(known)) = (parse(&own, ""), parse(&known, "")) else { return Vec::new() };
    let mut added = Vec::new();
    while let Some(last) =
        all.last().filter(|last| all.len() < MAX_CHAIN_LEN && !names_issuer(last, last))
    {
        let fits = |index: &usize| {
            let issuer = &known[*index];
            !names_issuer(issuer, issuer)
                && !all.contains(issuer)
                && is_issued_by(last, issuer)
                && check_validity(&known, *index, now_s).is_ok()
        };
        let Some(index) = (0..known.len()).find(fits) else { break };
        added.push(name(known[index].subject()));
        all.push(known[index].clone());
    }
    if !added.is_empty() {
        let ders: Vec<Vec<u8>> =
            all.iter().map(|certificate| certificate.as_raw().to_vec()).collect();
        *chain = facts(&ders, &all, std::mem::take(&mut chain.names));
    }
    added
}

/// How likely it is that clients cannot verify a chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gap {
    /// The chain has no issuer, which is correct only if a root has signed the certificate.
    Possible,
    /// The certificate also names a URL for its issuer, as the certificates from intermediates of public CAs do.
    Probable,
}

/// Reports a chain that lacks its issuer, unless that issuer is a stored root.
pub fn gap(chain: &Chain, stored: &Certificates) -> Option<Gap> {
    let own = ders(chain);
    let [leaf] = &parse(&own, "").ok()?[..] else { return None };
    let authorities =
        stored.items.values().map(|item| &item.content).filter(|content| content.is_authority());
    let roots: Vec<Vec<u8>> = authorities
        .filter_map(|content| content.chain())
        .filter(|ca| ca.names.contains(&chain.issuer))
        .flat_map(ders)
        .collect();
    let is_root_of_leaf =
        |root: &X509Certificate<'_>| names_issuer(root, root) && is_issued_by(leaf, root);
    if names_issuer(leaf, leaf) || parse(&roots, "").ok()?.iter().any(is_root_of_leaf) {
        return None;
    }
    let names_url = leaf.extensions().iter().any(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityInfoAccess(access) => {
            access.iter().any(|item| item.access_method == OID_PKIX_ACCESS_DESCRIPTOR_CA_ISSUERS)
        }
        _ => false,
    });
    Some(if names_url { Gap::Probable } else { Gap::Possible })
}

/// The warning about a [`Gap`].
pub fn warning(certificate: &str, chain: &Chain) -> Finding {
    FindingKind::Certificate.warning(
        format!("certificate {certificate}"),
        format!(
            "certificate {certificate} has no intermediate certificate, so clients that do not trust {} itself reject it",
            chain.issuer
        ),
        "replace it with the full chain, or store that root with `holdfast certificate add NAME --ca FILE`",
    )
}
