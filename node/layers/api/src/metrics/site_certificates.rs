//! Collects the expiry of the stored certificates, and the state of their renewal.

use holdfast_node_cluster::Node;
use holdfast_node_http::site_certificates::{applied, keys, now_s};

use super::scrape::Scrape;

/// Adds the metrics of every stored certificate and CA.
pub fn collect(node: &Node, out: &mut Scrape) {
    let Ok(cluster) = applied(node) else { return };
    out.count("holdfast_storage_keys_missing", &[], keys::missing(node).len() as u64);
    for (name, item) in &cluster.certificates.items {
        if let Some(chain) = item.content.chain() {
            let left_s = chain.expires_s - now_s();
            out.put("holdfast_site_certificate_expires_seconds", &[name], left_s as f64);
            out.put("holdfast_site_certificate_lifetime_seconds", &[name], chain.lifetime_s as f64);
        }
        if let Some(acme) = item.content.acme() {
            out.count("holdfast_site_certificate_renewal_failures", &[name], acme.failures.into());
        }
    }
}
