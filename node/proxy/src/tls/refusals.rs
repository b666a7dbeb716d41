//! Explains failed handshakes to the operator.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError, Error};

/// The time between two warnings about one cause on one listener.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Logs a listener's failed handshakes. Each cause has its own rate limit, so that frequent failures from scanners
/// cannot suppress the warning about a rare cause.
pub(super) struct RefusalLog {
    listener: String,
    last_warnings: Mutex<BTreeMap<&'static str, Instant>>,
}

impl RefusalLog {
    pub fn new(listener: &str) -> RefusalLog {
        RefusalLog { listener: listener.to_owned(), last_warnings: Mutex::default() }
    }

    pub fn report(&self, client: IpAddr, error: &io::Error) {
        let Some(error) = error.get_ref().and_then(|cause| cause.downcast_ref()) else { return };
        let Some((cause, remedy)) = explain(error) else { return };
        if self.is_due(cause, Instant::now()) {
            let detail = format!("{:.200}", error.to_string());
            tracing::warn!(listener = self.listener, %client, cause, remedy, detail, "a TLS handshake has failed");
        }
    }

    fn is_due(&self, cause: &'static str, now: Instant) -> bool {
        let mut last_warnings = self.last_warnings.lock();
        let is_due = last_warnings.get(cause).is_none_or(|last| now >= *last + WARNING_INTERVAL);
        if is_due {
            last_warnings.insert(cause, now);
        }
        is_due
    }
}

/// Returns the cause and the remedy. Input that is not valid TLS has no remedy, and is only counted.
fn explain(error: &Error) -> Option<(&'static str, &'static str)> {
    use AlertDescription::*;
    Some(match error {
        Error::InvalidCertificate(error) => explain_certificate(error),
        Error::NoCertificatesPresented => {
            ("the client sent no certificate", "give it a certificate from a CA in `client-ca`")
        }
        Error::NoApplicationProtocol => (
            "the client offers none of the listener's application protocols",
            "check the listener's `protocol` and `alpn`",
        ),
        Error::PeerIncompatible(_) => (
            "the client supports none of the listener's TLS versions or algorithms",
            "enable TLS 1.2 with ECDHE and AES-GCM in the client, check `tls-version`, or add an RSA certificate",
        ),
        Error::AlertReceived(
            BadCertificate
            | CertificateExpired
            | CertificateUnknown
            | UnknownCA
            | UnsupportedCertificate,
        ) => (
            "the client rejects the listener's certificate",
            "check its names, dates and chain with `holdfast certificate list`",
        ),
        _ => return None,
    })
}

/// Whether `error` is the verifier's error called `name`. Use this for errors that have no variant in rustls.
fn is_other(error: &CertificateError, name: &str) -> bool {
    matches!(error, CertificateError::Other(other) if other.to_string() == name)
}

pub(super) fn is_version_1(error: &CertificateError) -> bool {
    is_other(error, "UnsupportedCertVersion")
}

fn explain_certificate(error: &CertificateError) -> (&'static str, &'static str) {
    use CertificateError::*;
    match error {
        _ if is_version_1(error) => (
            "the client's certificate is not X.509 version 3",
            "sign it again with an extension: `openssl x509 -req -extfile <(echo extendedKeyUsage=clientAuth)`",
        ),
        _ if is_other(error, "CaUsedAsEndEntity") => (
            "the client's certificate is a CA certificate",
            "issue one with `basicConstraints=CA:FALSE`",
        ),
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => (
            "the client's certificate has expired or is not valid yet",
            "renew it, or correct the proxy's clock",
        ),
        UnknownIssuer | BadSignature => (
            "no CA in `client-ca` has validly signed the client's certificate",
            "add its CA, send the intermediate certificates, and use RSA keys of at least 2048 bits",
        ),
        Revoked => {
            ("the client's certificate is revoked", "issue a new one if the client may connect")
        }
        UnknownRevocationStatus | ExpiredRevocationList | ExpiredRevocationListContext { .. } => (
            "`client-ca` has no current revocation list for an issuer of the client's certificate",
            "run `holdfast certificate replace` with a --crl for each CA",
        ),
        InvalidPurpose | InvalidPurposeContext { .. } => (
            "the client's certificate is not for client authentication",
            "issue one with `extendedKeyUsage=clientAuth`",
        ),
        _ => (
            "the client's certificate has an unsupported algorithm, extension or encoding",
            "issue one with SHA-256, a P-256 or RSA key, and no custom critical extensions",
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rustls::pki_types::UnixTime;
    use rustls::server::WebPkiClientVerifier;

    use super::*;
    use crate::tls::{Authority, PROVIDER};

    #[test]
    fn each_cause_is_logged_once_a_minute() {
        let (log, start) = (RefusalLog::new("web"), Instant::now());
        let due = [("a", 0), ("a", 59), ("b", 59), ("a", 60)]
            .map(|(cause, seconds)| log.is_due(cause, start + Duration::from_secs(seconds)));
        assert_eq!(due, [true, false, true, true]);
    }

    #[test]
    fn refused_openssl_certificates_have_specific_causes() {
        if !holdfast_test_support::installed(&["openssl"]) {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let openssl = |arguments: &str| {
            let output = Command::new("openssl")
                .args(arguments.split(' '))
                .current_dir(&folder)
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        openssl("req -x509 -newkey ed25519 -nodes -keyout key -subj /CN=ca -out ca");
        openssl("req -new -key key -subj /CN=user -out request");
        let ca = Authority::parse(&std::fs::read_to_string(folder.path().join("ca")).unwrap());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(ca.unwrap().roots, PROVIDER.clone());
        let verifier = verifier.build().unwrap();
        let issue = |extension: &str| {
            std::fs::write(folder.path().join("extension"), extension).unwrap();
            openssl("x509 -req -in request -CA ca -CAkey key -extfile extension -outform DER")
        };
        let cause = |der: Vec<u8>| {
            let result = verifier.verify_client_cert(&der.into(), &[], UnixTime::now());
            result.map_or_else(|error| explain(&error).unwrap().0, |_| "accepted")
        };
        assert!(cause(issue("basicConstraints=CA:TRUE")).contains("is a CA"));
        assert!(cause(issue("extendedKeyUsage=serverAuth")).contains("not for client"));
        assert!(cause(issue("1.2.3=critical,ASN1:NULL")).contains("unsupported"));
        let mut der = issue("extendedKeyUsage=clientAuth");
        assert_eq!(cause(der.clone()), "accepted");
        // Edit the version field, because OpenSSL 3.2 and later write version 3 even without extensions.
        let field = der.windows(5).position(|bytes| bytes == [0xa0, 3, 2, 1, 2]).unwrap();
        der[field + 4] = 0;
        assert!(cause(der).contains("version 3"));
    }
}
