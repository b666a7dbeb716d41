//! Chooses the source ports for the burst of connections that is opened just before a fault. The ports are chosen so
//! that the router sends enough of the connections to the directors that the fault targets. Connections to other
//! directors are called bystanders.

use std::collections::BTreeSet;

use super::clients::ReservedPort;
use super::verdict::MIN_YOUNG_MOVED;

/// The burst starts this many milliseconds before the fault. At the fault, all connections of the burst are therefore
/// younger than `replicate-after`, the age at which sessions are replicated.
pub const BEFORE_MS: u64 = 2_900;
/// The duration of the burst, in milliseconds. The burst continues past the fault, so that some connections are only
/// milliseconds old when the fault occurs.
pub const DURATION_MS: u64 = 3_400;

/// The default number of young connections that are opened just before a fault. It ensures that well over a thousand
/// young connections are open at the time of the fault.
pub const DEFAULT_YOUNG: u32 = 1_920;

/// The maximum number of sockets bound at a time.
const MAX_SOCKETS: u32 = 16_000;

/// The number of connections in a burst.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BurstSize {
    /// The number of connections to the targeted directors.
    pub hit: usize,
    /// The number of connections to other directors.
    pub bystanders: usize,
}

/// The settings for the young connections of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct YoungLoad {
    /// The size of the burst before a crash.
    pub burst: BurstSize,
    /// The size of the burst before a planned change, or before a fault that stops no director.
    pub planned: BurstSize,
    /// The number of young connections that must change director in a crash for the run to be conclusive.
    pub needed: u64,
    /// The background rate of young connections per second.
    pub per_second: u32,
}

impl YoungLoad {
    /// The demo's settings, with `count` connections on the failing director.
    pub fn for_demo(count: u32) -> YoungLoad {
        YoungLoad {
            planned: BurstSize { hit: 0, bystanders: 0 },
            per_second: 20,
            ..YoungLoad::for_matrix(count)
        }
    }

    /// The settings for the fault matrix, which tests every fault. Here planned changes are also preceded by a burst.
    pub fn for_matrix(count: u32) -> YoungLoad {
        let size = count as usize;
        YoungLoad {
            burst: BurstSize { hit: size, bystanders: size / 4 },
            planned: BurstSize { hit: size / 4, bystanders: size / 4 },
            // Not the whole burst counts as young: a seventh of it is opened after the fault, and some connections are
            // too new at the fault (under 50 ms).
            needed: (u64::from(count) * 5 / 7).min(MIN_YOUNG_MOVED),
            per_second: 40,
        }
    }
}

impl BurstSize {
    /// Returns the number of ports to try, so that enough of them are routed to the targeted directors. `targets` is
    /// the number of targeted directors, and `serving` is the number of all serving directors.
    pub fn candidates(&self, targets: usize, serving: usize) -> u32 {
        let hit = if targets == 0 { self.hit } else { (self.hit * serving).div_ceil(targets) };
        // Unless all directors are targeted, the ports that miss the targets supply the bystanders. Add a 10% margin.
        (hit.max(self.hit + self.bystanders) * 11 / 10 + 16) as u32
    }
}

/// Counts the `ports` that are routed to a targeted director.
fn hits(ports: &[ReservedPort], targets: &BTreeSet<String>) -> usize {
    ports.iter().filter(|p| targets.contains(&p.director)).count()
}

/// Returns the number of ports to try next, if too few of `ports` reach the targets. This can happen when an earlier
/// burst had the same target. Most ports of that burst led to the target, and they stay unavailable for a minute.
pub fn retry_count(
    ports: &[ReservedPort],
    targets: &BTreeSet<String>,
    size: BurstSize,
) -> Option<u32> {
    let (tried, hit) = (ports.len(), hits(ports, targets));
    let wanted = tried * size.hit * 11 / 10 / hit.max(1) + 16;
    let few = (1..size.hit).contains(&hit) && tried < MAX_SOCKETS as usize;
    few.then_some((wanted as u32).min(MAX_SOCKETS))
}

