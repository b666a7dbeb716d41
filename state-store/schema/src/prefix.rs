//! Defines IP prefixes (RFC 4632), which consist of an address and a prefix length.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use bincode::{Decode, Encode};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// An IP prefix; the host bits are always zero.
#[derive(
    Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct Prefix {
    address: IpAddr,
    length: u8,
}

/// The reason why a text is not a valid prefix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PrefixError {
    /// The text does not have the form `ADDRESS/LENGTH`.
    #[error("`{0}` is not ADDRESS/LENGTH")]
    Syntax(String),
    /// The text is a range of addresses. The second value lists the prefixes that cover it.
    #[error("`{0}` is a range; write it as the prefixes {1}")]
    Range(String, String),
    /// The length does not fit the address family.
    #[error("prefix length {length} is larger than {max}")]
    Length {
        /// The length that was given.
        length: u8,
        /// The maximum length for the address family.
        max: u8,
    },
    /// Host bits are set.
    #[error("`{given}` has host bits set; did you mean `{suggestion}`?")]
    HostBits {
        /// The prefix as given.
        given: String,
        /// The prefix with its host bits cleared.
        suggestion: String,
    },
}

impl Prefix {
    /// Creates a prefix. Fails if the length is too large or if host bits are set.
    pub fn new(address: IpAddr, length: u8) -> Result<Prefix, PrefixError> {
        let max = Prefix::host(address).length;
        let net = IpNet::new(address, length).map_err(|_| PrefixError::Length { length, max })?;
        if net.network() != address {
            let (given, suggestion) = (net.to_string(), net.trunc().to_string());
            return Err(PrefixError::HostBits { given, suggestion });
        }
        Ok(Prefix { address, length })
    }

    /// Returns the prefix of the given `length` that contains `address`.
    pub fn containing(address: IpAddr, length: u8) -> Prefix {
        let length = length.min(Prefix::host(address).length);
        Prefix { address: IpNet::new_assert(address, length).network(), length }
    }

    /// Returns the prefix that contains only `address`.
    pub fn host(address: IpAddr) -> Prefix {
        Prefix { address, length: IpNet::from(address).prefix_len() }
    }

    /// Converts a prefix of IPv4-mapped addresses, such as `::ffff:192.0.2.0/120`, to the IPv4 prefix that it stands
    /// for. Other prefixes are returned unchanged.
    pub fn unmapped(self) -> Prefix {
        match self.address.to_canonical() {
            IpAddr::V4(address) if self.address.is_ipv6() && self.length >= 96 => {
                Prefix { address: address.into(), length: self.length - 96 }
            }
            _ => self,
        }
    }

    /// The first address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// The prefix length in bits.
    pub fn length(&self) -> u8 {
        self.length
    }

    /// Whether the prefix contains `address`.
    pub fn contains(&self, address: IpAddr) -> bool {
        IpNet::new(self.address, self.length).is_ok_and(|net| net.contains(&address))
    }

    /// Whether the two prefixes share an address.
    pub fn overlaps(&self, other: &Prefix) -> bool {
        self.contains(other.address) || other.contains(self.address)
    }

    /// The number of addresses in the prefix, saturating at `u64::MAX`.
    pub fn size(&self) -> u64 {
        let bits = if self.address.is_ipv4() { 32 } else { 128 } - u32::from(self.length);
        1u64.checked_shl(bits).unwrap_or(u64::MAX)
    }

    /// The addresses in the prefix, in order, up to `limit` of them.
    pub fn addresses(&self, limit: u64) -> impl Iterator<Item = IpAddr> + use<> {
        let (first, n) = (self.address, self.size().min(limit));
        (0..n).map(move |i| match first {
            IpAddr::V4(a) => IpAddr::V4((u32::from(a) + i as u32).into()),
            IpAddr::V6(a) => IpAddr::V6((u128::from(a) + u128::from(i)).into()),
        })
    }
}

