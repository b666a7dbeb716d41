//! Validates the files that an operator uploads, and extracts the facts that are stored with a certificate. Only the
//! re-encoded certificates and key are stored, never the text around them.
//!
//! A chain has up to 10 certificates, and may omit the root. A key is in PKCS#8, PKCS#1 or SEC1 form. From a CA file,
//! only the currently valid certificates are stored.
//!
//! The files are plain PEM. The command and the console convert other forms first, so the API never receives a
//! passphrase.

pub mod issuers;
mod key;
pub mod revocation;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use holdfast_admin::MAX_CERTIFICATE_FILE_BYTES;
use holdfast_common::pem::{self, Damage, Pem};
use holdfast_common::text::abridged;
use holdfast_config::decode;
use holdfast_schema::cluster::Chain;
use holdfast_schema::proxy::Secret;
use holdfast_state_store::pki::{hex, sha256};
use x509_parser::error::X509Error;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate, X509Name};

use self::key::PrivateKey;
use super::report::timestamp;

/// The maximum number of certificates in a server's chain.
const MAX_CHAIN_LEN: usize = 10;

/// A certificate is accepted this many seconds before it becomes valid, because the issuer's clock may be ahead.
const CLOCK_TOLERANCE_S: i64 = 300;

/// The maximum length of a name that is stored for display, in characters.
const MAX_NAME_CHARS: usize = 253;

/// The maximum length of a PEM label in a message, in characters.
const MAX_LABEL_CHARS: usize = 32;

const REISSUE: &str = "obtain a new certificate";

/// The reason why an upload is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// The fault.
    pub message: String,
    /// The remedy.
    pub hint: String,
}

impl Problem {
    /// Creates a problem from the fault and the remedy.
    pub fn new(message: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem { message: message.into(), hint: hint.into() }
    }
}

/// Validates a server's chain and key at the time `now_s`. Without `key`, the key must be in the chain's file. Returns
/// the chain, and the key in PEM form.
pub fn server(chain: &[u8], key: Option<&[u8]>, now_s: i64) -> Result<(Chain, Secret), Problem> {
    keyed(chain, key, now_s, |leaf| {
        let names = alternative_names(leaf);
        let usage = leaf.extended_key_usage().ok().flatten();
        if usage.is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
            let message =
                "the certificate is not for servers: its extended key usage lacks serverAuth";
            return Err(Problem::new(
                message,
                format!("{REISSUE}, or pass --client if it is meant for backends"),
            ));
        }
        if names.is_empty() {
            let message =
                format!("the certificate of {} has no subject alternative names", subject(leaf));
            let hint = "clients ignore the common name; obtain a certificate that lists the host names in subjectAltName";
            return Err(Problem::new(message, hint));
        }
        Ok(names)
    })
}

/// Like [`server`], but for a certificate that is presented to backends. Its chain has no names.
pub fn client(chain: &[u8], key: Option<&[u8]>, now_s: i64) -> Result<(Chain, Secret), Problem> {
    keyed(chain, key, now_s, |leaf| match leaf.extended_key_usage().ok().flatten() {
        Some(usage) if !usage.value.client_auth && !usage.value.any => Err(Problem::new(
            "the certificate is not for clients: its extended key usage lacks clientAuth",
            REISSUE,
        )),
        _ => Ok(Vec::new()),
    })
}

