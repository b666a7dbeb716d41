//! Keeps the drains that commands began when the configuration is replaced.
//!
//! A drain is *declared* if a whole configuration, such as a cluster file, began it. A later configuration may end a
//! declared drain, but no other. Drains are named `GROUP/BACKEND`, and that of a whole source `GROUP/SOURCE@*`.

use std::collections::{BTreeSet, HashMap};

use super::{ClusterSpec, DiscoverySpec, GroupSpec};
use crate::cluster::discovered_name;

/// A set of drains, by name.
pub type DrainNames = BTreeSet<String>;

impl ClusterSpec {
    /// All drains in this configuration.
    pub fn drains(&self) -> DrainNames {
        self.groups.iter().flat_map(GroupSpec::drains).collect()
    }

    /// Copies the drains that are not `declared` into `new`. Returns those that `new` lacked.
    pub fn keep_drains(&self, new: &mut ClusterSpec, declared: &DrainNames) -> DrainNames {
        let groups: HashMap<_, _> = self.groups.iter().map(|group| (&group.name, group)).collect();
        let mut kept = DrainNames::new();
        for group in &mut new.groups {
            if let Some(old) = groups.get(&group.name) {
                kept.append(&mut old.keep_drains(group, declared));
            }
        }
        kept
    }

    /// The drains that are declared once `new` has replaced this configuration.
    pub fn declared_drains_after(&self, new: &ClusterSpec, declared: &DrainNames) -> DrainNames {
        let drains = new.drains();
        if drains.is_empty() {
            return drains;
        }
        let mut undrained = ClusterSpec { groups: new.groups.clone(), ..Default::default() };
        for group in &mut undrained.groups {
            for backend in group.backends.iter_mut() {
                backend.draining = false;
            }
            for source in &mut group.discovery {
                source.draining = false;
                source.drained.clear();
            }
        }
        &drains - &self.keep_drains(&mut undrained, declared)
    }
}

impl GroupSpec {
    /// The name of a backend's drain.
    pub fn drain_name(group: &str, backend: &str) -> String {
        format!("{group}/{backend}")
    }

    fn source_drain_name(&self, source: &DiscoverySpec) -> String {
        GroupSpec::drain_name(&self.name, &format!("{}@*", source.name))
    }

    fn drains(&self) -> Vec<String> {
        let draining = self.backends.iter().filter(|backend| backend.draining);
        let mut drains: Vec<String> =
            draining.map(|backend| GroupSpec::drain_name(&self.name, &backend.name)).collect();
        for source in &self.discovery {
            drains.extend(source.draining.then(|| self.source_drain_name(source)));
            for (address, _) in source.drains() {
                let backend = discovered_name(&source.name, address);
                drains.push(GroupSpec::drain_name(&self.name, &backend));
            }
        }
        drains
    }

    /// Like [`ClusterSpec::keep_drains`]. A backend keeps its drain if it keeps its name or its address.
    pub fn keep_drains(&self, new: &mut GroupSpec, declared: &DrainNames) -> DrainNames {
        let name = |backend: &str| GroupSpec::drain_name(&self.name, backend);
        let held =
            self.backends.iter().filter(|b| b.draining && !declared.contains(&name(&b.name)));
        let by_name: HashMap<_, _> = held.clone().map(|backend| (&backend.name, backend)).collect();
        let by_address: HashMap<_, _> = held.map(|backend| (backend.address, backend)).collect();
        let mut kept = DrainNames::new();
        // Mutable access copies the shared list of backends, so it is avoided if no drain is held.
        if !by_name.is_empty() {
            for backend in new.backends.iter_mut().filter(|backend| !backend.draining) {
                if let Some(old) = by_name.get(&backend.name).or(by_address.get(&backend.address)) {
                    backend.draining = true;
                    backend.drain_deadline_ms = old.drain_deadline_ms;
                    kept.insert(name(&backend.name));
                }
            }
        }
        for source in &mut new.discovery {
            let Some(old) = self.discovery.iter().find(|old| old.name == source.name) else {
                continue;
            };
            let whole = self.source_drain_name(old);
            if old.draining && !source.draining && !declared.contains(&whole) {
                source.draining = true;
                kept.insert(whole);
            }
            for (address, deadline_ms) in old.drains() {
                let single = name(&discovered_name(&old.name, address));
                if source.drain_of(address).is_none() && !declared.contains(&single) {
                    source.drain(address, deadline_ms);
                    kept.insert(single);
                }
            }
        }
        kept
    }
}
