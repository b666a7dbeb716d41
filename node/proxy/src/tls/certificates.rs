//! Parses certificates and CAs, and keeps the last usable version of each.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use holdfast_schema::proxy::ProxyCertificate;
use ring::digest;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureAlgorithm};
use x509_parser::extensions::GeneralName;

use super::PROVIDER;

/// A certificate that the proxy can present.
#[derive(Clone, Debug)]
pub(super) struct Certificate {
    pub key: Arc<CertifiedKey>,
    /// The DNS names and IP addresses among the subject alternative names, in lower case and sorted.
    pub names: Vec<String>,
    /// The validity period of the leaf certificate, in seconds since the Unix epoch.
    period: Range<i64>,
    /// The period in which every certificate of the chain is valid.
    chain_period: Range<i64>,
    /// The previous version of the certificate, if this version was not yet valid when it arrived. The proxy presents
    /// the previous version only until this version becomes valid.
    pub predecessor: Option<Arc<Certificate>>,
}

/// The result of a client's check of a certificate's dates. The variants are ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Validity {
    Valid,
    /// An issuer's certificate has expired or is not valid yet. A client may still find another chain to a root.
    IssuerInvalid,
    /// The certificate has expired or is not valid yet.
    Invalid,
}

impl Certificate {
    pub fn parse(source: &ProxyCertificate) -> Result<Certificate, String> {
        let chain = parse_pem(&source.chain)?;
        let facts = names(&chain[0]).zip(period(&chain[0]));
        let (names, own) = facts.ok_or("it is not a valid X.509 certificate")?;
        let chain_period = chain[1..]
            .iter()
            .filter_map(|issuer| period(issuer))
            .fold(own.clone(), |all, next| all.start.max(next.start)..all.end.min(next.end));
        // The parser's error can quote the key, so it is not passed on.
        let key = PrivateKeyDer::from_pem_slice(source.key.0.as_bytes())
            .map_err(|_| "its key is not an unencrypted private key in PEM form")?;
        let key = CertifiedKey::from_der(chain, key, &PROVIDER).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => "its key belongs to another certificate".into(),
            error => error.to_string(),
        })?;
        Ok(Certificate { key: Arc::new(key), names, period: own, chain_period, predecessor: None })
    }

    /// Keeps the previous version as a fallback if this certificate's chain is not valid yet.
    pub fn succeeding(mut self, previous: Option<Arc<Certificate>>) -> Certificate {
        let (now_s, start_s) = (UnixTime::now().as_secs() as i64, self.chain_period.start);
        let mut versions = previous.iter().flat_map(|p| std::iter::once(p).chain(&p.predecessor));
        if now_s < start_s
            && let Some(valid) = versions.find(|c| c.validity(now_s) == Validity::Valid)
        {
            let mut old = Certificate { predecessor: None, ..Certificate::clone(valid) };
            old.period.end = old.period.end.min(start_s);
            old.chain_period.end = old.chain_period.end.min(start_s);
            self.predecessor = Some(Arc::new(old));
        }
        self
    }

    pub fn is_rsa(&self) -> bool {
        self.key.key.algorithm() == SignatureAlgorithm::RSA
    }

    pub fn validity(&self, now_s: i64) -> Validity {
        match (self.period.contains(&now_s), self.chain_period.contains(&now_s)) {
            (true, true) => Validity::Valid,
            (true, false) => Validity::IssuerInvalid,
            (false, _) => Validity::Invalid,
        }
    }

    /// Whether the certificate lists `name`, or a wildcard that matches it.
    pub fn covers(&self, name: &str) -> bool {
        let lists = |name: &str| self.names.binary_search_by(|own| own.as_str().cmp(name)).is_ok();
        lists(name) || name.split_once('.').is_some_and(|(_, parent)| lists(&format!("*.{parent}")))
    }
}

fn period(der: &[u8]) -> Option<Range<i64>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let validity = certificate.validity();
    Some(validity.not_before.timestamp()..validity.not_after.timestamp())
}

fn names(der: &[u8]) -> Option<Vec<String>> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let extension = certificate.subject_alternative_name().ok()?;
    let mut names = Vec::new();
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::DNSName(name) => names.push(name.to_ascii_lowercase()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                names.extend(address.ok().map(|address| address.to_string()));
            }
            _ => {}
        }
    }
    names.sort();
    names.dedup();
    Some(names)
}

/// The CA certificates that are stored under one name.
pub(super) struct Authority {
    pub roots: Arc<RootCertStore>,
    pub revocation_lists: Vec<CertificateRevocationListDer<'static>>,
    /// The SHA-256 hash of the certificates and the revocation lists.
    pub fingerprint: [u8; 32],
}

impl Authority {
    pub fn parse(pem: &str) -> Result<Authority, String> {
        let (mut roots, mut hash) = (RootCertStore::empty(), digest::Context::new(&digest::SHA256));
        for certificate in parse_pem(pem)? {
            hash.update(&certificate);
            roots.add(certificate).map_err(|_| "it is not a valid X.509 certificate")?;
        }
        let lists = CertificateRevocationListDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<Vec<_>, _>>();
        let revocation_lists = lists.map_err(|_| "a revocation list is damaged")?;
        for list in revocation_lists.iter() {
            hash.update(list);
        }
        let mut fingerprint = [0; 32];
        fingerprint.copy_from_slice(hash.finish().as_ref());
        Ok(Authority { roots: Arc::new(roots), revocation_lists, fingerprint })
    }
}

/// Returns at least one certificate.
fn parse_pem(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err("it is not a certificate in PEM form".into()),
    }
}

/// Caches parsed values by name. Each value (`T`) is stored with its unparsed input (`S`).
pub(super) struct Cache<S, T>(BTreeMap<String, Parsed<S, T>>);

struct Parsed<S, T> {
    source: S,
    /// The value of the last source that could be parsed.
    value: Option<Arc<T>>,
    error: Option<String>,
}

impl<S, T> Default for Cache<S, T> {
    fn default() -> Self {
        Cache(BTreeMap::new())
    }
}

impl<S: Clone + PartialEq, T> Cache<S, T> {
    /// Parses the entries of `sources` that are new or changed, and drops cached values whose names are not in
    /// `sources`. The second argument of `parse` is the previously cached value.
    pub fn update(
        &mut self,
        sources: &BTreeMap<String, S>,
        parse: impl Fn(&S, Option<Arc<T>>) -> Result<T, String>,
    ) {
        self.0.retain(|name, _| sources.contains_key(name));
        for (name, source) in sources {
            if self.0.get(name).is_some_and(|parsed| parsed.source == *source) {
                continue;
            }
            let (value, error) = match parse(source, self.get(name)) {
                Ok(value) => (Some(Arc::new(value)), None),
                Err(error) => (self.get(name), Some(error)),
            };
            self.0.insert(name.clone(), Parsed { source: source.clone(), value, error });
        }
    }

    pub fn get(&self, name: &str) -> Option<Arc<T>> {
        self.0.get(name)?.value.clone()
    }

    pub fn problems(&self, kind: &str) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(move |(name, parsed)| {
            let error = parsed.error.as_ref()?;
            let effect =
                if parsed.value.is_some() { "; the previous version stays in force" } else { "" };
            Some(format!(
                "{kind} {name} is unusable: {error}{effect}; run `holdfast certificate replace {name}`"
            ))
        })
    }
}