fn keyed(
    chain: &[u8],
    key: Option<&[u8]>,
    now_s: i64,
    names_of: impl Fn(&X509Certificate<'_>) -> Result<Vec<String>, Problem>,
) -> Result<(Chain, Secret), Problem> {
    let (chain_file, key_file) = ("the chain file", "the key file");
    let blocks = pem_blocks(chain, chain_file)?;
    let ders = certificate_blocks(&blocks, chain_file)?;
    if ders.len() > MAX_CHAIN_LEN {
        let message =
            format!("the chain has {} certificates; the limit is {MAX_CHAIN_LEN}", ders.len());
        return Err(Problem::new(message, "include only the certificate and its intermediates"));
    }
    let certificates = parse(&ders, chain_file)?;
    let key = match key {
        Some(bytes) => pem_blocks(bytes, key_file).and_then(|b| PrivateKey::read(&b, key_file)),
        None => PrivateKey::read(&blocks, chain_file),
    };
    let leaf =
        certificates.iter().find(|certificate| !certificate.is_ca()).unwrap_or(&certificates[0]);
    // The certificate names the algorithm of an unsupported key, so its error is the more precise one.
    let key = key.or_else(|problem| key::check_supported(leaf).and(Err(problem)))?;
    let first =
        certificates.iter().position(|certificate| key.matches(certificate)).ok_or_else(|| {
            let message = format!("the key does not match the certificate of {}", subject(leaf));
            Problem::new(message, "use the key with which the certificate was requested")
        })?;
    let order = chain_order(&certificates, first)?;
    for index in 0..certificates.len() {
        check_validity(&certificates, index, now_s)?;
    }
    let ders: Vec<Vec<u8>> = order.into_iter().map(|index| ders[index].clone()).collect();
    let certificates = parse(&ders, chain_file)?;
    let names = names_of(&certificates[0])?;
    key::check_usable(&ders[0])?;
    Ok((facts(&ders, &certificates, names), Secret(key.pem)))
}

/// Validates a file of CA certificates at the time `now_s`. Returns the certificates that are valid, and the number of
/// those that were left out because they are not. `file` describes the file in an error.
pub fn authority(bytes: &[u8], file: &str, now_s: i64) -> Result<(Chain, usize), Problem> {
    let ders = certificate_blocks(&pem_blocks(bytes, file)?, file)?;
    let all = parse(&ders, file)?;
    // A self-signed server certificate is its own CA, whatever its basic constraints are.
    if let Some(index) = all.iter().position(|c| !c.is_ca() && !names_issuer(c, c)) {
        let message = format!("{} in {file} is not a CA's certificate", describe(&all, index));
        let hint = format!("use the certificate of its issuer, {}", name(all[index].issuer()));
        return Err(Problem::new(message, hint));
    }
    let valid: Vec<usize> =
        (0..all.len()).filter(|index| check_validity(&all, *index, now_s).is_ok()).collect();
    if valid.is_empty() {
        check_validity(&all, 0, now_s)?;
    }
    let kept: Vec<X509Certificate<'_>> = valid.iter().map(|index| all[*index].clone()).collect();
    let kept_ders: Vec<Vec<u8>> = valid.iter().map(|index| ders[*index].clone()).collect();
    let names = kept.iter().map(subject).collect();
    Ok((facts(&kept_ders, &kept, names), all.len() - kept.len()))
}

/// Returns the blocks of a file. There is at least one. `file` describes the file in an error.
fn pem_blocks(bytes: &[u8], file: &str) -> Result<Vec<Pem>, Problem> {
    let wrong_file = "check that it is the right file";
    let problem = |fault: &str, hint: &str| Err(Problem::new(format!("{file} {fault}"), hint));
    if bytes.len() > MAX_CERTIFICATE_FILE_BYTES {
        let fault = format!("is larger than {} KiB", MAX_CERTIFICATE_FILE_BYTES >> 10);
        return problem(&fault, wrong_file);
    }
    match pem::parse(bytes) {
        Ok(blocks) if !blocks.is_empty() => Ok(blocks),
        Ok(_) if bytes.trim_ascii().is_empty() => problem("is empty", wrong_file),
        Ok(_) if decode(bytes.into()).is_err() => problem(
            "is not PEM, because it is not UTF-8 text",
            "save a text file as UTF-8, and convert a binary one with `openssl`",
        ),
        Ok(_) => problem("is not PEM", "a PEM file has a line that begins with `-----BEGIN`"),
        Err(Damage::Truncated) => {
            problem("has a block without its END line", "the file is truncated; copy it again")
        }
        Err(Damage::Garbled) => problem(
            "has a block with a blank line or invalid base64",
            "the file was damaged when it was copied; copy it again",
        ),
    }
}

/// The contents of the blocks that have this label.
fn contents(blocks: &[Pem], label: &str) -> Vec<Vec<u8>> {
    let labelled = blocks.iter().filter(|block| block.tag() == label);
    labelled.map(|block| block.contents().to_vec()).collect()
}

/// The certificates among the blocks. There is at least one.
fn certificate_blocks(blocks: &[Pem], file: &str) -> Result<Vec<Vec<u8>>, Problem> {
    let ders = contents(blocks, "CERTIFICATE");
    if !ders.is_empty() {
        return Ok(ders);
    }
    let hint = match blocks[0].tag() {
        "PKCS7" => "convert it with `openssl pkcs7 -print_certs -in FILE -out NEW.pem`",
        label if label.ends_with("PRIVATE KEY") => "a private key belongs after --key",
        "TRUSTED CERTIFICATE" => "convert it with `openssl x509 -in FILE -out NEW.pem`",
        label if label.ends_with("REQUEST") => {
            "use the certificate that the CA issued for this request"
        }
        _ => "check that it is the right file",
    };
    Err(Problem::new(format!("{file} has no certificate, only {}", labels(blocks)), hint))
}

/// Lists the labels of the first blocks.
fn labels(blocks: &[Pem]) -> String {
    let mut labels: Vec<String> =
        blocks.iter().take(4).map(|block| abridged(block.tag(), MAX_LABEL_CHARS)).collect();
    labels.dedup();
    labels.join(", ")
}

fn parse<'d>(ders: &'d [Vec<u8>], file: &str) -> Result<Vec<X509Certificate<'d>>, Problem> {
    let parsed = ders.iter().enumerate().map(|(index, der)| match X509Certificate::from_der(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(Problem::new(
            format!("certificate {} in {file} is damaged", index + 1),
            "copy the file again",
        )),
    });
    parsed.collect()
}

