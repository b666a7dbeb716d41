//! Fills the templates of BIRD's configuration, and reads the BGP sessions from a director's configuration.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

/// The interval of BFD packets on directors and routers.
pub const BFD_INTERVAL_MS: u32 = 100;

/// The BGP sessions of a director.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peering {
    /// The routers' addresses, sorted.
    pub routers: Vec<IpAddr>,
    pub router_as: u32,
    /// The directors' AS.
    pub local_as: u32,
}

impl Peering {
    /// Reads the `local` and `neighbor` statements of a configuration. Returns `None` unless they give literal
    /// addresses, one local AS and one AS for all routers.
    pub fn parse(configuration: &str) -> Option<Peering> {
        let text = without_comments(configuration);
        let (mut routers, mut router_numbers, mut local_numbers) = (vec![], vec![], vec![]);
        for statement in text.split([';', '{', '}']) {
            let words: Vec<&str> = statement.split_whitespace().collect();
            let as_number = words.windows(2).find(|pair| pair[0] == "as");
            match (words.as_slice(), as_number.map(|pair| pair[1].parse::<u32>())) {
                (["local", ..], Some(number)) => local_numbers.push(number.ok()?),
                (["neighbor", address, ..], Some(number)) => {
                    routers.push(address.parse().ok()?);
                    router_numbers.push(number.ok()?);
                }
                _ => {}
            }
        }
        routers.sort();
        routers.dedup();
        let only = |all: Vec<u32>| all.first().copied().filter(|n| all.iter().all(|m| m == n));
        Some(Peering { routers, router_as: only(router_numbers)?, local_as: only(local_numbers)? })
    }
}

/// Removes comments of both forms.
pub fn without_comments(configuration: &str) -> String {
    let (mut text, mut rest) = (String::new(), configuration);
    while let Some(start) = [rest.find('#'), rest.find("/*")].into_iter().flatten().min() {
        text += &rest[..start];
        text.push('\n');
        let end = if rest[start..].starts_with('#') { "\n" } else { "*/" };
        rest = rest[start..].split_once(end).map_or("", |(_, after)| after);
    }
    text + rest
}

/// Removes a template's opening comment, which explains the placeholders, and replaces each `@NAME@`. The values must
/// be addresses, numbers or validated names.
pub fn fill(template: &str, values: &[(&str, String)]) -> String {
    let body = template.lines().skip_while(|line| line.starts_with('#'));
    let mut text: String = body.flat_map(|line| [line, "\n"]).collect();
    let common = [("LOG", "syslog".to_owned()), ("BFD_INTERVAL", format!("{BFD_INTERVAL_MS} ms"))];
    for (name, value) in values.iter().chain(&common) {
        text = text.replace(&format!("@{name}@"), value);
    }
    text
}

/// The BGP identifier of a speaker with this address. An IPv6 address is hashed, because an identifier has 32 bits.
pub fn router_id(address: IpAddr) -> Ipv4Addr {
    match address {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => {
            let hash = Sha256::digest(address.octets());
            Ipv4Addr::new(10, hash[0], hash[1], hash[2])
        }
    }
}

/// Parses an AS number. The excluded numbers are reserved (RFC 6793, RFC 7300, RFC 7607).
pub fn as_number(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(0 | 23_456 | 65_535 | u32::MAX) | Err(_) => {
            Err("it must be an AS number that is not reserved; 64512 to 65534 are for private use"
                .to_owned())
        }
        Ok(number) => Ok(number),
    }
}

/// The path of BIRD's configuration on this machine, which differs between distributions.
pub fn default_path() -> PathBuf {
    let is_flat = !Path::new("/etc/bird").is_dir() && Path::new("/etc/bird.conf").exists();
    PathBuf::from(if is_flat { "/etc/bird.conf" } else { "/etc/bird/bird.conf" })
}

#[cfg(test)]
mod tests {
    use super::super::example::ip;
    use super::*;

    #[test]
    fn sessions_are_read_from_templates_and_not_from_comments() {
        let text = "\u{feff}# neighbor 192.0.2.9 as 1;\r\n/* local as 2;\r\n */ template bgp t { local as 65100; }\r\n\
                    protocol bgp b from t { neighbor 192.0.2.2 port 179 as 65000; } # x\r\n\
                    protocol bgp a from t {\r\n neighbor 192.0.2.1\r\n as 65000; }";
        let routers = vec![ip("192.0.2.1"), ip("192.0.2.2")];
        let expected = Peering { routers, router_as: 65_000, local_as: 65_100 };
        assert_eq!(Peering::parse(text), Some(expected));
        assert_eq!(Peering::parse(&text.replace("179 as 65000", "179 as 65001")), None);
        assert_eq!(Peering::parse(&text.replace("65100", "OUR_AS")), None);
        assert_eq!(Peering::parse("protocol device { }"), None);
    }
}
