//! Assigns the IDs by which the fast lane refers to next hops.
//!
//! A generation is one assignment of IDs. A next hop keeps its ID even after its last route has gone, because
//! flow entries may still refer to it. Only when the IDs run out does a new generation start, which suspends all entries.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use ahash::RandomState;

use super::next_hops::{NextHop, NextHops};

pub(crate) const MAX_NEXT_HOP_IDS: usize = 32_768;

/// One generation of next-hop IDs.
#[derive(Debug)]
pub(crate) struct NextHopIds {
    generation: u32,
    ids: HashMap<NextHop, u16, RandomState>,
    hops: Vec<NextHop>,
}

impl NextHopIds {
    /// Assigns IDs to `hops`. The IDs of `before` are kept if possible.
    pub(super) fn new(hops: &NextHops, before: Option<&Arc<NextHopIds>>) -> Arc<NextHopIds> {
        let (mut all, generation) = match before {
            Some(hop_ids) => (hop_ids.hops.clone(), hop_ids.generation),
            None => {
                // Generation numbers are unique in the process, so two generations are never confused.
                static NEXT: AtomicU32 = AtomicU32::new(1);
                (Vec::new(), NEXT.fetch_add(1, Ordering::Relaxed))
            }
        };
        let mut new: Vec<NextHop> = hops.resolved_hops().collect();
        new.sort_unstable();
        new.dedup();
        let all_fit = new.len() <= MAX_NEXT_HOP_IDS;
        new.retain(|hop| before.is_none_or(|before| !before.ids.contains_key(hop)));
        match before {
            Some(hop_ids) if new.is_empty() => return hop_ids.clone(),
            // There are not enough IDs. Start a new generation, which frees the IDs of next hops that no longer exist.
            Some(_) if all.len() + new.len() > MAX_NEXT_HOP_IDS && all_fit => {
                return NextHopIds::new(hops, None);
            }
            _ => all.extend(new),
        }
        // Next hops beyond the limit get no ID, so their sessions are forwarded by a worker instead of the fast lane.
        all.truncate(MAX_NEXT_HOP_IDS);
        let ids = all.iter().copied().zip(0..).collect();
        Arc::new(NextHopIds { generation, ids, hops: all })
    }

    pub(crate) fn id(&self, hop: &NextHop) -> Option<(u16, u32)> {
        self.ids.get(hop).map(|id| (*id, self.generation))
    }

    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// The next hops, indexed by ID.
    pub(crate) fn hops(&self) -> &[NextHop] {
        &self.hops
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hop(n: u8) -> NextHop {
        NextHop { src_mac: [0; 6], dst_mac: [n; 6], mtu: 1500 }
    }

    fn hops(routes: &[(&str, Option<u8>)]) -> NextHops {
        NextHops::new(routes.iter().map(|(to, n)| (to.parse().unwrap(), n.map(hop))).collect())
    }

    #[test]
    fn generation_changes_only_when_ids_run_out() {
        let mut hop_ids = NextHopIds::new(&hops(&[]), None);
        for (mtu, is_kept) in [(1_400, true), (1_401, true), (1_402, false)] {
            let route = |n: u16| {
                let [high, low] = n.to_be_bytes();
                let hop = NextHop { src_mac: [0; 6], dst_mac: [2, 0, 0, 0, high, low], mtu };
                (format!("10.0.{high}.{low}/32").parse().unwrap(), Some(hop))
            };
            let hops = NextHops::new((0..12_000).map(route).collect());
            let next = NextHopIds::new(&hops, Some(&hop_ids));
            assert_eq!(next.generation() == hop_ids.generation(), is_kept);
            assert!(hops.resolved_hops().all(|hop| next.id(&hop).is_some()));
            hop_ids = next;
        }
    }

    #[test]
    fn ten_thousand_backends_get_an_id_for_each_address_family() {
        let route = |n: u32| {
            let [_, _, high, low] = (n / 2).to_be_bytes();
            let to = [format!("10.0.{high}.{low}/32"), format!("fd00::{n:x}/128")];
            let hop = NextHop {
                src_mac: [0; 6],
                dst_mac: [2, 0, 0, 0, high, low],
                mtu: 1_400 + n as u16 % 2,
            };
            (to[n as usize % 2].parse().unwrap(), Some(hop))
        };
        let hops = NextHops::new((0..20_000).map(route).collect());
        assert_eq!(NextHopIds::new(&hops, None).hops().len(), 20_000);
    }

    #[test]
    fn changed_routes_are_detected_and_keep_the_ids() {
        let before =
            hops(&[("0.0.0.0/0", Some(1)), ("10.0.0.0/8", None), ("10.0.0.1/32", Some(2))]);
        let hop_ids = NextHopIds::new(&before, None);
        for (after, same, case) in [
            (
                &[("0.0.0.0/0", Some(1)), ("10.0.0.0/8", None), ("10.0.0.1/32", Some(2))][..],
                true,
                "no change",
            ),
            (
                &[
                    ("0.0.0.0/0", Some(1)),
                    ("10.0.0.0/8", None),
                    ("10.0.0.1/32", Some(2)),
                    ("10.0.0.2/32", Some(3)),
                ],
                true,
                "neighbour added",
            ),
            (&[("0.0.0.0/0", Some(1)), ("10.0.0.1/32", Some(2))], true, "unusable route removed"),
            (
                &[("0.0.0.0/0", Some(9)), ("10.0.0.0/8", None), ("10.0.0.1/32", Some(2))],
                false,
                "another router",
            ),
            (&[("0.0.0.0/0", Some(1)), ("10.0.0.0/8", None)], false, "neighbour removed"),
            (
                &[
                    ("0.0.0.0/0", Some(1)),
                    ("10.0.0.0/8", None),
                    ("10.0.0.1/32", Some(2)),
                    ("192.0.2.0/24", Some(2)),
                ],
                false,
                "more specific route added",
            ),
            (
                &[
                    ("0.0.0.0/0", Some(1)),
                    ("10.0.0.0/8", None),
                    ("10.0.0.1/32", Some(2)),
                    ("fe80::1/128", Some(4)),
                ],
                true,
                "IPv6 route added",
            ),
        ] {
            let after = hops(after);
            let next = NextHopIds::new(&after, Some(&hop_ids));
            assert_eq!(after.preserves(&before), same, "{case}");
            assert_eq!(next.generation(), hop_ids.generation(), "{case}");
            for hop in after.resolved_hops() {
                let (id, _) = next.id(&hop).unwrap();
                assert_eq!(next.hops()[usize::from(id)], hop, "{case}");
                assert!(hop_ids.id(&hop).is_none_or(|(old, _)| old == id), "{case}");
            }
        }
    }
}
