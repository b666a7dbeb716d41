//! Handles `--peers` and `--secret-file`, with which the daemon creates or joins the cluster by itself.
//!
//! Setup writes the list to `/etc/holdfast/peers`, starts the daemon, and does not wait for the other machines. Only
//! `--proxy` waits for the cluster, for up to `--timeout`.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::Path;

use holdfast_config::peer_list::{self, Entry};

use super::args::SetupArgs;
use super::files::{self, ENVIRONMENT};
use super::host::{HIDDEN_DIRS, Host, Root};
use crate::failure::Failure;
use crate::machine::Facts;

/// The shortest secret that the daemon accepts.
const MIN_SECRET_CHARACTERS: usize = 32;

/// The addresses or host names of all directors, each with an optional port. They are sorted, so that their order on the
/// command line changes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerList(Vec<Entry>);

impl PeerList {
    pub fn parse(text: &str) -> Result<PeerList, String> {
        peer_list::parse(text).map(PeerList)
    }

    /// The contents of the list's file.
    pub fn text(&self) -> String {
        self.0.iter().map(|entry| format!("{entry}\n")).collect()
    }

    /// Finds this machine's entry. `resolve` returns the addresses of `HOST:PORT`. The result is `None` if the entry may
    /// be a name that does not resolve yet.
    fn own_address(
        &self,
        is_own: impl Fn(IpAddr) -> bool,
        resolve: impl Fn(&str) -> Vec<SocketAddr>,
    ) -> Result<Option<SocketAddr>, Failure> {
        let resolved = Vec::from_iter(self.0.iter().map(|item| resolve(&item.with_port())));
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
