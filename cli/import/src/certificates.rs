//! Names the certificates and other files that the imported file refers to, and writes notes on how to store them.

use std::collections::{BTreeSet, HashMap};

use super::Class;
use super::build::Names;
use super::context::Context;
use super::statement::Origin;

/// The CA certificates that Debian trusts.
pub const SYSTEM_CA: &str = "/etc/ssl/certs/ca-certificates.crt";

/// Generic file names. A certificate in such a file is named after its folder.
const GENERIC_STEMS: [&str; 4] = ["fullchain", "cert", "tls", "chain"];

/// The number of host names that a note suggests for one ACME certificate.
const MAX_HOSTS: usize = 100;

#[derive(Default)]
pub struct Certificates {
    names: Names,
    by_arguments: HashMap<String, String>,
    hosts: HashMap<String, BTreeSet<String>>,
}

impl Certificates {
    /// The host names for which the imported file uses a certificate, as far as they are known.
    pub fn hosts(&self, name: &str) -> &BTreeSet<String> {
        static NONE: BTreeSet<String> = BTreeSet::new();
        self.hosts.get(name).unwrap_or(&NONE)
    }
}

impl Context<'_> {
    /// Returns the name of the certificate in these files. `hosts` are the names that it serves, if they are known.
    pub fn certificate(
        &mut self,
        origin: &Origin,
        chain: &str,
        key: &str,
        hosts: &[&str],
    ) -> String {
        let arguments = format!("--chain {} --key {}", quoted(chain), quoted(key));
        let name = self.stored(origin, chain, arguments.clone());
        let served = self.certificates.hosts.entry(name.clone()).or_default();
        served.extend(hosts.iter().map(|host| host.to_ascii_lowercase()));
        // The empty name stands for names that are not known.
        served.extend(hosts.is_empty().then(String::new));
        if let Some(lineage) = certbot_lineage(chain) {
            let hosts = hosts.iter().chain(hosts.is_empty().then_some(&lineage));
            let hosts = Vec::from_iter(hosts.take(MAX_HOSTS).map(|host| quoted(host))).join(",");
            let challenge = if hosts.contains('*') { " and the options of DNS-01" } else { "" };
            let hook = quoted(&format!("holdfast certificate replace {name} {arguments}"));
            let reason = format!(
                "certbot's renewals do not reach the cluster; either let the directors renew the certificate, with \
                 `--acme {hosts} --agree-terms`{challenge} in place of `--chain` and `--key`, or give certbot `--deploy-hook {hook}` \
                 and keep its challenges reachable (docs/how-to/certificates.md)"
            );
            self.note(origin, Class::LeftOut, reason);
        }
        name
    }

    /// Returns the name of the certificate in these files, which proxies present to servers.
    pub fn client_certificate(&mut self, origin: &Origin, chain: &str, key: &str) -> String {
        self.stored(
            origin,
            chain,
            format!("--chain {} --key {} --client", quoted(chain), quoted(key)),
        )
    }

    /// Returns the name of the CA in this file, with the revocation lists in the file `crl`.
    pub fn authority(&mut self, origin: &Origin, file: &str, crl: Option<&str>) -> String {
        let lists = crl.map(|crl| format!(" --crl {}", quoted(crl))).unwrap_or_default();
        let name = self.stored(origin, file, format!("--ca {}{lists}", quoted(file)));
        if crl.is_some() {
            let reason = format!(
                "the revocation list is stored with the CA `{name}`; replace that whenever the list is renewed, because an expired list refuses all certificates"
            );
            self.note(origin, Class::Approximated, reason);
        }
        name
    }

    /// Chooses a file name for `source` on the proxies, and adds a note that asks the operator to put the file there.
    /// The note begins with `task`.
    pub fn proxy_file(
        &mut self,
        origin: &Origin,
        source: &str,
        extension: &str,
        task: &str,
    ) -> String {
        let last = source.rsplit('/').next().unwrap_or_default();
        let stem =
            last.rsplit_once('.').filter(|_| !extension.is_empty()).map_or(last, |parts| parts.0);
        let stem = String::from_iter(stem.replace('.', "-").chars().take(32));
        let Certificates { names, by_arguments, .. } = &mut self.certificates;
        let name =
            by_arguments.entry(format!("file {source}")).or_insert_with(|| names.unique(&stem));
        let name = format!("{name}{extension}");
        self.note(
            origin,
            Class::File,
            format!("{task} to /etc/holdfast-proxy/{name} on every proxy"),
        );
        name
    }

    fn stored(&mut self, origin: &Origin, file: &str, arguments: String) -> String {
        let mut parts = file.rsplit('/').filter(|part| !part.is_empty());
        let last = parts.next().unwrap_or_default();
        let stem = [".pem", ".crt", ".cer"].iter().find_map(|end| last.strip_suffix(end));
        let wanted = match stem {
            Some(stem) if GENERIC_STEMS.contains(&stem) => parts.next().unwrap_or(stem),
            _ => stem.unwrap_or(last),
        };
        let Certificates { names, by_arguments, .. } = &mut self.certificates;
        let name =
            by_arguments.entry(arguments.clone()).or_insert_with(|| names.unique(wanted)).clone();
        let folder = match stem {
            Some(_) => "",
            None => {
                "; if this is a folder or a list, store each certificate and name all in the cluster file"
            }
        };
        let reason = format!("run `holdfast certificate add {name} {arguments}`{folder}");
        self.note(origin, Class::Certificate, reason);
        name
    }
}

/// Returns certbot's name for the certificate in a file, if certbot manages that file. It is usually the first host name.
fn certbot_lineage(file: &str) -> Option<&str> {
    let (folder, rest) = file.split_once("/live/").or_else(|| file.split_once("/archive/"))?;
    let name = rest
        .split_once('/')
        .filter(|_| folder.contains("letsencrypt") || folder.contains("certbot"))?
        .0;
    Some(name.rsplit_once("-000").map_or(name, |(name, _)| name))
}

/// Quotes a path, so that it stays one word when the command is pasted into a shell.
fn quoted(path: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    if path.chars().all(is_plain) && !path.is_empty() {
        path.to_owned()
    } else {
        format!("'{}'", path.replace('\'', "'\\''"))
    }
}
