//! Validates an operator's request for a certificate from an ACME CA.

use std::net::IpAddr;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use holdfast_admin::Blob;
use holdfast_common::text::abridged;
use holdfast_config::{TextError, decode};
use holdfast_schema::cluster::{AcmeSettings, DnsSettings};
use holdfast_schema::config::check_name;
use http::Uri;
use instant_acme::ExternalAccountKey;

use super::dns;
use crate::site_certificates::inspect::Problem;

/// The maximum number of names in one certificate. Public CAs have the same limit.
const MAX_HOSTS: usize = 100;

/// The maximum length of a URL, in bytes.
pub const MAX_URL_LEN: usize = 1_024;

/// The longest fixed wait for DNS records to propagate. No other ACME order proceeds during the wait.
const MAX_WAIT_MS: u32 = 3_600_000;

/// Checks the settings, and converts the host names to their canonical form.
pub fn validate(mut settings: AcmeSettings, agree_terms: bool) -> Result<AcmeSettings, Problem> {
    if !(1..=MAX_HOSTS).contains(&settings.hosts.len()) {
        let message =
            format!("a certificate has 1 to {MAX_HOSTS} host names, not {}", settings.hosts.len());
        return Err(Problem::new(message, "use several certificates for more names"));
    }
    let mut hosts = Vec::new();
    for given in &settings.hosts {
        let host = host(given, settings.dns.is_some())?;
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    // Drop the names that a wildcard in the list covers, because Let's Encrypt refuses an order that contains both.
    let is_covered = |host: &String| {
        host.split_once('.')
            .is_some_and(|(label, domain)| label != "*" && hosts.contains(&format!("*.{domain}")))
    };
    settings.hosts = hosts.iter().filter(|host| !is_covered(host)).cloned().collect();
    let directory = &settings.directory;
    let is_https = |uri: Uri| uri.scheme_str() == Some("https") && uri.host().is_some();
    if directory.len() > MAX_URL_LEN || !directory.parse().is_ok_and(is_https) {
        let message = format!("the directory \"{}\" is not an https URL", abridged(directory, 100));
        return Err(Problem::new(
            message,
            "the CA's documentation gives the URL of its ACME directory",
        ));
    }
    settings.contact = settings.contact.as_deref().map(contact).transpose()?;
    if let Some(Err(fault)) = settings.profile.as_deref().map(check_name) {
        return Err(Problem::new(
            format!("the profile {fault}"),
            "the CA's directory lists its profiles",
        ));
    }
    if !agree_terms {
        let message = format!("the CA at {directory} requires agreement to its terms of service");
        return Err(Problem::new(message, "read the terms, and then add --agree-terms"));
    }
    Ok(settings)
}

/// Checks the settings of DNS-01, decodes the key file, and adds the default port.
pub fn validate_dns(given: DnsSettings<Blob>) -> Result<DnsSettings<String>, Problem> {
    let DnsSettings { mut server, key, program, wait_ms } = given;
    match (&key, &program) {
        (Some(_), None) if server.is_some() => {}
        (None, Some(name)) => check_name(name).map_err(|fault| {
            Problem::new(format!("the DNS program {fault}"), "give a file name in `check-programs`")
        })?,
        _ => {
            let hint = "give --dns-server and --dns-key, or --dns-program";
            return Err(Problem::new("DNS-01 needs either a server and a key, or a program", hint));
        }
    }
    if wait_ms > Some(MAX_WAIT_MS) {
        return Err(Problem::new("the wait for DNS records exceeds an hour", "shorten --dns-wait"));
    }
    if let Some(server) = server.as_mut().filter(|server| server.port() == 0) {
        server.set_port(dns::PORT);
    }
    let key = key.map(|file| decode(file.0)).transpose();
    let key = key.map_err(|error| Problem::new(error.in_file("the TSIG key"), TextError::HINT))?;
    key.as_deref().map(dns::key_file::parse).transpose()?;
    Ok(DnsSettings { server, key, program, wait_ms })
}

/// Decodes the credentials of an external account binding. CAs print the key in either alphabet of base64.
pub fn external_key(id: &str, key: &str) -> Result<ExternalAccountKey, Problem> {
    let key = BASE64_URL_SAFE_NO_PAD
        .decode(key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_"));
    let fault = match key {
        _ if !(1..=MAX_URL_LEN).contains(&id.len()) || id.contains(char::is_whitespace) => {
            "identifier is not one word"
        }
        Ok(key) if (1..=MAX_URL_LEN).contains(&key.len()) => {
            return Ok(ExternalAccountKey::new(id.to_owned(), &key));
        }
        _ => "is not base64",
    };
    Err(Problem::new(
        format!("the EAB key {fault}"),
        "copy both values from your account at the CA",
    ))
}

fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

fn host(given: &str, uses_dns: bool) -> Result<String, Problem> {
    let host = given.trim();
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let domain = host.strip_prefix("*.").unwrap_or(&host);
    let (fault, hint) = if host.starts_with("*.") && !uses_dns {
        (
            "a wildcard, which HTTP-01 cannot validate",
            "add --dns-server and --dns-key, or --dns-program",
        )
    } else if domain.contains('*') {
        ("not a valid wildcard", "only the whole first label can be `*`, as in *.example.com")
    } else if domain.parse::<IpAddr>().is_ok() {
        ("an IP address", "use a DNS name that resolves to it")
    } else if !host.is_ascii() {
        ("not ASCII", "write an international name in its form with `xn--`")
    } else if !is_dns_name(domain) {
        ("not a host name", "write it without a scheme, port or path, for example www.example.com")
    } else {
        return Ok(host);
    };
    Err(Problem::new(format!("\"{}\" is {fault}", abridged(given, 100)), hint))
}

fn contact(given: &str) -> Result<String, Problem> {
    let address = given.strip_prefix("mailto:").unwrap_or(given);
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._+-='".contains(&byte);
    match address.split_once('@') {
        Some((user, domain))
            if (1..=64).contains(&user.len())
                && user.bytes().all(is_plain)
                && is_dns_name(domain) =>
        {
            Ok(address.to_owned())
        }
        _ => Err(Problem::new(
            format!("the contact \"{}\" is not an email address", abridged(given, 100)),
            "give one address, for example ops@example.com",
        )),
    }
}
