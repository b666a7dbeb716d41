//! Provides sample values of the stored certificates and of their changes.

use holdfast_schema::cluster::*;

use super::Samples;

pub(crate) fn sealed(n: u8) -> Sealed {
    Sealed { key: StorageKeyId(n.into()), nonce: [n + 1; 12], ciphertext: vec![n + 2; 20] }
}

fn chain() -> Chain {
    Chain {
        pem: "pem".into(),
        names: vec!["a.test".into()],
        issuer: "issuer".into(),
        key_type: "type".into(),
        fingerprint: "print".into(),
        expires_s: 101,
        lifetime_s: 102,
    }
}

pub(crate) fn keyed(n: u8) -> KeyedChain {
    KeyedChain { chain: chain(), key: sealed(n) }
}

pub(crate) fn authority() -> CertificateContent {
    CertificateContent::Authority(chain())
}

pub(crate) fn order() -> AcmeOrder {
    let challenges = [("token".into(), "answer".into())].into();
    AcmeOrder { url: "order".into(), key: sealed(110), challenges }
}

pub(crate) fn settings() -> AcmeSettings {
    AcmeSettings {
        hosts: vec!["b.test".into()],
        directory: "directory".into(),
        directory_ca: Some("root".into()),
        contact: Some("contact".into()),
        dns: None,
        binding: None,
        profile: None,
    }
}

fn acme() -> CertificateContent {
    CertificateContent::Acme(Box::new(AcmeCertificate {
        settings: settings(),
        issued: Some(keyed(120)),
        order: Some(order()),
        next_attempt_s: 103,
        failures: 104,
        error: Some("error".into()),
    }))
}

pub(crate) fn acme_with_dns() -> CertificateContent {
    let (server, key, program) = (Some(super::socket(1)), Some(sealed(200)), Some("hook".into()));
    let dns = Some(DnsSettings { server, key, program, wait_ms: Some(201) });
    let settings = AcmeSettings { dns, ..settings() };
    CertificateContent::Acme(Box::new(AcmeCertificate::requested(settings)))
}

impl Samples {
    pub(super) fn certificates(&self) -> Certificates {
        if self.0 < 5 {
            return Certificates::default();
        }
        let contents =
            [("c1", CertificateContent::Uploaded(keyed(130))), ("c2", authority()), ("c3", acme())];
        let contents = contents.into_iter().chain((self.0 >= 7).then(|| ("c4", acme_with_dns())));
        let item = |content| Certificate { configured: 105, changed: 106, content };
        Certificates {
            version: 107,
            items: contents.map(|(name, content)| (name.into(), item(content))).collect(),
            accounts: [("account".into(), sealed(140))].into(),
            proxy_secret: Some(sealed(150)),
        }
    }

    /// Every change of the certificates, in an order in which each can be applied to an empty store.
    pub(crate) fn certificate_changes(&self) -> Vec<(&'static str, CertificateChange)> {
        use CertificateChange::*;
        if self.0 < 5 {
            return Vec::new();
        }
        let name = || "c1".to_owned();
        let progress = |expected, step| Progress { name: name(), expected, step };
        let failed = AcmeStep::Failed { error: "error".into(), retry_at_s: 108 };
        let issued = AcmeStep::Issued { issued: keyed(160), renew_at_s: 109 };
        let content = CertificateContent::Uploaded(keyed(170));
        let mut changes = vec![
            ("AddCertificate", Add { name: name(), content }),
            ("ReplaceCertificate", Replace { name: name(), content: acme() }),
            ("AcmeRegistered", progress(2, AcmeStep::Registered(sealed(180)))),
            ("AcmeFailed", progress(3, failed)),
            ("AcmeOrdered", progress(4, AcmeStep::Ordered(order()))),
            ("AcmeIssued", progress(5, issued)),
            ("RemoveCertificate", Remove { name: name() }),
            ("SetProxySecret", SetProxySecret { replaces: None, secret: sealed(190) }),
        ];
        let with_dns = Add { name: "c4".into(), content: acme_with_dns() };
        changes.extend((self.0 >= 7).then_some(("AddDnsCertificate", with_dns)));
        changes
    }
}
