//! Selects one of a listener's certificates by the client's server name.

use std::collections::HashMap;
use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::certificates::Certificate;

/// A listener's certificates by name. Each list has the RSA certificates last, because their signatures cost most.
#[derive(Debug, Default)]
pub(super) struct Selection {
    exact: HashMap<String, Vec<Arc<Certificate>>>,
    /// The wildcard certificates, by the name that follows `*.`.
    wildcard: HashMap<String, Vec<Arc<Certificate>>>,
    /// The first certificate, and the others that have the same names.
    default: Vec<Arc<Certificate>>,
}

impl Selection {
    pub fn new(certificates: &[Arc<Certificate>]) -> Selection {
        let mut selection = Selection::default();
        let mut ordered = certificates.to_vec();
        ordered.sort_by_key(|certificate| certificate.is_rsa());
        for certificate in ordered {
            for name in &certificate.names {
                let list = match name.strip_prefix("*.") {
                    Some(parent) => selection.wildcard.entry(parent.to_owned()),
                    None => selection.exact.entry(name.clone()),
                };
                list.or_default().push(certificate.clone());
            }
            let first = &certificates[0];
            let same_names = !first.names.is_empty() && first.names == certificate.names;
            if same_names || Arc::ptr_eq(first, &certificate) {
                selection.default.push(certificate);
            }
        }
        selection
    }

    /// Returns the certificates that name a host exactly, and those that cover it with a wildcard. A wildcard stands for
    /// one label (RFC 9525 section 6.3). The host must be in lower case.
    fn covering(&self, host: &str) -> [&[Arc<Certificate>]; 2] {
        let host = host.strip_suffix('.').unwrap_or(host);
        let wildcard = host.split_once('.').and_then(|(_, parent)| self.wildcard.get(parent));
        [self.exact.get(host), wildcard].map(|list| list.map_or(&[][..], Vec::as_slice))
    }

    /// Whether the listener has a certificate for `host`, but presents another one for `server_name`.
    pub fn needs_other_certificate(&self, server_name: &str, host: &str) -> bool {
        let presented = self.covering(server_name).into_iter().find(|list| !list.is_empty());
        let presented = presented.unwrap_or(&self.default);
        let mut valid = self.covering(host).into_iter().flatten().peekable();
        valid.peek().is_some() && !valid.any(|v| presented.iter().any(|p| Arc::ptr_eq(p, v)))
    }
}

impl ResolvesServerCert for Selection {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // rustls has converted the name to lower case, and has removed the schemes that no offered cipher suite can use.
        let covering = self.covering(hello.server_name().unwrap_or_default());
        let mut candidates = covering.into_iter().flatten().chain(&self.default);
        let usable =
            candidates.find(|c| c.key.key.choose_scheme(hello.signature_schemes()).is_some());
        // With an unusable certificate, rustls sends the alert that names the cause.
        usable.or(self.default.first()).map(|certificate| certificate.key.clone())
    }
}
