//! Decides whether an XDP program in native mode can pass an interface's frames to AF_XDP sockets. Some drivers accept
//! the program and then drop every such frame without a counter, so a successful attachment proves nothing.

use super::Interface;

const NETDEV_XDP_ACT_BASIC: u64 = 1 << 0;
const NETDEV_XDP_ACT_REDIRECT: u64 = 1 << 1;

/// Drivers that run XDP programs but lack `XDP_REDIRECT`. The list is used if the kernel reports no XDP features, which
/// is the case before Linux 6.3 and with some drivers that are not part of the kernel.
const WITHOUT_REDIRECT: [&str; 3] = ["ixgbevf", "nfp", "nicvf"];

/// Whether native mode reaches the sockets of an interface.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NativeSupport {
    /// It does, provided that the driver accepts the program.
    Expected,
    /// It does now, but may stop at any time for this reason.
    Unreliable(&'static str),
    /// It does not, for this reason.
    Missing(&'static str),
}

impl NativeSupport {
    /// Examines an interface. Call this after disabling its offloads, on which a driver's XDP features may depend.
    pub(crate) fn of(interface: &Interface) -> NativeSupport {
        if interface.is_bond() {
            return NativeSupport::Missing("a bond does not support native XDP");
        }
        let features = super::redirect::features(interface.index()).ok();
        let has_lower = !interface.lower_interfaces().is_empty();
        NativeSupport::decide(features, interface.driver().as_deref(), has_lower)
    }

    fn decide(features: Option<u64>, driver: Option<&str>, has_lower: bool) -> NativeSupport {
        let redirects = match features.filter(|features| features & NETDEV_XDP_ACT_BASIC != 0) {
            Some(features) => features & NETDEV_XDP_ACT_REDIRECT != 0,
            None => driver.is_none_or(|name| !WITHOUT_REDIRECT.contains(&name)),
        };
        if has_lower {
            // A socket accepts only the frames of the device to which it is bound.
            NativeSupport::Missing("the interface's packets arrive on a lower interface")
        } else if !redirects {
            NativeSupport::Missing("the driver lacks XDP_REDIRECT, which AF_XDP requires")
        } else if driver == Some("hv_netvsc") {
            NativeSupport::Unreliable(
                "Hyper-V can add a virtual function, whose packets would be dropped in native mode",
            )
        } else {
            NativeSupport::Expected
        }
    }

    /// The reason not to try native mode, if any. `is_required` is whether the node file selects that mode.
    pub(crate) fn objection(self, is_required: bool) -> Option<&'static str> {
        match self {
            NativeSupport::Expected => None,
            NativeSupport::Unreliable(reason) => Some(reason).filter(|_| !is_required),
            NativeSupport::Missing(reason) => Some(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn native_mode_is_tried_only_if_it_reaches_sockets() {
        // The result is whether native mode is tried automatically, and whether it is tried on request.
        for (features, driver, has_lower, tried) in [
            (Some(0b111), Some("ice"), false, [true, true]),
            (None, Some("ice"), false, [true, true]),
            (Some(0), Some("ice"), false, [true, true]),
            (None, None, false, [true, true]),
            (Some(0b001), Some("unlisted"), false, [false, false]),
            (None, Some("ixgbevf"), false, [false, false]),
            (Some(0), Some("ixgbevf"), false, [false, false]),
            (Some(0b011), Some("ixgbevf"), false, [true, true]),
            (Some(0b111), Some("hv_netvsc"), true, [false, false]),
            (Some(0b111), Some("hv_netvsc"), false, [false, true]),
        ] {
            let support = NativeSupport::decide(features, driver, has_lower);
            let result = [false, true].map(|is_required| support.objection(is_required).is_none());
            assert_eq!(result, tried, "{features:?} {driver:?} {has_lower}");
        }
    }
}
