//! Decides whether native XDP suits an interface. Attaching the program is not a sufficient test. Some drivers accept
//! the program, but silently drop every frame that it redirects to a socket.

use super::{FrameLayout, Interface, MAX_QUEUES};

const NETDEV_XDP_ACT_BASIC: u64 = 1 << 0;
const NETDEV_XDP_ACT_REDIRECT: u64 = 1 << 1;

/// Drivers that run XDP programs but lack `XDP_REDIRECT`. The list is used if the kernel reports no XDP features, which
/// is the case before Linux 6.3 and with some drivers that are not part of the kernel.
const WITHOUT_REDIRECT: [&str; 3] = ["ixgbevf", "nfp", "nicvf"];

/// The drivers of hypervisors' cards.
const VIRTUAL: [&str; 7] = ["ena", "gve", "hv_netvsc", "mana", "vif", "virtio_net", "vmxnet3"];

/// Whether native XDP can deliver an interface's frames to its AF_XDP sockets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NativeSupport {
    /// Native XDP works, provided that the driver accepts the program.
    Expected,
    /// Native XDP works, but tc is better for the given reason.
    Inferior(&'static str),
    /// Native XDP does not work, for the given reason.
    Missing(&'static str),
}

impl NativeSupport {
    /// Examines an interface without changing it.
    pub(crate) fn of(interface: &Interface, layout: FrameLayout) -> NativeSupport {
        if interface.queues().is_some_and(|queues| queues.receive > MAX_QUEUES) {
            return NativeSupport::Missing("the card has more than 256 receive queues");
        }
        let features = super::redirect::features(interface.index()).ok();
        let has_lower = !interface.lower_interfaces().is_empty();
        let driver = interface.driver();
        NativeSupport::decide(features, driver.as_deref(), has_lower)
            .with_frames(driver.as_deref(), layout)
    }

    /// The fast lane reads only a frame's first buffer, which mlx5 leaves empty if frames can have several.
    fn with_frames(self, driver: Option<&str>, layout: FrameLayout) -> NativeSupport {
        match self {
            NativeSupport::Expected if driver == Some("mlx5_core") && layout.is_multi_buffer() => {
                NativeSupport::Inferior("with this driver and MTU, only this hook has a fast lane")
            }
            other => other,
        }
    }

    fn decide(features: Option<u64>, driver: Option<&str>, has_lower: bool) -> NativeSupport {
        let redirects = match features.filter(|features| features & NETDEV_XDP_ACT_BASIC != 0) {
            Some(features) => features & NETDEV_XDP_ACT_REDIRECT != 0,
            None => driver.is_none_or(|name| !WITHOUT_REDIRECT.contains(&name)),
        };
        if has_lower {
            // In native mode, the frames would not reach this interface's AF_XDP sockets, because a socket accepts only
            // frames that arrive on the device to which it is bound.
            NativeSupport::Missing("its packets arrive on a lower interface")
        } else if !redirects {
            NativeSupport::Missing("the driver lacks XDP_REDIRECT, which AF_XDP requires")
        } else if driver.is_none_or(|name| VIRTUAL.contains(&name)) {
            NativeSupport::Inferior("a virtual device keeps its offloads at this hook")
        } else {
            NativeSupport::Expected
        }
    }

    /// The reason not to try native mode, if any. `is_required` is true if the node file explicitly selects native
    /// mode.
    pub(crate) fn objection(self, is_required: bool) -> Option<&'static str> {
        match self {
            NativeSupport::Expected => None,
            NativeSupport::Inferior(reason) => Some(reason).filter(|_| !is_required),
            NativeSupport::Missing(reason) => Some(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mlx5_with_jumbo_frames_prefers_tc() {
        let prefers_tc = |driver, mtu| {
            NativeSupport::Expected
                .with_frames(Some(driver), FrameLayout::for_mtu(mtu))
                .objection(false)
                .is_some()
        };
        assert!(
            prefers_tc("mlx5_core", 9_000)
                && !prefers_tc("mlx5_core", 1_500)
                && !prefers_tc("ice", 9_000)
        );
    }

    #[test]
    fn native_mode_is_tried_only_if_it_reaches_sockets() {
        // `tried` holds two expectations: whether native mode is tried by default, and whether it is tried when the
        // node file selects it.
        for (features, driver, has_lower, tried) in [
            (Some(0b111), Some("ice"), false, [true, true]),
            (None, Some("ice"), false, [true, true]),
            (Some(0), Some("ice"), false, [true, true]),
            (None, None, false, [false, true]),
            (Some(0b111), Some("virtio_net"), false, [false, true]),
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
