//! Supplies the proxies, which serve the `http`, `https` and `tls` listeners, with their configuration and certificates.
#![forbid(unsafe_code)]

pub mod proxies;
pub mod site_certificates;
