//! Decides when a VIP with `no-backend = "withdraw"` is withdrawn, and when it returns. This module does no I/O.
//!
//! Each change moves the VIP's clients to another site and breaks their connections, so both directions are delayed.
//!
//! Each director times the delays itself, from the leader's health version. The directors thus act together without a
//! further message, and still act without a leader. A restarted director forgets its delays, so it may announce a
//! recovered VIP before the others. No probes are sent to a withdrawn VIP, because they would be lost or reach another
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The time for which a VIP must fail before it is withdrawn. It covers the first check of a replacement backend.
const WITHDRAW_AFTER_MS: u64 = 3_000;

/// The *hold* is the time for which a withdrawn VIP must be able to serve before it returns.
const FIRST_HOLD_MS: u64 = 10_000;

/// The longest hold. It is short, because no other site may be serving.
const MAX_HOLD_MS: u64 = 80_000;

/// The hold doubles if a VIP is withdrawn within this time of its return.
const FLAP_MEMORY_MS: u64 = 600_000;

/// Whether a VIP can serve new clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// No listener of the VIP has the key, so the VIP is always announced.
    Exempt,
    /// A listener has an available backend.
    Serving,
    /// No listener has an available backend.
    Failing,
}

#[derive(Clone, Copy, Default)]
struct Vip {
    is_withdrawn: bool,
    /// The time of the next withdrawal or return, unless the condition changes before.
    change_ms: Option<u64>,
    hold_ms: u64,
    returned_ms: Option<u64>,
}

impl Vip {
    fn advance(&mut self, is_failing: bool, now_ms: u64) {
        if is_failing == self.is_withdrawn {
            self.change_ms = None;
            return;
        }
        let delay_ms = if is_failing { WITHDRAW_AFTER_MS } else { self.hold_ms };
        if now_ms < *self.change_ms.get_or_insert(now_ms + delay_ms) {
            return;
        }
        self.change_ms = None;
        self.is_withdrawn = is_failing;
        if is_failing {
            let flaps = self.returned_ms.is_some_and(|at_ms| now_ms < at_ms + FLAP_MEMORY_MS);
            let doubled_ms = if flaps { 2 * self.hold_ms } else { 0 };
            self.hold_ms = doubled_ms.clamp(FIRST_HOLD_MS, MAX_HOLD_MS);
        } else {
            self.returned_ms = Some(now_ms);
        }
    }
}

/// The state of every VIP.
#[derive(Default)]
pub struct Withdrawals(BTreeMap<IpAddr, Vip>);

impl Withdrawals {
    /// Records the condition of all VIPs. A VIP that is new to this process begins as withdrawn unless it can serve, and
    /// its first announcement has no hold.
    pub fn observe(&mut self, vips: impl Iterator<Item = (IpAddr, Condition)>, now_ms: u64) {
        let before = std::mem::take(&mut self.0);
        for (address, condition) in vips {
            let is_failing = condition == Condition::Failing;
            let known = before.get(&address).filter(|_| condition != Condition::Exempt);
            let mut vip =
                known.copied().unwrap_or(Vip { is_withdrawn: is_failing, ..Vip::default() });
            vip.advance(is_failing, now_ms);
            self.0.insert(address, vip);
        }
    }

    /// The VIPs that are withdrawn.
    pub fn withdrawn(&self) -> BTreeSet<IpAddr> {
        self.0.iter().filter(|(_, vip)| vip.is_withdrawn).map(|(address, _)| *address).collect()
    }

    /// Whether a VIP will be withdrawn or return, even if its condition stays the same.
    pub fn is_pending(&self) -> bool {
        self.0.values().any(|vip| vip.change_ms.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::Condition::*;
    use super::*;

    /// Runs phases of a condition and its length in seconds. Returns the seconds at which the route changes.
    fn changes(phases: &[(Condition, usize)]) -> Vec<u64> {
        let mut withdrawals = Withdrawals::default();
        let mut changes = Vec::new();
        let conditions = phases.iter().flat_map(|(c, seconds)| std::iter::repeat_n(*c, *seconds));
        for (second, condition) in (0..).zip(conditions) {
            let before = withdrawals.withdrawn();
            let vips = [(IpAddr::from([203, 0, 113, 1]), condition)];
            withdrawals.observe(vips.into_iter(), 1_000 * second);
            let is_withdrawn = !withdrawals.withdrawn().is_empty();
            assert_eq!(withdrawals.is_pending(), is_withdrawn != (condition == Failing));
            if withdrawals.withdrawn() != before {
                changes.push(second);
            }
        }
        changes
    }

    #[test]
    fn short_gaps_and_short_recoveries_change_no_route() {
        assert!(changes(&[(Serving, 5), (Failing, 3)].repeat(20)).is_empty());
        assert_eq!(changes(&[(Serving, 10), (Failing, 5)].repeat(20)), [13]);
    }

    #[test]
    fn hold_doubles_until_the_vip_stays_up() {
        let mut phases = [(Serving, 90), (Failing, 10)].repeat(5);
        phases.extend([(Serving, 790), (Failing, 10), (Serving, 90)]);
        let returns = changes(&phases).into_iter().skip(1).step_by(2);
        assert_eq!(Vec::from_iter(returns), [110, 220, 340, 480, 580, 1_310]);
    }

    #[test]
    fn new_vip_is_announced_with_its_first_backend() {
        assert_eq!(changes(&[(Failing, 20), (Serving, 5)]), [0, 20]);
    }

    #[test]
    fn added_key_waits_and_removed_key_acts_at_once() {
        assert_eq!(changes(&[(Exempt, 5), (Failing, 10), (Exempt, 5)]), [8, 15]);
    }
}
