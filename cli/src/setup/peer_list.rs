//! Handles `--peers` and `--secret-file`, with which the daemon creates or joins the cluster by itself.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::Path;

use holdfast_schema::access_token::check_address;

use super::args::SetupArgs;
use super::files::{self, ENVIRONMENT};
use super::host::{HIDDEN_DIRS, Host, Root};
use super::settings::DEFAULT_PORT;
use crate::failure::Failure;
use crate::machine::Facts;
use crate::values;

/// The shortest secret that the daemon accepts.
const MIN_SECRET_CHARACTERS: usize = 32;

/// The addresses or host names of all directors, each with an optional port. They are sorted, so that their order on the
/// command line changes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerList(Vec<String>);

/// An entry as `HOST:PORT`, without its suffix.
fn with_port(item: &str) -> String {
    let item = item.strip_suffix("=drained").or(item.strip_suffix("=leaving")).unwrap_or(item);
    match item.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT).to_string(),
        Err(_) if item.contains(':') => item.to_owned(),
        Err(_) => format!("{item}:{DEFAULT_PORT}"),
    }
}

impl PeerList {
    pub fn parse(text: &str) -> Result<PeerList, String> {
        let uncommented = text.lines().map(|line| line.split('#').next().unwrap_or_default());
        let items = uncommented.flat_map(values::list_items).map(str::to_ascii_lowercase);
        let mut items = Vec::from_iter(items);
        items.sort();
        let mut seen = Vec::new();
        let mut families = Vec::new();
        for item in &items {
            let full = with_port(item);
            let address = full.parse::<SocketAddr>().ok();
            let is_numeric =
                full.bytes().all(|byte| byte.is_ascii_digit() || b".:".contains(&byte));
            if check_address(&full).is_err()
                || is_numeric && address.is_none()
                || full.ends_with(":65535")
            {
                return Err(format!(
                    "{item:?} is not an address or a host name with an optional port"
                ));
            }
            if seen.contains(&full) {
                return Err(format!("{item} is listed twice"));
            }
            seen.push(full);
            families.extend(address.map(|address| address.is_ipv4()));
        }
        if families.contains(&true) && families.contains(&false) {
            return Err("list addresses of one family".to_owned());
        }
        if items.is_empty() {
            return Err("list at least this machine".to_owned());
        }
        Ok(PeerList(items))
    }

    /// The contents of the list's file.
    pub fn text(&self) -> String {
        self.0.join("\n") + "\n"
    }

    /// Finds this machine's entry. `resolve` returns the addresses of `HOST:PORT`. The result is `None` if the entry may
    /// be a name that does not resolve yet.
    fn own_address(
        &self,
        is_own: impl Fn(IpAddr) -> bool,
        resolve: impl Fn(&str) -> Vec<SocketAddr>,
    ) -> Result<Option<SocketAddr>, Failure> {
        let resolved = Vec::from_iter(self.0.iter().map(|item| resolve(&with_port(item))));
        let own = resolved.iter().flatten().find(|address| is_own(address.ip()));
        if own.is_none() && resolved.iter().all(|addresses| !addresses.is_empty()) {
            return Err(Failure::usage(
                "--peers has no address of this machine; nothing was changed",
                "list every director, including this one",
            ));
        }
        Ok(own.copied())
    }
}

/// Ignores loopback addresses, which /etc/hosts often has for the machine's own name.
fn resolve(entry: &str) -> Vec<SocketAddr> {
    let addresses = entry.to_socket_addrs().into_iter().flatten();
    addresses.filter(|address| !address.ip().is_loopback()).collect()
}

/// Whether the daemon creates or joins the cluster by itself, because this run or an earlier one gave it a list.
pub fn applies(args: &SetupArgs, host: &Host) -> bool {
    let uses_tokens = args.join.is_some() || args.new_cluster || args.invite.is_some();
    args.peer_list.is_some() || !uses_tokens && host.file(ENVIRONMENT).is_some_and(files::has_list)
}

/// Checks the list and the secret, and takes the defaults of a new director's name, address and port from them. A member
/// needs neither its own entry nor a readable secret.
pub fn complete(
    args: &mut SetupArgs,
    root: &Root,
    facts: &Facts,
    host: &Host,
) -> Result<(), Failure> {
    let (Some(list), Some(secret_file)) = (&args.peer_list, &args.secret_file) else {
        return Ok(());
    };
    if host.is_member {
        return Ok(());
    }
    check_secret(root, secret_file)?;
    let is_own = |ip| facts.owner_of(ip).is_some() && args.address.is_none_or(|given| given == ip);
    if let Some(own) = list.own_address(is_own, resolve)? {
        if args.port.is_some_and(|port| port != own.port()) {
            let message = format!("--peers lists this machine as {own}; nothing was changed");
            return Err(Failure::usage(message, "omit --port, and add the port to the list"));
        }
        args.address = Some(own.ip());
        args.port = Some(own.port());
    }
    args.name_from_host = args.name.is_none();
    Ok(())
}

/// Parses the value of `--secret-file`.
pub fn secret_path(text: &str) -> Result<std::path::PathBuf, String> {
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    if !files::is_plain_path(&path) {
        return Err("the path may have only letters, digits and /._+-".to_owned());
    }
    match HIDDEN_DIRS.iter().find(|hidden| path.starts_with(hidden)) {
        Some(hidden) => Err(format!("the daemon cannot read {hidden}; use /etc/holdfast/secret")),
        None => Ok(path),
    }
}

fn check_secret(root: &Root, path: &Path) -> Result<(), Failure> {
    let text = crate::files::read(&root.locate(path))?;
    let secret = text.trim();
    if secret.len() >= MIN_SECRET_CHARACTERS && !secret.contains(char::is_whitespace) {
        return Ok(());
    }
    Err(Failure::usage(
        format!(
            "{} must hold at least {MIN_SECRET_CHARACTERS} random characters without spaces",
            path.display()
        ),
        "give all directors the same output of `openssl rand -hex 32`",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_sorted_and_faults_are_named() {
        let list =
            PeerList::parse("\u{feff}LB2.example.org:7500, 192.0.2.11=leaving, # old\r\n").unwrap();
        assert_eq!(list.text(), "192.0.2.11=leaving\nlb2.example.org:7500\n");
        for bad in [
            ",",
            "192.0.2.256",
            "a:0",
            "a:b",
            "a/24",
            "a=gone",
            "a,a:7400",
            "192.0.2.1,2001:db8::1",
        ] {
            assert!(PeerList::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn machine_must_be_listed_unless_a_name_is_unknown() {
        let own = |list: &str| {
            let is_own = |ip| ip == IpAddr::from([192, 0, 2, 11]);
            let resolve = |entry: &str| Vec::from_iter(entry.parse());
            PeerList::parse(list).unwrap().own_address(is_own, resolve).ok()
        };
        assert_eq!(own("192.0.2.10,192.0.2.11:7500"), Some("192.0.2.11:7500".parse().ok()));
        assert_eq!(own("192.0.2.10,lb1"), Some(None));
        assert_eq!(own("192.0.2.10"), None);
    }
}
