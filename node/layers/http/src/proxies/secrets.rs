//! Decrypts the certificates and the secret that proxies need.

use holdfast_schema::cluster::{CertificateContent, Certificates, certificate_uses};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::proxy::{ProxyCertificate, ProxyConfig, Secret};
use holdfast_state_store::keyring::Keyring;
pub use holdfast_state_store::keyring::PRIVATE_KEY;

/// The purpose with which the proxies' secret is sealed.
pub const PROXY_SECRET: &str = "proxy secret";

/// Adds the certificates, CAs, challenges and secret to the proxies' configuration. After an error, the configuration
/// is incomplete and must not be sent. The result changes with the cluster state and with the keyring.
pub fn fill(
    keyring: &Keyring,
    spec: &ClusterSpec,
    stored: &Certificates,
    config: &mut ProxyConfig,
) -> Result<(), String> {
    let secret = stored.proxy_secret.as_ref().ok_or("the proxies' secret does not exist yet")?;
    let secret = keyring.unseal(PROXY_SECRET, secret);
    config.secret = Secret(secret.map_err(|e| format!("cannot read the proxies' secret: {e}"))?);
    // Only directors run health checks, so proxies do not receive the keys of those certificates.
    let uses = certificate_uses(spec).into_iter().filter(|place| place.key != "certificate");
    for name in uses.map(|place| place.certificate) {
        let Some(item) = stored.items.get(name) else { continue };
        if let CertificateContent::Authority(chain) = &item.content {
            config.authorities.insert(name.to_owned(), chain.pem.clone());
        } else if let Some(keyed) = item.content.keyed_chain() {
            // The secret is readable and this key is not only after a storage key was lost. A proxy that receives no
            // key keeps its copy of the certificate, and still receives the challenges that replace it.
            let key = Secret(keyring.unseal(PRIVATE_KEY, &keyed.key).unwrap_or_default());
            let chain = keyed.chain.pem.clone();
            config.certificates.insert(name.to_owned(), ProxyCertificate { chain, key });
        }
    }
    let managed = stored.items.values().filter_map(|item| item.content.acme());
    let orders = managed.filter(|acme| acme.settings.dns.is_none()).flat_map(|acme| &acme.order);
    config.challenges = orders.flat_map(|order| order.challenges.clone()).collect();
    Ok(())
}
