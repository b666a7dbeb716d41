//! Defines the replicated state of the certificates that listeners present, and of the CAs that listeners and groups
//! trust. Secrets in this state are *sealed*: encrypted with a *storage key*, which is not part of the state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::config::ClusterSpec;
use crate::format::Format;
use crate::layout;

/// The stored certificates. They change independently of the configuration's revision.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Certificates {
    /// A counter that increases with every change of this structure.
    pub version: u64,
    /// The certificates and CAs, by name.
    pub items: BTreeMap<String, Certificate>,
    /// The credentials of the ACME accounts, by [`AcmeSettings::account`].
    pub accounts: BTreeMap<String, Sealed>,
    /// The secret that all proxies share.
    pub proxy_secret: Option<Sealed>,
}

/// A stored certificate or CA.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Certificate {
    /// The [`Certificates::version`] at which an operator added or last replaced the certificate.
    pub configured: u64,
    /// The [`Certificates::version`] of the certificate's last change.
    pub changed: u64,
    /// The certificate itself.
    pub content: CertificateContent,
}

/// The kinds of stored certificate.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum CertificateContent {
    /// A server certificate that an operator has uploaded.
    Uploaded(KeyedChain),
    /// One or more trusted CA certificates.
    Authority(Chain),
    /// A server certificate that the cluster obtains with ACME.
    Acme(Box<AcmeCertificate>),
}

/// One or more X.509 certificates, with the facts that operators need.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Chain {
    /// The certificates in PEM form. A CA's certificates are followed by their revocation lists.
    pub pem: String,
    /// The subject alternative names of a server certificate, or the subjects of CA certificates.
    pub names: Vec<String>,
    /// The issuer of the first certificate.
    pub issuer: String,
    /// The algorithm and size of the first certificate's key.
    pub key_type: String,
    /// The SHA-256 hash of the first certificate, in hexadecimal.
    pub fingerprint: String,
    /// The earliest expiry of the certificates and revocation lists, in seconds since the Unix epoch.
    pub expires_s: i64,
    /// The length of the validity period of the certificate that expires first, in seconds.
    pub lifetime_s: i64,
}

/// A server certificate with its intermediate certificates and its private key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct KeyedChain {
    /// The certificates.
    pub chain: Chain,
    /// The private key in PEM form.
    pub key: Sealed,
}

/// A certificate that the cluster obtains and renews with ACME (RFC 8555).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct AcmeCertificate {
    /// The operator's request.
    pub settings: AcmeSettings,
    /// The certificate in force.
    pub issued: Option<KeyedChain>,
    /// The order in progress. A new leader continues it.
    pub order: Option<AcmeOrder>,
    /// The time of the next renewal or retry, in seconds since the Unix epoch.
    pub next_attempt_s: i64,
    /// The number of attempts that have failed since the last success.
    pub failures: u32,
    /// The cause of the last of these failures.
    pub error: Option<String>,
}

impl AcmeCertificate {
    /// A certificate whose first order is due at once.
    pub fn requested(settings: AcmeSettings) -> AcmeCertificate {
        let (issued, order, error) = (None, None, None);
        AcmeCertificate { settings, issued, order, next_attempt_s: 0, failures: 0, error }
    }
}

/// The names to certify, and the CA to order from.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AcmeSettings {
    /// The DNS names.
    pub hosts: Vec<String>,
    /// The URL of the CA's directory.
    pub directory: String,
    /// The CA certificates that the directory's server is verified with, in PEM form. By default, the system's are used.
    pub directory_ca: Option<String>,
    /// The email address of the account.
    pub contact: Option<String>,
    /// The settings of the DNS-01 challenge. Without them, HTTP-01 is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<DnsSettings<Sealed>>,
    /// The external account binding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<AccountBinding<Sealed>>,
    /// The CA's profile for the certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
}

/// The lowest `KEY_LEVEL` (the version of the set of configuration keys) that supports [`DnsSettings`].
pub const DNS_KEY_LEVEL: u16 = 6;

/// How the TXT records of the DNS-01 challenge are published. Exactly one of `key` and `program` is set.
// `K` holds the key file: as plaintext in a request, or encrypted in the cluster state.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct DnsSettings<K> {
    /// The name server, as `ADDRESS:PORT`, that is queried first and that receives the updates if `key` is set.
    pub server: Option<SocketAddr>,
    /// The file with the TSIG key that signs the updates.
    pub key: Option<K>,
    /// The name of a program in the folder of the check programs.
    pub program: Option<String>,
    /// A fixed delay before the validation, in milliseconds. Without it, the zone's name servers are queried.
    pub wait_ms: Option<u32>,
}

