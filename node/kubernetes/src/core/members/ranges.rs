//! Divides the operator's address ranges into VIPs and LIPs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use holdfast_schema::prefix::Prefix;
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Pools {
    pub vips: Vec<Prefix>,
    pub lips: Vec<Prefix>,
}

/// Splits a prefix of several addresses.
fn halves(prefix: Prefix) -> [Prefix; 2] {
    let upper: IpAddr = match prefix.address() {
        IpAddr::V4(first) => {
            Ipv4Addr::from_bits(first.to_bits() | 1 << (31 - prefix.length())).into()
        }
        IpAddr::V6(first) => {
            Ipv6Addr::from_bits(first.to_bits() | 1 << (127 - prefix.length())).into()
        }
    };
    [prefix.address(), upper].map(|first| Prefix::containing(first, prefix.length() + 1))
}

impl Pools {
    /// Takes the LIPs from the end of each family's last range: one for each director, and one for a replacement.
    pub fn divide(ranges: &[Prefix], directors: usize) -> Result<Pools, String> {
        let mut pools = Pools::default();
        for (index, a) in ranges.iter().enumerate() {
            if let Some(b) = ranges[..index].iter().find(|b| a.overlaps(b)) {
                return Err(format!("the address ranges overlap in {b} and {a}"));
            }
        }
        for is_v4 in [true, false] {
            let mut rest =
                Vec::from_iter(ranges.iter().copied().filter(|p| p.address().is_ipv4() == is_v4));
            let (is_used, mut missing) = (!rest.is_empty(), directors + 1);
            while missing > 0
                && let Some(last) = rest.pop()
            {
                match last.address() {
                    _ if last.size() > 1 => rest.extend(halves(last)),
                    // Such an address may be the network or broadcast address of the LAN.
                    IpAddr::V4(address) if matches!(address.octets()[3], 0 | 255) => {}
                    _ => {
                        pools.lips.push(last);
                        missing -= 1;
                    }
                }
            }
            if is_used && rest.is_empty() {
                let (family, lips) = (if is_v4 { "IPv4" } else { "IPv6" }, directors + 1);
                return Err(format!(
                    "the {family} range leaves no address for Services, because {directors} directors need {lips} for themselves; \
                     widen it, or lower the number of directors"
                ));
            }
            pools.vips.extend(rest);
        }
        pools.lips.sort();
        Ok(pools)
    }
}
