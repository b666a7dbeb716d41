//! Finds the VIPs for which this director reaches no backend. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A VIP counts as unserved once it has had no healthy backend for this long, according to this director's own checks.
const UNSERVED_MS: u64 = 3_000;

/// The VIPs without a healthy backend, each with the time at which that condition began.
#[derive(Default)]
pub struct Unserved(BTreeMap<IpAddr, u64>);

impl Unserved {
    /// Records the VIPs that have no healthy backend now. Returns the VIPs for which this has lasted `UNSERVED_MS`.
    pub fn observe(&mut self, vips: impl Iterator<Item = IpAddr>, now_ms: u64) -> BTreeSet<IpAddr> {
        self.0 = vips.map(|vip| (vip, self.0.get(&vip).copied().unwrap_or(now_ms))).collect();
        self.0
            .iter()
            .filter(|(_, at_ms)| now_ms >= **at_ms + UNSERVED_MS)
            .map(|(vip, _)| *vip)
            .collect()
    }

    /// Whether [`Unserved::observe`] will return more VIPs later, even if its input stays the same.
    pub fn is_pending(&self, now_ms: u64) -> bool {
        self.0.values().any(|at_ms| now_ms < at_ms + UNSERVED_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vip_counts_after_three_uninterrupted_seconds() {
        let (mut unserved, vip) = (Unserved::default(), IpAddr::from([203, 0, 113, 1]));
        assert!(unserved.observe([vip].into_iter(), 0).is_empty());
        assert!(unserved.observe([].into_iter(), 1_000).is_empty() && !unserved.is_pending(1_000));
        assert!(
            unserved.observe([vip].into_iter(), 3_000).is_empty() && unserved.is_pending(5_999)
        );
        assert_eq!(unserved.observe([vip].into_iter(), 6_000), [vip].into());
        assert!(!unserved.is_pending(6_000));
    }
}