/// The credentials that bind a new ACME account to a customer's account at the CA (RFC 8555 section 7.3.4).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct AccountBinding<K> {
    /// The key identifier.
    pub id: String,
    /// The HMAC key, in base64url.
    pub key: K,
}

impl Encode for AcmeSettings {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        layout::write_marker(self.layout(), to)?;
        (&self.hosts, &self.directory, &self.directory_ca, &self.contact).encode(to)?;
        match &self.binding {
            _ if self.profile.is_some() => (&self.dns, &self.binding, &self.profile).encode(to),
            Some(binding) => (&self.dns, binding).encode(to),
            None => self.dns.as_ref().map_or(Ok(()), |dns| dns.encode(to)),
        }
    }
}

impl<Context> Decode<Context> for AcmeSettings {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (layout, count) = layout::read_marker(Format::ELEVENTH, "an ACME certificate", from)?;
        let hosts = (0..count).map(|_| String::decode(from)).collect::<Result<_, _>>()?;
        let (directory, directory_ca, contact) = Decode::decode(from)?;
        let (dns, binding, profile) = match layout {
            Format::ELEVENTH => Decode::decode(from)?,
            Format::TENTH => (Decode::decode(from)?, Some(Decode::decode(from)?), None),
            Format::SEVENTH => (Some(Decode::decode(from)?), None, None),
            _ => (None, None, None),
        };
        Ok(AcmeSettings { hosts, directory, directory_ca, contact, dns, binding, profile })
    }
}

bincode::impl_borrow_decode!(AcmeSettings);

impl AcmeSettings {
    fn layout(&self) -> Format {
        match (&self.binding, &self.dns) {
            _ if self.profile.is_some() => Format::ELEVENTH,
            (Some(_), _) => Format::TENTH,
            (None, Some(_)) => Format::SEVENTH,
            (None, None) => Format::FIRST,
        }
    }

    /// The name of the account. Certificates with the same directory and contact share an account.
    pub fn account(&self) -> String {
        let binding =
            self.binding.as_ref().map(|binding| format!(" {}", binding.id)).unwrap_or_default();
        format!("{} {}{binding}", self.directory, self.contact.as_deref().unwrap_or_default())
    }
}

/// An order that the CA has accepted.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct AcmeOrder {
    /// The order's URL.
    pub url: String,
    /// The private key of the ordered certificate, in PEM form.
    pub key: Sealed,
    /// With HTTP-01, maps each challenge's token to its key authorization. With DNS-01, maps each TXT value to the
    /// domain that it validates.
    pub challenges: BTreeMap<String, String>,
}

/// Identifies a storage key without revealing it.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct StorageKeyId(pub u64);

impl fmt::Display for StorageKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// An encrypted secret.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct Sealed {
    /// The storage key that decrypts the secret.
    pub key: StorageKeyId,
    /// The nonce.
    pub nonce: [u8; 12],
    /// The ciphertext, followed by its authentication tag.
    pub ciphertext: Vec<u8>,
}

impl fmt::Debug for Sealed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sealed({})", self.key)
    }
}

/// A change of [`Certificates`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum CertificateChange {
    /// Store a certificate under a new name.
    Add {
        /// The name.
        name: String,
        /// The certificate.
        content: CertificateContent,
    },
    /// Replace a certificate. If the new one is obtained with ACME, the old one stays in force until it is issued.
    Replace {
        /// The name.
        name: String,
        /// The new certificate.
        content: CertificateContent,
    },
    /// Remove a certificate.
    Remove {
        /// The name.
        name: String,
    },
    /// Record the progress of an ACME order.
    Progress {
        /// The certificate's name.
        name: String,
        /// The [`Certificate::changed`] on which the step is based. The step is refused after any other change.
        expected: u64,
        /// The progress.
        step: AcmeStep,
    },
    /// Set the proxies' secret.
    SetProxySecret {
        /// The storage key of the secret that is replaced, or `None` if there is no secret yet.
        replaces: Option<StorageKeyId>,
        /// The new secret.
        secret: Sealed,
    },
}

/// A step in obtaining a certificate with ACME.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub enum AcmeStep {
    /// The CA has created an account with these credentials.
    Registered(Sealed),
    /// The CA has accepted an order.
    Ordered(AcmeOrder),
    /// The CA has issued the certificate.
    Issued {
        /// The certificate.
        issued: KeyedChain,
        /// The time of the renewal, in seconds since the Unix epoch.
        renew_at_s: i64,
    },
    /// The attempt has failed, and its order is abandoned.
    Failed {
        /// The cause.
        error: String,
        /// The time of the next attempt, in seconds since the Unix epoch.
        retry_at_s: i64,
    },
}

