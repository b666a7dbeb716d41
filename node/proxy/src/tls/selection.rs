//! Selects one of a listener's certificates, based on the requested server name, the client's algorithms and the
//! certificates' validity periods.
//!
//! A chain outside its validity period is used only if no other chain matches. Among equal matches, ECDSA is preferred
//! to RSA, and then the certificate that is listed first.
//!
//! If a new certificate is not yet valid by a proxy's clock, that proxy keeps presenting the replaced certificate. A
//! restart or an upgrade of the proxy discards the replaced certificate.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::{NamedGroup, SignatureScheme, SupportedCipherSuite};

use super::PROVIDER;
use super::certificates::{Certificate, Validity};

/// The candidate certificates for a name: the closer matches, then the other matches.
type Candidates<'s> = [&'s [Arc<Certificate>]; 2];

/// A listener's certificates by name. If several certificates match equally well, RSA certificates come last, because
/// RSA signing is the slowest.
#[derive(Debug)]
pub(super) struct Selection {
    exact: HashMap<String, Vec<Arc<Certificate>>>,
    /// The wildcard certificates, by the name that follows `*.`.
    wildcard: HashMap<String, Vec<Arc<Certificate>>>,
    /// The first certificate, and the others that have the same names.
    default: Vec<Arc<Certificate>>,
    /// The certificates that share names with the listener's first certificate. They are sorted by the number of shared
    /// names, highest first.
    substitutes: Vec<Arc<Certificate>>,
    clock: Arc<dyn TimeProvider>,
}

impl Selection {
    pub fn new(certificates: &[Arc<Certificate>], clock: Arc<dyn TimeProvider>) -> Selection {
        let mut ordered = certificates.to_vec();
        ordered.extend(certificates.iter().filter_map(|c| c.predecessor.clone()));
        ordered.sort_by_key(|certificate| certificate.is_rsa());
        let (mut exact, mut wildcard) = (HashMap::<_, Vec<_>>::new(), HashMap::new());
        let (mut default, mut substitutes) = (Vec::new(), Vec::new());
        for certificate in ordered {
            // Skip IP addresses, because a client's server name (SNI) is never an address.
            for name in certificate.names.iter().filter(|name| name.parse::<IpAddr>().is_err()) {
                let list = match name.strip_prefix("*.") {
                    Some(parent) => wildcard.entry(parent.to_owned()),
                    None => exact.entry(name.clone()),
                };
                list.or_default().push(certificate.clone());
            }
            let first = &certificates[0];
            let shared = first.names.iter().filter(|name| certificate.covers(name)).count();
            if Arc::ptr_eq(first, &certificate) || (shared > 0 && first.names == certificate.names)
            {
                default.push(certificate);
            } else if shared > 0 {
                substitutes.push((shared, certificate));
            }
        }
        substitutes.sort_by_key(|(shared, _)| Reverse(*shared));
        let substitutes = substitutes.into_iter().map(|(_, certificate)| certificate).collect();
        Selection { exact, wildcard, default, substitutes, clock }
    }

    fn now_s(&self) -> i64 {
        self.clock.current_time().map_or(0, |time| time.as_secs() as i64)
    }

    /// Returns the certificates that name a host exactly, and those that cover it with a wildcard. A wildcard matches
    /// one label (RFC 9525 section 6.3). The host must be in lower case.
    fn covering(&self, host: &str) -> Candidates<'_> {
        let host = host.strip_suffix('.').unwrap_or(host);
        let wildcard = host.split_once('.').and_then(|(_, parent)| self.wildcard.get(parent));
        [self.exact.get(host), wildcard].map(|list| list.map_or(&[][..], Vec::as_slice))
    }

    /// Returns the certificates to use if the client sends no server name or an unknown one.
    fn defaults(&self) -> Candidates<'_> {
        [&self.default, &self.substitutes]
    }

    /// Whether the listener has a certificate for `host`, but presents another one for `server_name`.
    pub fn needs_other_certificate(&self, server_name: &str, host: &str) -> bool {
        let now_s = self.now_s();
        let mut lists = self.covering(server_name);
        if lists.iter().all(|list| list.is_empty()) {
            lists = self.defaults();
        }
        let best = lists.into_iter().flatten().map(|c| c.validity(now_s)).min();
        let is_best = |certificate: &&Arc<Certificate>| Some(certificate.validity(now_s)) == best;
        let presented = lists.into_iter().find(|list| list.iter().any(|c| is_best(&c)));
        let presented = || presented.into_iter().flatten().filter(is_best);
        let mut matching = self.covering(host).into_iter().flatten().peekable();
        matching.peek().is_some() && !matching.any(|m| presented().any(|p| Arc::ptr_eq(p, m)))
    }
}

/// Rates a certificate for a client; the lowest rating is best. Returns `None` if the client cannot use the key.
fn rate(
    certificate: &Certificate,
    hello: &ClientHello<'_>,
    now_s: i64,
) -> Option<(Validity, bool)> {
    let scheme = certificate.key.key.choose_scheme(hello.signature_schemes())?.scheme();
    Some((certificate.validity(now_s), fails_in_tls12(certificate, scheme, hello)))
}

/// Whether the client offers TLS 1.2, but lacks a cipher suite or curve for using this certificate with TLS 1.2. The
/// proxy cannot determine whether TLS 1.3 will be used instead: rustls does not expose the negotiated version, and some
/// clients without TLS 1.3 still list TLS 1.3 suites.
fn fails_in_tls12(
    certificate: &Certificate,
    scheme: SignatureScheme,
    hello: &ClientHello<'_>,
) -> bool {
    let is_offered = |suite: &&SupportedCipherSuite| {
        suite.tls13().is_none() && hello.cipher_suites().contains(&suite.suite())
    };
    let mut suites = PROVIDER.cipher_suites.iter().filter(is_offered).peekable();
    let curve = match scheme {
        SignatureScheme::ECDSA_NISTP256_SHA256 => Some(NamedGroup::secp256r1),
        SignatureScheme::ECDSA_NISTP384_SHA384 => Some(NamedGroup::secp384r1),
        _ => None,
    };
    let lacks_curve = curve.zip(hello.named_groups()).is_some_and(|(c, all)| !all.contains(&c));
    let algorithm = certificate.key.key.algorithm();
    suites.peek().is_some()
        && (lacks_curve || !suites.any(|suite| suite.usable_for_signature_algorithm(algorithm)))
}

impl ResolvesServerCert for Selection {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let now_s = self.now_s();
        let best = |candidates: Candidates<'_>| {
            let rated = candidates.into_iter().flatten();
            let rated = rated.filter_map(|c| Some((rate(c, &hello, now_s)?, c)));
            rated.min_by_key(|(rating, _)| *rating).map(|(_, certificate)| certificate.key.clone())
        };
        // `covering` needs a lower-case name. rustls has already converted the server name to lower case.
        best(self.covering(hello.server_name().unwrap_or_default()))
            .or_else(|| best(self.defaults()))
            // Fall back to a certificate that the client cannot use, so that rustls sends an alert with the cause.
            .or_else(|| Some(self.default.first()?.key.clone()))
    }
}
