//! Combines the routes of the spine and the leaves, so that the measurements can treat them as a single router.

use std::collections::{BTreeMap, BTreeSet};

/// The routers and directors to which a route leads.
pub type Interfaces = BTreeSet<String>;

/// The next hops for each destination, by router.
#[derive(Default)]
pub struct Tables(BTreeMap<String, BTreeMap<String, Interfaces>>);

impl Tables {
    /// Records the next hops of `router` for `destination`. Returns the spine's next hops for that destination, and the
    /// directors to which those hops forward.
    pub fn set(&mut self, router: &str, destination: &str, mut hops: Interfaces) -> Interfaces {
        let routes = self.0.entry(destination.to_owned()).or_default();
        hops.retain(|hop| hop != crate::machine::DATA_INTERFACE);
        // Ignore an update that removes a leaf's last next hop. The spine still sends traffic to that leaf, so the
        // traffic counts as moved only when the spine's own route changes.
        if router == "r1" || !hops.is_empty() {
            routes.insert(router.to_owned(), hops);
        }
        let first = routes.get("r1").into_iter().flatten();
        first.clone().chain(first.filter_map(|leaf| routes.get(leaf)).flatten()).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn director_counts_while_the_spine_uses_its_leaf() {
        let mut tables = Tables::default();
        let mut set = |router, hops: &str| {
            Vec::from_iter(tables.set(router, "vip", hops.split(' ').map(String::from).collect()))
                .join(" ")
        };
        assert_eq!([set("r2", "d1 d4"), set("r3", "d2")], ["", ""]);
        assert_eq!(set("r1", "r2 r3"), "d1 d2 d4 r2 r3");
        assert_eq!(set("r2", "d1"), "d1 d2 r2 r3");
        assert_eq!(set("r2", "data0"), "d1 d2 r2 r3");
        assert_eq!(set("r1", "r3"), "d2 r3");
    }
}
