//! Builds the TLS configurations of listeners and groups, and reads the server name for `tls` listeners.

mod backend;
mod certificates;
mod client;
mod hello;
mod listener;
mod refusals;
mod selection;
#[cfg(test)]
mod tests;
mod tickets;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use holdfast_schema::config::{ListenerProtocol, ListenerSpec, TlsVersion};
use holdfast_schema::proxy::{ProxyCertificate, ProxyConfig};
use rustls::crypto::CryptoProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{CipherSuite, SupportedProtocolVersion};

pub use backend::BackendTls;
use certificates::{Authority, Cache, Certificate};
pub(crate) use client::ClientCertificate;
pub use hello::{HelloError, MAX_HELLO_BYTES, read_server_name};
pub use listener::{ClientPolicy, ListenerTls};

/// The algorithms, in order of preference. AES-128 comes first because it costs the least CPU time.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = holdfast_common::tls::provider();
    provider.cipher_suites.sort_by_key(|suite| {
        !matches!(
            suite.suite(),
            CipherSuite::TLS13_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
        )
    });
    Arc::new(provider)
});

/// The versions that `tls-version` or `backend-tls-version` permits.
fn versions(only: Option<TlsVersion>) -> Vec<&'static SupportedProtocolVersion> {
    let all = [(TlsVersion::V13, &TLS13), (TlsVersion::V12, &TLS12)].into_iter();
    all.filter(|(name, _)| only.is_none_or(|only| only == *name))
        .map(|(_, version)| version)
        .collect()
}

/// Whether the proxy decrypts the listener's connections.
pub(crate) fn terminates(listener: &ListenerSpec) -> bool {
    listener.protocol == ListenerProtocol::Https || !listener.options.http.certificates.is_empty()
}

/// The current TLS configurations. An update rebuilds only the changed ones, because updates are frequent: every change
/// of a backend's health causes one.
#[derive(Default)]
pub struct TlsConfigs {
    certificates: Cache<ProxyCertificate, Certificate>,
    authorities: Cache<String, Authority>,
    listeners: BTreeMap<String, Arc<ListenerTls>>,
    backends: BTreeMap<String, Arc<BackendTls>>,
}

impl TlsConfigs {
    /// Applies a configuration, and returns a message for each item that is unusable.
    pub fn update(&mut self, config: &ProxyConfig) -> Vec<String> {
        let mut problems = Vec::new();
        self.certificates.update(&config.certificates, |source, previous| {
            Ok(Certificate::parse(source)?.succeeding(previous))
        });
        self.authorities.update(&config.authorities, |pem, _| Authority::parse(pem));
        problems.extend(self.certificates.problems("certificate"));
        problems.extend(self.authorities.problems("CA"));

        let mut listeners = BTreeMap::new();
        let declared = config.listeners.iter().map(|spec| (spec.name.clone(), spec));
        let sites = config.sites.iter().map(|site| (site.label(), &site.spec));
        for (label, spec) in declared.chain(sites).filter(|(_, spec)| terminates(spec)) {
            match self.build_listener(&label, spec, config) {
                Ok(tls) => drop(listeners.insert(label, tls)),
                Err(cause) => {
                    problems.push(format!("listener {label} refuses all clients: {cause}"))
                }
            }
        }
        self.listeners = listeners;

        let mut backends = BTreeMap::new();
        for (name, group) in config.groups.iter().filter(|(_, group)| group.tls) {
            let authority = group.ca.as_deref().and_then(|ca| self.authorities.get(ca));
            let certificate =
                group.certificate.as_deref().and_then(|name| self.certificates.get(name));
            let tls = BackendTls::update(self.backends.get(name), group, authority, certificate);
            if let Some(cause) = tls.problem() {
                problems.push(format!("group {name} cannot connect to its backends: {cause}"));
            }
            backends.insert(name.clone(), tls);
        }
        self.backends = backends;
        problems
    }

    fn build_listener(
        &self,
        label: &str,
        spec: &ListenerSpec,
        config: &ProxyConfig,
    ) -> Result<Arc<ListenerTls>, String> {
        let options = &spec.options.http;
        let mut certificates: Vec<_> =
            options.certificates.iter().filter_map(|name| self.certificates.get(name)).collect();
        // A listener that has only sites borrows a certificate, in order to answer other names with status 404.
        if options.certificates.is_empty() {
            let sites = config.sites.iter().filter(|site| site.spec.name == spec.name);
            let mut names = sites.flat_map(|site| &site.spec.options.http.certificates);
            certificates.extend(names.find_map(|name| self.certificates.get(name)));
        }
        if certificates.is_empty() {
            return Err(
                "none of its certificates is available; see `holdfast certificate list`".into()
            );
        }
        let authority = options.client_ca.as_deref().map(|name| {
            self.authorities.get(name).ok_or_else(|| format!("its CA {name} is not available"))
        });
        let previous = self.listeners.get(label);
        ListenerTls::update(previous, spec, certificates, authority.transpose()?, &config.secret.0)
    }

    /// Returns the configuration of a listener that terminates TLS, unless it lacks a usable certificate or its CA.
    pub fn listener(&self, name: &str) -> Option<Arc<ListenerTls>> {
        self.listeners.get(name).cloned()
    }

    /// Returns the configuration of a group with `backend-tls`. The same object is returned until the group's TLS
    /// settings change.
    pub fn backend(&self, group: &str) -> Option<Arc<BackendTls>> {
        self.backends.get(group).cloned()
    }
}
