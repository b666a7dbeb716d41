//! Fills the templates of BIRD's configuration, and reads the BGP sessions from a director's configuration.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use holdfast_config::{PeerSpec, PolicySpec, is_reserved_as};
use sha2::{Digest, Sha256};

use super::list;
use crate::failure::Failure;

/// The default interval of BFD packets on directors and routers.
pub const BFD_INTERVAL_MS: u32 = 100;

/// The permitted intervals. Below that range, scheduling delays would end BGP sessions.
const BFD_INTERVALS_MS: RangeInclusive<u32> = 20..=10_000;

/// The address from which BIRD connects to FRR on the same machine.
pub const LOCAL_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// The next hops in the BGP session with the local FRR. They are dummy addresses (RFC 7600, RFC 6666), because FRR
/// rejects its own addresses as next hops.
pub const LOCAL_NEXT_HOPS: [&str; 2] = ["192.0.0.8", "100::1"];

/// The BGP sessions of a director.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peering {
    pub peers: Vec<PeerSpec>,
    /// The directors' AS.
    pub local_as: u32,
    /// Whether the node file declares the peers. The director then learns its default routes from them.
    pub is_declared: bool,
}

impl Peering {
    /// Creates a `Peering` for routers that are configured in BIRD but not declared in the node file.
    pub fn undeclared(mut routers: Vec<IpAddr>, as_number: u32, local_as: u32) -> Peering {
        routers.sort();
        routers.dedup();
        let peer = |ip| PeerSpec { address: Some(ip), as_number, bfd: true, ..PeerSpec::default() };
        Peering { peers: routers.into_iter().map(peer).collect(), local_as, is_declared: false }
    }

    /// The routers' addresses. Peers without an address are omitted.
    pub fn routers(&self) -> Vec<IpAddr> {
        self.peers.iter().filter_map(|peer| peer.address).collect()
    }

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
        let only = |all: Vec<u32>| all.first().copied().filter(|n| all.iter().all(|m| m == n));
        Some(Peering::undeclared(routers, only(router_numbers)?, only(local_numbers)?))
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
pub fn fill(template: &str, values: &[(&str, String)], bfd_interval_ms: u32) -> String {
    let body = template.lines().skip_while(|line| line.starts_with('#'));
    let mut text: String = body.flat_map(|line| [line, "\n"]).collect();
    let common = [("LOG", "syslog".to_owned()), ("BFD_INTERVAL", format!("{bfd_interval_ms} ms"))];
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

/// Parses an interval of BFD packets.
pub fn bfd_interval(text: &str) -> Result<u32, String> {
    let ms = Some(crate::values::time(text)?).filter(|ms| BFD_INTERVALS_MS.contains(ms));
    ms.ok_or_else(|| "it must be from 20ms to 10s".to_owned())
}

/// The interval of BFD packets in a configuration of BIRD, or the default.
pub fn configured_bfd_interval(configuration: &str) -> u32 {
    let text = without_comments(configuration);
    let interval =
        || text.split_once("protocol bfd")?.1.split_once("{ interval ")?.1.split_once(';');
    interval()
        .and_then(|(value, _)| bfd_interval(&value.replace(' ', "")).ok())
        .unwrap_or(BFD_INTERVAL_MS)
}

/// Parses an AS number.
pub fn as_number(text: &str) -> Result<u32, String> {
    let hint = "it must be an AS number that is not reserved; 64512 to 65534 are for private use";
    text.parse().ok().filter(|number| !is_reserved_as(*number)).ok_or_else(|| hint.to_owned())
}

/// The prefix of the line that sets a BGP session's password.
pub const PASSWORD: &str = "  password ";

/// Extracts a password from the text of its file. Rejects characters that have a special meaning for BIRD or FRR.
pub fn password(path: &Path, text: &str) -> Result<String, Failure> {
    let text = crate::files::text(text.into(), &path.display().to_string())?;
    let text = text.trim();
    if (1..=80).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_graphic() && !"\"?\\".contains(c))
    {
        Ok(text.to_owned())
    } else {
        Err(Failure::error(
            format!("{} does not contain a usable password", path.display()),
            "write 1 to 80 ASCII characters into it, without spaces, `\"`, `?` or `\\`",
        ))
    }
}

/// Returns BIRD's BFD, multihop and password statements for either end of a BGP session. They replace the template's
/// `bfd on;`.
pub fn session_options(peer: &PeerSpec, local_as: u32, password: Option<&str>) -> String {
    let mut text = format!("  bfd {};\n", if peer.bfd { "on" } else { "off" });
    match peer.multihop {
        Some(hops) => text += &format!("  multihop {hops};\n"),
        None if peer.as_number == local_as => text += "  direct;\n",
        None => {}
    }
    text.extend(password.map(|password| format!("{PASSWORD}\"{password}\";\n")));
    text
}

/// Returns the BIRD filter statements that implement `policy` for a peer.
pub fn policy_rules(policy: &PolicySpec, peer: &PeerSpec) -> String {
    let add = |numbers: &Vec<u32>| {
        format!(
            "bgp_{}community.add(({})); ",
            if numbers.len() == 3 { "large_" } else { "" },
            list(numbers)
        )
    };
    let actions: String = if policy.excludes(peer) {
        "reject; ".into()
    } else {
        policy.communities.iter().map(add).collect()
    };
    let rule = |version: u8| {
        let prefixes =
            policy.prefixes.iter().filter(|prefix| prefix.address().is_ipv6() == (version == 6));
        let set = list(prefixes.map(|prefix| format!("{prefix}+")));
        (!set.is_empty() && !actions.is_empty()).then(|| {
            format!("  if proto = \"served{version}\" && net ~ [ {set} ] then {{ {actions}}}\n")
        })
    };
    [4, 6].into_iter().filter_map(rule).collect()
}

/// Adds the timers for multihop sessions to `protocol bfd`.
pub fn with_multihop_bfd(text: &str, bfd_interval_ms: u32) -> String {
    let timers = format!("  multihop {{ interval {bfd_interval_ms} ms; multiplier 3; }};\n");
    text.replace("protocol bfd {\n", &format!("protocol bfd {{\n{timers}"))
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
    fn bfd_interval_is_read_back() {
        let text = fill(include_str!("../../../deploy/bird/director.conf"), &[], 50);
        assert_eq!(configured_bfd_interval(&text), 50);
        assert_eq!(configured_bfd_interval(&with_multihop_bfd(&text, 50)), 50);
        assert_eq!(configured_bfd_interval(""), BFD_INTERVAL_MS);
        assert!(["50", "5ms", "1m", "-50ms"].iter().all(|text| bfd_interval(text).is_err()));
    }

    #[test]
    fn sessions_are_read_from_templates_and_not_from_comments() {
        let text = "\u{feff}# neighbor 192.0.2.9 as 1;\r\n/* local as 2;\r\n */ template bgp t { local as 65100; }\r\n\
                    protocol bgp b from t { neighbor 192.0.2.2 port 179 as 65000; } # x\r\n\
                    protocol bgp a from t {\r\n neighbor 192.0.2.1\r\n as 65000; }";
        let routers = vec![ip("192.0.2.1"), ip("192.0.2.2")];
        let expected = Peering::undeclared(routers, 65_000, 65_100);
        assert_eq!(Peering::parse(text), Some(expected));
        assert_eq!(Peering::parse(&text.replace("179 as 65000", "179 as 65001")), None);
        assert_eq!(Peering::parse(&text.replace("65100", "OUR_AS")), None);
        assert_eq!(Peering::parse("protocol device { }"), None);
    }
}
