//! Tests the TLS configurations with real handshakes over in-memory streams.

mod backend;
mod hello;
mod listener;
mod selection;

use std::io;
use std::process::Command;

use holdfast_schema::proxy::Secret;
use holdfast_test_support::certificates::{CertificateParams, Certified, KeyPair, server_params};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::*;

struct Ca(Certified);

impl Ca {
    fn new(name: &str) -> Ca {
        Ca(Certified::ca(name))
    }

    fn pem(&self) -> String {
        self.0.pem.clone()
    }

    fn issue(&self, names: &[&str]) -> ProxyCertificate {
        stored(self.0.issue(names))
    }

    /// ring cannot generate RSA keys.
    fn issue_rsa(&self, names: &[&str]) -> ProxyCertificate {
        let output = Command::new("openssl").args(["genpkey", "-algorithm", "RSA"]).output();
        let pem = String::from_utf8(output.expect("openssl is installed").stdout).unwrap();
        let key = KeyPair::from_pem(&pem).unwrap();
        stored(Certified::with_key(server_params(names), key, Some(&self.0)))
    }
}

fn stored(certified: Certified) -> ProxyCertificate {
    ProxyCertificate { chain: certified.pem, key: Secret(certified.key) }
}

/// Returns a configuration whose listener `web` has these certificates, in this order.
fn config(certificates: &[(&str, &ProxyCertificate)]) -> ProxyConfig {
    let mut spec =
        ListenerSpec::new("web", [192, 0, 2, 1].into(), 443, ListenerProtocol::Https, "app");
    spec.options.http.certificates =
        certificates.iter().map(|(name, _)| name.to_string()).collect();
    ProxyConfig {
        listeners: vec![spec],
        certificates: certificates
            .iter()
            .map(|(name, c)| (name.to_string(), (*c).clone()))
            .collect(),
        secret: Secret("secret".into()),
        ..ProxyConfig::default()
    }
}

fn applied(config: &ProxyConfig) -> TlsConfigs {
    let mut configs = TlsConfigs::default();
    assert_eq!(configs.update(config), [""; 0]);
    configs
}

/// Completes both sides of a handshake, and sends a byte so that the client also receives its tickets.
async fn complete<C: AsyncRead + Unpin, S: AsyncWrite + Unpin>(
    client: impl Future<Output = io::Result<C>>,
    server: impl Future<Output = io::Result<S>>,
) -> io::Result<C> {
    let (client, server) = tokio::join!(client, server);
    let (mut client, mut server) = (client?, server?);
    server.write_all(b"x").await?;
    server.flush().await?;
    client.read_u8().await?;
    Ok(client)
}
