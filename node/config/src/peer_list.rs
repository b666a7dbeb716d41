//! Parses a list of peers.
//!
//! Entries are separated by commas or lines. The default port is 7400, and `#` begins a comment.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// The peer port of an entry without one.
pub const DEFAULT_PORT: u16 = 7_400;

/// The longest list. It has room for the replacement of each member of the largest cluster.
pub const MAX_ENTRIES: usize = 512;

/// A listed machine.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Host {
    /// Its address.
    Address(IpAddr),
    /// Its host name, in lower case.
    Name(String),
}

/// The suffix of an entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Mark {
    /// `=drained`
    Drained,
    /// `=leaving`
    Leaving,
}

/// One item of a list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entry {
    /// The machine.
    pub host: Host,
    /// Its peer port.
    pub port: u16,
    /// The suffix.
    pub mark: Option<Mark>,
}

impl Entry {
    /// The entry as `HOST:PORT`.
    pub fn with_port(&self) -> String {
        match &self.host {
            Host::Address(ip) => SocketAddr::new(*ip, self.port).to_string(),
            Host::Name(name) => format!("{name}:{}", self.port),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            _ if self.port != DEFAULT_PORT => f.write_str(&self.with_port()),
            Host::Address(ip) => ip.fmt(f),
            Host::Name(name) => f.write_str(name),
        }?;
        match self.mark {
            None => Ok(()),
            Some(Mark::Drained) => f.write_str("=drained"),
            Some(Mark::Leaving) => f.write_str("=leaving"),
        }
    }
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    // A mistyped address is no name.
    name.split('.').all(is_label) && !name.chars().all(|c| c.is_ascii_digit() || c == '.')
}

fn parse_entry(item: &str) -> Result<Entry, &'static str> {
    let (machine, mark) = match item.split_once('=') {
        None => (item, None),
        Some((machine, "drained")) => (machine, Some(Mark::Drained)),
        Some((machine, "leaving")) => (machine, Some(Mark::Leaving)),
        Some(_) => return Err("may end only in `=drained` or `=leaving`"),
    };
    let (host, port) = if let Ok(address) = machine.parse::<SocketAddr>() {
        (Host::Address(address.ip()), Some(address.port()))
    } else if let Ok(ip) = machine.parse() {
        (Host::Address(ip), Some(DEFAULT_PORT))
    } else {
        let (name, port) = match machine.split_once(':') {
            Some((name, port)) => (name, port.parse().ok()),
            None => (machine, Some(DEFAULT_PORT)),
        };
        if !is_host_name(name) {
            return Err("is not an address or a host name with an optional port");
        }
        (Host::Name(name.to_ascii_lowercase()), port)
    };
    let port = port.filter(|port| (1..u16::MAX).contains(port));
    Ok(Entry { host, port: port.ok_or("needs a port from 1 to 65534")?, mark })
}

/// Parses items that are separated by commas or white space, and sorts them. A `#` begins a comment.
pub fn parse(list: &str) -> Result<Vec<Entry>, String> {
    let lines = list.trim_start_matches('\u{feff}').lines();
    let lines = lines.map(|line| line.split('#').next().unwrap_or_default());
    let items = lines.flat_map(|line| line.split(|c: char| c == ',' || c.is_whitespace()));
    let mut entries = Vec::<Entry>::new();
    for item in items.filter(|item| !item.is_empty()) {
        let entry = parse_entry(item).map_err(|fault| format!("{item:?} {fault}"))?;
        // A mistyped list of two would otherwise create a cluster of one.
        if entries.iter().any(|other| other.host == entry.host && other.port == entry.port) {
            return Err(format!("{item} is listed twice"));
        }
        if entries.len() == MAX_ENTRIES {
            return Err(format!("the list has more than {MAX_ENTRIES} machines"));
        }
        entries.push(entry);
    }
    if entries.is_empty() {
        return Err("the list is empty".to_owned());
    }
    if families(&entries).len() > 1 {
        return Err("the addresses must be of one family".to_owned());
    }
    entries.sort();
    Ok(entries)
}

/// For each family among the literal addresses, whether it is IPv4.
pub fn families(entries: &[Entry]) -> BTreeSet<bool> {
    let family = |entry: &Entry| match entry.host {
        Host::Address(ip) => Some(ip.is_ipv4()),
        Host::Name(_) => None,
    };
    entries.iter().filter_map(family).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_read_as_people_type_it() {
        let typed = "\u{feff}# rack 1, row 2\r\n LB2.example:7500, [2001:db8::1]:7400=leaving,\r\n";
        let items = Vec::from_iter(parse(typed).unwrap().iter().map(Entry::to_string));
        assert_eq!(items, ["2001:db8::1=leaving", "lb2.example:7500"]);
        for wrong in [
            ",",
            "192.0.2",
            "192.0.2.256",
            "lb1:port",
            "lb1:0",
            "lb1=off",
            "lb1,LB1:7400",
            "192.0.2.1:65535",
            "192.0.2.1/24",
            "192.0.2.1,2001:db8::1",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
