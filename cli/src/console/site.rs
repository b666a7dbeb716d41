//! Determines the names under which the console may be reached, and loads its certificate.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use holdfast_config::decode_lossy;
use hyper::http::uri::Authority;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;
use x509_parser::extensions::GeneralName;

use crate::failure::Failure;

/// The TLS settings of a console that is served over HTTPS.
pub struct Tls {
    pub acceptor: TlsAcceptor,
    certificate: CertificateDer<'static>,
}

impl Tls {
    pub fn load(chain_file: &Path, key_file: Option<&Path>) -> Result<Tls, Failure> {
        let key_file = key_file.unwrap_or(chain_file);
        let unusable = |file: &Path, cause: String| {
            let hint = "give a PEM certificate with --certificate, and its key without a passphrase with --key";
            Failure::error(format!("cannot use {}: {cause}", file.display()), hint)
        };
        let read = |file: &Path| {
            let bytes = std::fs::read(file).map_err(|error| unusable(file, error.to_string()))?;
            decode_lossy(&bytes).map_err(|_| unusable(file, "it is not UTF-8 text".to_owned()))
        };
        let chain = CertificateDer::pem_slice_iter(read(chain_file)?.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| unusable(chain_file, error.to_string()))?;
        let Some(certificate) = chain.first().filter(|first| !names(first).is_empty()).cloned()
        else {
            let cause = "it has no certificate with a subject alternative name";
            return Err(unusable(chain_file, cause.to_owned()));
        };
        let key = PrivateKeyDer::from_pem_slice(read(key_file)?.as_bytes())
            .map_err(|error| unusable(key_file, format!("no private key was read: {error}")))?;
        let config =
            ServerConfig::builder_with_provider(Arc::new(holdfast_common::tls::provider()))
                .with_safe_default_protocol_versions()
                .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
                .map_err(|error| {
                    unusable(key_file, format!("the key does not fit the certificate: {error}"))
                })?;
        Ok(Tls { acceptor: Arc::new(config).into(), certificate })
    }
}

/// The subject alternative names of a certificate in DER form.
pub fn names(der: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(der) else { return Vec::new() };
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
            .ok()
            .map(|address| address.to_string()),
        _ => None,
    };
    extension.value.general_names.iter().filter_map(text).collect()
}

/// The URL under which a reverse proxy offers the console.
#[derive(Clone, Debug)]
pub struct Public {
    authority: Authority,
    /// The path, without a trailing slash.
    prefix: String,
}

impl Public {
    pub fn parse(url: &str) -> Result<Public, &'static str> {
        let rest = url.strip_prefix("https://").ok_or("it must begin with https://")?;
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_plain = path.chars().all(|c| c.is_ascii_alphanumeric() || "-_/".contains(c))
            && !path.contains("//")
            && !host.contains('@');
        let authority =
            host.to_ascii_lowercase().trim_end_matches(":443").parse().ok().filter(|_| is_plain);
        let authority =
            authority.ok_or("write a host, and a path of letters, digits, `-`, `_` and `/`")?;
        Ok(Public { authority, prefix: path.trim_end_matches('/').to_owned() })
    }
}

/// The console's address.
pub struct Site {
    pub address: SocketAddr,
    pub tls: Option<Tls>,
    pub public: Option<Public>,
    /// The reverse proxies that are trusted to report a user's address in `X-Forwarded-For`.
    pub proxies: Vec<IpAddr>,
}

impl Site {
    pub fn is_team(&self) -> bool {
        self.tls.is_some() || self.public.is_some()
    }

    fn prefix(&self) -> &str {
        self.public.as_ref().map_or("", |public| &public.prefix)
    }

    /// Removes the public URL's path prefix from a request's path, unless the reverse proxy has already removed it.
    pub fn local_path<'p>(&self, path: &'p str) -> &'p str {
        match path.strip_prefix(self.prefix()) {
            Some("") => "/",
            Some(rest) if rest.starts_with('/') => rest,
            _ => path,
        }
    }

    /// Adds the public URL's path prefix to the paths in a page's attributes. A string replacement is safe, because the
    /// pattern contains a quote, and templates escape all quotes in ordinary text.
    pub fn with_prefix(&self, html: String) -> String {
        let attributes = ["href", "src", "action", "data-review", "data-next"]
            .into_iter()
            .filter(|_| !self.prefix().is_empty());
        attributes.fold(html, |html, name| {
            html.replace(&format!(" {name}=\"/"), &format!(" {name}=\"{}/", self.prefix()))
        })
    }

    pub fn url(&self) -> String {
        if let Some(Public { authority, prefix }) = &self.public {
            return format!("https://{authority}{prefix}/");
        }
        let Some(tls) = &self.tls else { return format!("http://{}/", self.address) };
        let name = names(&tls.certificate).into_iter().find(|name| !name.starts_with('*'));
        match (name, self.address.port()) {
            (Some(name), port) if name.contains(':') => format!("https://[{name}]:{port}/"),
            (Some(name), port) => format!("https://{name}:{port}/"),
            (None, _) => format!("https://{}/", self.address),
        }
    }

    /// Whether a `Host` header names this console. Other names are rejected to prevent DNS rebinding. The port is
    /// ignored, because a tunnel may change it.
    pub fn serves(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        if self.public.as_ref().is_some_and(|public| public.authority.host() == authority.host()) {
            return true;
        }
        let name = authority.host().trim_matches(['[', ']']);
        let Some(tls) = &self.tls else {
            return name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        };
        match (ParsedCertificate::try_from(&tls.certificate), ServerName::try_from(name)) {
            (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }

    /// The `Origin` header of the console's own pages.
    pub fn origin(&self, host: &str) -> String {
        let host = self.public.as_ref().map_or(host, |public| public.authority.as_str());
        format!("{}://{host}", if self.is_team() { "https" } else { "http" })
    }

    /// The name of the login's cookie. It contains the port, because all ports of a host share their cookies.
    pub fn cookie_name(&self) -> String {
        format!(
            "{}holdfast-{}{}",
            if self.is_team() { "__Host-" } else { "" },
            self.address.port(),
            self.prefix().replace('/', ".")
        )
    }

    /// A `Set-Cookie` header. The empty value removes the cookie.
    pub fn cookie(&self, value: &str) -> String {
        let secure = if self.is_team() { "; Secure" } else { "" };
        let removal = if value.is_empty() { "; Max-Age=0" } else { "" };
        format!(
            "{}={value}; Path=/; HttpOnly; SameSite=Strict{secure}{removal}",
            self.cookie_name()
        )
    }
}
