//! Decides whether native XDP works on an interface. Attaching the program is not a sufficient test. Some drivers accept
//! the program, but silently drop every frame that it redirects to a socket.
//!
//! With native XDP, the workers share a card's receive queues. With an MTU above 3,506, some drivers put no headers
//! into the first buffer of a frame (mlx5 with `rx_striding_rq on`). The workers forward all frames of such a driver,
//! and frames for a VIP or LIP that have a priority tag (VLAN 0) are dropped.

use super::{Interface, MAX_QUEUES};

const NETDEV_XDP_ACT_BASIC: u64 = 1 << 0;
const NETDEV_XDP_ACT_REDIRECT: u64 = 1 << 1;

/// Drivers that run XDP programs but lack `XDP_REDIRECT`. The list is used if the kernel reports no XDP features, which
/// is the case before Linux 6.3 and with some drivers that are not part of the kernel.
const WITHOUT_REDIRECT: [&str; 3] = ["ixgbevf", "nfp", "nicvf"];

/// The reason why native XDP cannot deliver an interface's frames to its AF_XDP sockets, if there is one.
pub(crate) fn native_obstacle(interface: &Interface) -> Option<&'static str> {
    let features = super::redirect::features(interface.index()).ok();
    if interface.queues().is_some_and(|queues| queues.receive > MAX_QUEUES) {
        Some("the card has more than 256 receive queues")
    } else if !interface.lower_interfaces().is_empty() {
        // A socket accepts only frames that arrive on the device to which it is bound.
        Some("its packets arrive on a lower interface")
    } else if !redirects(features, interface.driver().as_deref()) {
        Some("the driver lacks XDP_REDIRECT, which AF_XDP requires")
    } else {
        None
    }
}

fn redirects(features: Option<u64>, driver: Option<&str>) -> bool {
    match features.filter(|features| features & NETDEV_XDP_ACT_BASIC != 0) {
        Some(features) => features & NETDEV_XDP_ACT_REDIRECT != 0,
        None => driver.is_none_or(|name| !WITHOUT_REDIRECT.contains(&name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_features_override_the_list_of_drivers() {
        for (features, driver, expected) in [
            (Some(0b111), Some("ice"), true),
            (None, Some("ice"), true),
            (Some(0), Some("ice"), true),
            (None, None, true),
            (Some(0b001), Some("unlisted"), false),
            (None, Some("ixgbevf"), false),
            (Some(0), Some("ixgbevf"), false),
            (Some(0b011), Some("ixgbevf"), true),
        ] {
            assert_eq!(redirects(features, driver), expected, "{features:?} {driver:?}");
        }
    }
}
