//! Keeps VIPs for their remaining sessions after a listener has changed its mode or backend group. No I/O.
//!
//! A VIP's *roles* are the flags `IS_VIP` (this machine replies from the VIP) and `IS_TUNNELLED` (the VIP's packets
//! arrive through tunnels). A role is *retiring* when the configuration no longer requires it, but existing sessions
//! may still need it.
//!
//! Directors forward a session in its original mode and to its original backend until the session has been idle for the
//! listener's idle timeout. If no packet has needed a role for that long, no session is left that uses the role.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use crate::desired::DesiredState;
use crate::maps::{IS_RETIRING, IS_TUNNELLED, IS_VIP};

/// The time at which each retiring role of a VIP was last seen in use. A restart of the daemon resets these times.
#[derive(Default)]
pub struct Retirement(BTreeMap<(IpAddr, u32), Instant>);

impl Retirement {
    /// Adds to `desired` the roles in `current` that sessions may still need, and returns those roles. `idle` lists the
    /// roles that no packet has needed since the last call.
    pub fn retain(
        &mut self,
        desired: &mut DesiredState,
        current: &BTreeMap<IpAddr, u32>,
        idle: &BTreeSet<(IpAddr, u32)>,
        now: Instant,
    ) -> BTreeSet<(IpAddr, u32)> {
        let previous = std::mem::take(&mut self.0);
        for (vip, roles) in current {
            // Sessions end with their listener, so a VIP without listeners is removed at once.
            let Some(timeout) = desired.idle_timeouts.get(vip) else { continue };
            let lost = roles & !desired.roles.get(vip).copied().unwrap_or(0);
            for role in [IS_VIP, IS_TUNNELLED].into_iter().filter(|role| lost & role != 0) {
                let key = (*vip, role);
                let used =
                    previous.get(&key).copied().filter(|_| idle.contains(&key)).unwrap_or(now);
                if now.duration_since(used) < *timeout {
                    self.0.insert(key, used);
                    *desired.roles.entry(*vip).or_default() |= role | IS_RETIRING;
                }
            }
        }
        self.0.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
    const BOTH: u32 = IS_VIP | IS_TUNNELLED;

    /// Simulates periodic calls of `retain` for a VIP that starts with both roles. The VIP's listener now needs only
    /// `role`, and has an idle timeout of 10 s. Each step consists of a time in seconds and the roles that packets have
    /// needed since the previous step. Returns the VIP's roles after each step.
    fn roles_after(role: u32, steps: &[(u64, u32)]) -> Vec<u32> {
        let (start, mut retirement) = (Instant::now(), Retirement::default());
        let (mut current, mut idle) = (BTreeMap::from([(VIP, BOTH)]), BTreeSet::new());
        let step = |(second, used): &(u64, u32)| {
            let mut desired = DesiredState {
                idle_timeouts: [(VIP, Duration::from_secs(10))].into(),
                ..DesiredState::default()
            };
            desired.roles.extend((role != 0).then_some((VIP, role)));
            idle.retain(|(_, role)| role & used == 0);
            idle = retirement.retain(
                &mut desired,
                &current,
                &idle,
                start + Duration::from_secs(*second),
            );
            current = desired.roles;
            current.get(&VIP).copied().unwrap_or(0)
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn vip_is_removed_after_idle_timeout() {
        let kept = BOTH | IS_RETIRING;
        let roles = roles_after(0, &[(0, 0), (9, BOTH), (18, 0), (19, 0), (20, BOTH)]);
        assert_eq!(roles, [kept, kept, kept, 0, 0]);
    }

    #[test]
    fn untunnelled_packets_do_not_keep_tunnel_role() {
        assert_eq!(roles_after(IS_VIP, &[(0, 0), (10, IS_VIP)]), [BOTH | IS_RETIRING, IS_VIP]);
    }

    #[test]
    fn vip_without_listener_is_removed_at_once() {
        let (mut desired, current) = (DesiredState::default(), [(VIP, BOTH)].into());
        let retiring =
            Retirement::default().retain(&mut desired, &current, &BTreeSet::new(), Instant::now());
        assert!(retiring.is_empty() && desired.roles.is_empty());
    }
}