/// Picks the requested numbers of targeted and bystander ports. It takes the first ones in `ports`, whose order is
/// unrelated to the router's hash.
pub fn pick(
    ports: Vec<ReservedPort>,
    targets: &BTreeSet<String>,
    size: BurstSize,
) -> Vec<ReservedPort> {
    let (hit, others): (Vec<ReservedPort>, Vec<ReservedPort>) =
        ports.into_iter().partition(|p| targets.contains(&p.director));
    // If the fault has no target, all connections are bystanders.
    let bystanders = if targets.is_empty() { size.hit + size.bystanders } else { size.bystanders };
    let mut chosen: Vec<ReservedPort> =
        hit.into_iter().take(size.hit).chain(others.into_iter().take(bystanders)).collect();
    // Shuffle, so that both targeted connections and bystanders occur at all ages.
    chosen.sort_by_key(|p| u32::from(p.local.port()).wrapping_mul(0x9e37_79b9));
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(count: u16, directors: u16) -> Vec<ReservedPort> {
        let port = |n: u16| ReservedPort {
            client: 0,
            local: std::net::SocketAddr::new([10, 72, 1, 2].into(), 40_000 + n),
            director: format!("d{}", 1 + n % directors),
        };
        (0..count).map(port).collect()
    }

    #[test]
    fn enough_ports_reach_targeted_directors() {
        let size = BurstSize { hit: 100, bystanders: 50 };
        for (targets, serving) in [(1, 3), (1, 4), (2, 5), (3, 3)] {
            let candidates = size.candidates(targets, serving) as u16;
            let names = (1..=targets).map(|n| format!("d{n}")).collect();
            let chosen = pick(ports(candidates, serving as u16), &names, size);
            let hit = chosen.iter().filter(|p| names.contains(&p.director)).count();
            assert_eq!(hit, 100, "{targets} of {serving}");
            let others = if targets == serving { 0 } else { 50 };
            assert_eq!(chosen.len() - hit, others, "{targets} of {serving}");
        }
    }

    #[test]
    fn default_burst_requires_thousand_moved_connections() {
        assert_eq!(YoungLoad::for_demo(DEFAULT_YOUNG).needed, 1_000);
        assert_eq!(YoungLoad::for_matrix(280).needed, 200);
    }

    #[test]
    fn more_ports_are_tried_if_too_few_reach_targets() {
        let size = BurstSize { hit: 1_000, bystanders: 250 };
        let names = BTreeSet::from(["d1".to_owned()]);
        assert_eq!(
            retry_count(&ports(4_000, 4), &names, size),
            None,
            "enough ports reach the target"
        );
        assert_eq!(retry_count(&ports(4_000, 5), &names, size), Some(5_516));
        assert_eq!(retry_count(&ports(4_000, 80), &names, size), Some(MAX_SOCKETS));
        assert_eq!(
            retry_count(&ports(16_000, 80), &names, size),
            None,
            "the socket limit has been reached"
        );
        assert_eq!(
            retry_count(&ports(4_000, 4), &BTreeSet::new(), size),
            None,
            "the step has no target"
        );
    }

    #[test]
    fn targeted_and_bystander_ports_are_interleaved() {
        let size = BurstSize { hit: 100, bystanders: 100 };
        let names = BTreeSet::from(["d1".to_owned()]);
        let chosen = pick(ports(600, 3), &names, size);
        let early = chosen[..100].iter().filter(|p| p.director == "d1").count();
        assert!((30..70).contains(&early), "{early}");
    }

    #[test]
    fn fault_without_target_accepts_any_port() {
        let size = BurstSize { hit: 40, bystanders: 80 };
        let chosen = pick(ports(size.candidates(0, 3) as u16, 3), &BTreeSet::new(), size);
        assert_eq!(chosen.len(), 120);
    }
}