/// Lists the prefixes that cover a range of the form `FIRST-LAST`.
fn prefixes_of_range(text: &str) -> Option<Vec<Prefix>> {
    let (first, last) = text.split_once('-')?;
    let subnets: ipnet::IpSubnets = match (first.trim().parse().ok()?, last.trim().parse().ok()?) {
        (IpAddr::V4(a), IpAddr::V4(b)) if a <= b => ipnet::Ipv4Subnets::new(a, b, 1).into(),
        (IpAddr::V6(a), IpAddr::V6(b)) if a <= b => ipnet::Ipv6Subnets::new(a, b, 1).into(),
        _ => return None,
    };
    Some(subnets.map(|subnet| Prefix::containing(subnet.addr(), subnet.prefix_len())).collect())
}

/// Parses a prefix, an address, or a range of the form `FIRST-LAST`.
pub fn parse_range(text: &str) -> Result<Vec<Prefix>, PrefixError> {
    prefixes_of_range(text).map_or_else(|| Ok(vec![text.parse()?]), Ok)
}

impl FromStr for Prefix {
    type Err = PrefixError;

    /// Parses `ADDRESS/LENGTH`. An `ADDRESS` without a length is parsed as a host prefix.
    fn from_str(text: &str) -> Result<Prefix, PrefixError> {
        let syntax = || PrefixError::Syntax(text.to_owned());
        if let Some(prefixes) = prefixes_of_range(text) {
            let prefixes = Vec::from_iter(prefixes.iter().map(Prefix::to_string));
            return Err(PrefixError::Range(text.to_owned(), prefixes.join(",")));
        }
        match text.split_once('/') {
            None => Ok(Prefix::host(text.parse().map_err(|_| syntax())?)),
            Some((address, length)) => Prefix::new(
                address.parse().map_err(|_| syntax())?,
                length.parse().map_err(|_| syntax())?,
            ),
        }
    }
}

impl TryFrom<String> for Prefix {
    type Error = PrefixError;
    fn try_from(text: String) -> Result<Prefix, PrefixError> {
        text.parse()
    }
}

impl From<Prefix> for String {
    fn from(prefix: Prefix) -> String {
        prefix.to_string()
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.length)
    }
}

impl fmt::Debug for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A list of prefixes. Such a list can be long, so its clones share their memory.
#[derive(Clone, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Prefix>", into = "Vec<Prefix>")]
pub struct PrefixList(Arc<[Prefix]>);

impl PartialEq for PrefixList {
    fn eq(&self, other: &PrefixList) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
    }
}

impl std::ops::Deref for PrefixList {
    type Target = [Prefix];

    fn deref(&self) -> &[Prefix] {
        &self.0
    }
}

impl From<Vec<Prefix>> for PrefixList {
    fn from(prefixes: Vec<Prefix>) -> PrefixList {
        PrefixList(prefixes.into())
    }
}

impl From<PrefixList> for Vec<Prefix> {
    fn from(list: PrefixList) -> Vec<Prefix> {
        list.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_bits_error_suggests_corrected_prefix() {
        let error = "10.1.2.3/24".parse::<Prefix>().unwrap_err();
        assert_eq!(
            error.to_string(),
            "`10.1.2.3/24` has host bits set; did you mean `10.1.2.0/24`?"
        );
    }

    #[test]
    fn prefix_reports_containment_overlap_and_size() {
        let p: Prefix = "10.1.2.0/24".parse().unwrap();
        assert!(p.contains("10.1.2.255".parse().unwrap()));
        assert!(!p.contains("10.1.3.0".parse().unwrap()));
        assert!(!p.contains("::".parse().unwrap()));
        assert!(p.overlaps(&"10.1.0.0/16".parse().unwrap()));
        assert!(!p.overlaps(&"10.2.0.0/16".parse().unwrap()));
        assert_eq!(p.size(), 256);
        assert_eq!("0.0.0.0/0".parse::<Prefix>().unwrap().size(), 1 << 32);
        assert!("0.0.0.0/0".parse::<Prefix>().unwrap().contains("255.1.1.1".parse().unwrap()));
    }
}