impl CertificateChange {
    /// The oldest format that can encode this change.
    pub fn layout(&self) -> Format {
        use CertificateChange::{Add, Replace};
        match self {
            Add { content, .. } | Replace { content, .. } => content.layout().max(Format::FIFTH),
            _ => Format::FIFTH,
        }
    }
}

impl CertificateContent {
    fn layout(&self) -> Format {
        self.acme().map_or(Format::FIRST, |acme| acme.settings.layout())
    }

    /// Whether this is a CA and not a server certificate.
    pub fn is_authority(&self) -> bool {
        matches!(self, CertificateContent::Authority(_))
    }

    /// The server certificate in force.
    pub fn keyed_chain(&self) -> Option<&KeyedChain> {
        match self {
            CertificateContent::Uploaded(keyed) => Some(keyed),
            CertificateContent::Authority(_) => None,
            CertificateContent::Acme(acme) => acme.issued.as_ref(),
        }
    }

    /// The server certificate in force, or the CA's certificates.
    pub fn chain(&self) -> Option<&Chain> {
        match self {
            CertificateContent::Authority(chain) => Some(chain),
            _ => self.keyed_chain().map(|keyed| &keyed.chain),
        }
    }

    /// The TSIG key, if the certificate is obtained with DNS updates.
    pub fn dns_key(&self) -> Option<&Sealed> {
        self.acme()?.settings.dns.as_ref()?.key.as_ref()
    }

    /// The ACME state, if the certificate is obtained with ACME.
    pub fn acme(&self) -> Option<&AcmeCertificate> {
        match self {
            CertificateContent::Acme(acme) => Some(acme),
            _ => None,
        }
    }
}

impl Certificates {
    /// The oldest format that can represent the ACME settings of all certificates.
    pub fn layout(&self) -> Format {
        self.items.values().map(|item| item.content.layout()).max().unwrap_or(Format::FIRST)
    }

    /// The storage keys that the secrets are sealed with, in ascending order.
    pub fn storage_keys(&self) -> Vec<StorageKeyId> {
        let contents = || self.items.values().map(|item| &item.content);
        let chains = contents().filter_map(|content| Some(&content.keyed_chain()?.key));
        let orders = contents().filter_map(|content| Some(&content.acme()?.order.as_ref()?.key));
        // An unused account is created again if its key is lost.
        let accounts =
            contents().filter_map(|content| self.accounts.get(&content.acme()?.settings.account()));
        let secrets = chains.chain(orders).chain(accounts).chain(&self.proxy_secret);
        let secrets = secrets.chain(contents().filter_map(CertificateContent::dns_key));
        let secrets = secrets.chain(
            contents().filter_map(|content| Some(&content.acme()?.settings.binding.as_ref()?.key)),
        );
        let mut keys: Vec<StorageKeyId> = secrets.map(|sealed| sealed.key).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }
}

/// A place where the configuration names a stored certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CertificateUse<'s> {
    /// The certificate's name.
    pub certificate: &'s str,
    /// `listener` or `group`.
    pub section: &'static str,
    /// The name of the listener or group.
    pub user: &'s str,
    /// The key whose value names the certificate.
    pub key: &'static str,
    /// Whether the key needs a CA and not a server certificate.
    pub authority: bool,
}

impl fmt::Display for CertificateUse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.section, self.user)
    }
}

/// Lists the places where a configuration names a stored certificate.
pub fn certificate_uses(spec: &ClusterSpec) -> Vec<CertificateUse<'_>> {
    let mut uses = Vec::new();
    let mut add = |certificate, section, user, key: &'static str| {
        let authority = !key.contains("certificate");
        uses.push(CertificateUse { certificate, section, user, key, authority });
    };
    let listeners = spec.listeners.iter().map(|l| ("listener", &l.name, &l.options.http));
    let sites = spec.sites.iter().map(|site| ("site", &site.name, &site.http));
    for (section, user, http) in listeners.chain(sites) {
        for name in &http.certificates {
            add(name.as_str(), section, user.as_str(), "certificates");
        }
        if let Some(name) = &http.client_ca {
            add(name, section, user, "client-ca");
        }
    }
    for group in &spec.groups {
        if let Some(name) = &group.backend_ca {
            add(name, "group", &group.name, "backend-ca");
        }
        if let Some(name) = &group.backend_certificate {
            add(name, "group", &group.name, "backend-certificate");
        }
        let cas = group.health.checks().filter_map(|check| check.ca.as_deref());
        let presented = group.health.checks().filter_map(|check| check.certificate.as_deref());
        for (key, mut names) in
            [("ca", BTreeSet::from_iter(cas)), ("certificate", presented.collect())]
        {
            names.extend(group.backends.iter().flat_map(|backend| backend.check_texts(key)));
            for name in names {
                add(name, "group", &group.name, key);
            }
        }
    }
    uses
}