fn names_issuer(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    // The text is compared, because the same name can be encoded with different string types.
    certificate.issuer().to_string() == issuer.subject().to_string()
}

fn is_issued_by(certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
    // Clients may support a signature algorithm that cannot be verified here.
    names_issuer(certificate, issuer)
        && certificate.verify_signature(Some(issuer.public_key()))
            != Err(X509Error::SignatureVerificationError)
}

/// Returns the indexes of the distinct certificates in chain order: it starts with `first`, and each certificate is
/// followed by its issuer.
fn chain_order(all: &[X509Certificate<'_>], first: usize) -> Result<Vec<usize>, Problem> {
    let (mut order, mut rest, mut last) = (Vec::new(), Vec::from_iter(0..all.len()), first);
    loop {
        order.push(last);
        rest.retain(|other| all[*other] != all[last]);
        let Some(next) = rest.first() else { return Ok(order) };
        last = *rest.iter().find(|other| is_issued_by(&all[last], &all[**other])).ok_or_else(
            || {
                Problem::new(
                    format!(
                        "the chain is broken: {} was not issued by {}",
                        describe(all, last),
                        describe(all, *next)
                    ),
                    format!(
                        "remove the latter, or add the certificate of {}",
                        name(all[last].issuer())
                    ),
                )
            },
        )?;
    }
}

fn check_validity(all: &[X509Certificate<'_>], index: usize, now_s: i64) -> Result<(), Problem> {
    let validity = all[index].validity();
    let (from_s, until_s) = (validity.not_before.timestamp(), validity.not_after.timestamp());
    let this = describe(all, index);
    if until_s <= now_s {
        let hint = if index == 0 { REISSUE } else { "obtain the current chain from the CA" };
        return Err(Problem::new(format!("{this} expired at {}", timestamp(until_s)), hint));
    }
    if from_s > now_s + CLOCK_TOLERANCE_S {
        let message = format!("{this} is not valid until {}", timestamp(from_s));
        let hint =
            format!("wait, or correct the director's clock, which shows {}", timestamp(now_s));
        return Err(Problem::new(message, hint));
    }
    Ok(())
}

fn alternative_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = extension.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(host) => Some(abridged(host, MAX_NAME_CHARS)),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    });
    names.collect()
}

/// The common name, or else the whole distinguished name.
fn name(name: &X509Name<'_>) -> String {
    let common = name.iter_common_name().find_map(|part| part.as_str().ok());
    abridged(&common.map_or_else(|| name.to_string(), str::to_owned), MAX_NAME_CHARS)
}

/// The subject's name. A server's certificate may have only alternative names.
fn subject(certificate: &X509Certificate<'_>) -> String {
    let named = Some(name(certificate.subject())).filter(|name| !name.is_empty());
    named.or_else(|| alternative_names(certificate).into_iter().next()).unwrap_or_default()
}

fn describe(all: &[X509Certificate<'_>], index: usize) -> String {
    format!("certificate {} ({})", index + 1, subject(&all[index]))
}

fn facts(ders: &[Vec<u8>], certificates: &[X509Certificate<'_>], names: Vec<String>) -> Chain {
    let periods = certificates.iter().map(|certificate| {
        let validity = certificate.validity();
        (validity.not_after.timestamp(), validity.not_before.timestamp())
    });
    let (expires_s, starts_s) = periods.min().unwrap_or_default();
    Chain {
        pem: ders.iter().map(|der| pem::encode("CERTIFICATE", der)).collect(),
        names,
        issuer: name(certificates[0].issuer()),
        key_type: key::key_type(&certificates[0]).0,
        fingerprint: hex(&sha256(&ders[0])),
        expires_s,
        lifetime_s: expires_s - starts_s,
    }
}
