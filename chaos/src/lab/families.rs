//! Selects the address families (IPv4, IPv6 or both) of a lab's listeners and traffic.

use std::net::{IpAddr, Ipv6Addr};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::plan::{Machine, VIPS};

/// IPv6 VIPs of the lab's own listeners.
pub const VIPS6: [Ipv6Addr; 2] = [vip6(0x10), vip6(0x11)];
/// Unused IPv6 VIPs, for listeners that users add.
pub const SPARE_VIPS6: [Ipv6Addr; 4] = [vip6(0x100), vip6(0x101), vip6(0x102), vip6(0x103)];
/// The prefix that contains all IPv6 VIPs.
pub const VIP_PREFIX6: &str = "2001:db8:1::/64";
/// The pool of IPv6 LIPs.
pub const LIP_POOL6: &str = "2001:db8:2::/122";

const fn vip6(last: u16) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, last)
}

/// How much of a lab's traffic uses IPv6. The IPv4 listeners always exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Families {
    /// IPv4 only, for VIPs, LIPs and backends
    #[default]
    Ipv4,
    /// A quarter of the connections use IPv6 VIPs, and every second backend is configured by its IPv6 address
    Both,
    /// All connections use IPv6 VIPs, and all backends are configured by their IPv6 addresses
    Ipv6,
}

impl Families {
    /// The VIPs of the lab's own listeners.
    pub fn vips(self) -> Vec<IpAddr> {
        let v6 = VIPS6.into_iter().filter(|_| self != Families::Ipv4).map(IpAddr::V6);
        VIPS.into_iter().map(IpAddr::V4).chain(v6).collect()
    }

    /// Returns the VIPs that the connections to one service use in turn. `index` selects the service's entry in
    /// [`VIPS`] and [`VIPS6`].
    pub fn vip_rotation(self, index: usize) -> Vec<IpAddr> {
        let (v4, v6) = (VIPS[index].into(), VIPS6[index].into());
        match self {
            Families::Ipv4 => vec![v4],
            Families::Both => vec![v4, v4, v4, v6],
            Families::Ipv6 => vec![v6],
        }
    }

    /// A backend's address in the cluster configuration.
    pub fn backend_address(self, machine: Machine) -> IpAddr {
        match self {
            Families::Both if machine.number.is_multiple_of(2) => machine.addr6().into(),
            Families::Ipv6 => machine.addr6().into(),
            _ => machine.addr().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::prefix::Prefix;

    use super::*;
    use crate::lab::plan::backend;

    #[test]
    fn dual_stack_mixes_vips_and_backends_of_both_families() {
        let both = Families::Both;
        assert_eq!(both.vip_rotation(1).iter().filter(|vip| vip.is_ipv6()).count(), 1);
        let is_ipv6 = |number| both.backend_address(backend(number)).is_ipv6();
        assert_eq!((is_ipv6(1), is_ipv6(2), is_ipv6(3)), (false, true, false));
        for families in [Families::Ipv4, both, Families::Ipv6] {
            let vips = families.vips();
            assert!(families.vip_rotation(0).iter().all(|vip| vips.contains(vip)));
        }
    }

    #[test]
    fn ipv6_vips_are_within_the_vip_prefix() {
        let prefix: Prefix = VIP_PREFIX6.parse().unwrap();
        assert!(VIPS6.into_iter().chain(SPARE_VIPS6).all(|vip| prefix.contains(vip.into())));
    }
}
