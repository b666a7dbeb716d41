//! Chooses the holder of each address from the directors' tables. This module does no I/O.
//!
//! Directors that have the same tables make the same choice. Only the directors with the best offer are candidates.
//! Among them, the present holder keeps the address, unless a move spreads the VIPs more evenly.

use std::collections::BTreeMap;
use std::net::IpAddr;

use holdfast_admin::AddressKind;
use holdfast_node_os::netlink::routes::METRIC_BEST;
use holdfast_schema::cluster::DirectorId;

use super::heartbeat::Entry;

/// One director's state of all addresses.
pub type Table = BTreeMap<IpAddr, Entry>;

struct Candidates {
    kind: AddressKind,
    metric: u16,
    all: Vec<DirectorId>,
    holding: Vec<DirectorId>,
}

/// An address's kind, and whether it is an IPv6 address.
type Class = (AddressKind, bool);

/// The number of addresses of each class that have been given to each director.
#[derive(Default)]
struct Loads(BTreeMap<(Class, DirectorId), usize>);

impl Loads {
    fn of(&mut self, class: Class, director: DirectorId) -> &mut usize {
        self.0.entry((class, director)).or_default()
    }

    /// The load by which directors are compared. Each address family is spread by itself, because one family often has
    /// most of the traffic. The other family breaks ties.
    fn rank(&mut self, (kind, v6): Class, director: DirectorId) -> [usize; 2] {
        [v6, !v6].map(|v6| *self.of((kind, v6), director))
    }

    fn least(&mut self, class: Class, among: &[DirectorId]) -> Option<DirectorId> {
        among.iter().copied().min_by_key(|director| (self.rank(class, *director), *director))
    }
}

fn candidates(tables: &[(DirectorId, &Table)]) -> BTreeMap<IpAddr, Candidates> {
    let mut found = BTreeMap::new();
    for (director, table) in tables {
        for (address, entry) in *table {
            let Some(metric) = entry.offer else { continue };
            let none =
                || Candidates { kind: entry.kind, metric, all: Vec::new(), holding: Vec::new() };
            let best = found.entry(*address).or_insert_with(none);
            if metric < best.metric {
                *best = none();
            }
            if metric == best.metric {
                best.all.push(*director);
                best.holding.extend(entry.held.then_some(*director));
            }
        }
    }
    found
}

/// Returns the director that should hold each address. An address that no director offers to hold is absent.
pub fn assign(tables: &[(DirectorId, &Table)]) -> BTreeMap<IpAddr, DirectorId> {
    let candidates = candidates(tables);
    let (mut loads, mut holders) = (Loads::default(), BTreeMap::new());
    // The addresses without a choice come first, so that the others can even out the load.
    for has_choice in [false, true] {
        for (address, Candidates { kind, all, holding, .. }) in &candidates {
            let class = (*kind, address.is_ipv6());
            let among = if holding.is_empty() { all } else { holding };
            if (among.len() > 1) == has_choice
                && let Some(director) = loads.least(class, among)
            {
                *loads.of(class, director) += 1;
                holders.insert(*address, director);
            }
        }
    }
    // A director with a worse offer may lack sessions, so an even load is no reason to move an address to it.
    for (address, Candidates { kind, metric, all, .. }) in &candidates {
        let class = (*kind, address.is_ipv6());
        if u32::from(*metric) == METRIC_BEST
            && let Some(holder) = holders.get_mut(address)
        {
            *loads.of(class, *holder) -= 1;
            if let Some(least) = loads.least(class, all)
                && loads.rank(class, least) < loads.rank(class, *holder)
            {
                *holder = least;
            }
            *loads.of(class, *holder) += 1;
        }
    }
    holders
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes each director's metric and the VIPs that it holds, and returns the holders of VIPs 0 to `count - 1`.
    fn holders(count: u8, directors: &[(u16, &[u8])]) -> Vec<u32> {
        let table = |(metric, held): &(u16, &[u8])| -> Table {
            let (kind, offer) = (AddressKind::Vip, Some(*metric));
            let entry = |n| Entry { kind, offer, held: held.contains(&n), takes: 0, foreign: None };
            (0..count).map(|n| (IpAddr::from([10, 0, 0, n]), entry(n))).collect()
        };
        let tables: Vec<Table> = directors.iter().map(table).collect();
        let mut tables: Vec<_> = (1..).map(DirectorId).zip(&tables).collect();
        let chosen = assign(&tables);
        tables.reverse();
        assert_eq!(assign(&tables), chosen, "the order of the tables has no effect");
        chosen.values().map(|director| director.0).collect()
    }

    #[test]
    fn equal_directors_share_the_vips() {
        assert_eq!(holders(2, &[(100, &[]), (100, &[])]), [1, 2]);
        assert_eq!(holders(2, &[(100, &[0, 1]), (100, &[0, 1])]), [1, 2]);
    }

    #[test]
    fn each_family_is_spread_by_itself() {
        let spread = |addresses: &[(&str, u32)]| -> Vec<u32> {
            let table = |id: u32| -> Table {
                let (kind, offer) = (AddressKind::Vip, Some(100));
                let entry = |held| Entry { kind, offer, held, takes: 0, foreign: None };
                addresses.iter().map(|(ip, by)| (ip.parse().unwrap(), entry(*by == id))).collect()
            };
            let chosen = assign(&[(DirectorId(1), &table(1)), (DirectorId(2), &table(2))]);
            chosen.values().map(|director| director.0).collect()
        };
        assert_eq!(spread(&[("10.0.0.1", 1), ("fd00::1", 1)]), [2, 1]);
        let by_family = [("10.0.0.1", 1), ("10.0.0.2", 1), ("fd00::1", 2), ("fd00::2", 2)];
        assert_eq!(spread(&by_family), [2, 1, 1, 2]);
    }

    #[test]
    fn better_offer_beats_present_holder() {
        assert_eq!(holders(2, &[(900, &[0, 1]), (300, &[])]), [2, 2]);
    }

    #[test]
    fn only_necessary_addresses_move() {
        assert_eq!(holders(1, &[(100, &[]), (100, &[0])]), [2]);
        let joined = holders(6, &[(100, &[0, 1, 2]), (100, &[3, 4, 5]), (100, &[])]);
        assert_eq!(joined, [3, 1, 1, 3, 2, 2]);
        let failed = holders(6, &[(100, &[4, 5]), (100, &[2, 3])]);
        assert_eq!(failed, [1, 2, 2, 2, 1, 1]);
    }

    #[test]
    fn directors_without_leader_do_not_rebalance() {
        assert_eq!(holders(2, &[(300, &[0, 1]), (300, &[])]), [1, 1]);
    }
}
