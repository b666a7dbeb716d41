//! Writes a [plan](super::plan) into the BPF program's maps.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Release;

use aya::Ebpf;
use aya::maps::{HashMap, MapData, MapError};
use holdfast_schema::bucket::BucketKey;
use zerocopy::IntoBytes;

use super::plan::{Page, PageKey, Plan, offset};
use super::{error_chain, map_shared_array, take};
use crate::xdp::{SharedWords, XdpError};

/// The maps that `PLAN` in `bpf/plan.h` declares.
pub(super) struct PlanMaps {
    memory: SharedWords,
    pages: HashMap<MapData, PageKey, Page>,
    pages_name: &'static str,
    installed_pages: BTreeMap<PageKey, Page>,
    version: u64,
    pub(super) plan: Plan,
}

impl PlanMaps {
    pub(super) fn take(
        ebpf: &mut Ebpf,
        name: &'static str,
        pages_name: &'static str,
    ) -> Result<PlanMaps, XdpError> {
        Ok(PlanMaps {
            memory: map_shared_array(ebpf, name, offset::END)?,
            pages: take(ebpf, pages_name)?,
            pages_name,
            installed_pages: BTreeMap::new(),
            version: 0,
            plan: Plan::default(),
        })
    }

    /// Leaves the plan's packets to the workers, until `resume` is called.
    pub(super) fn suspend(&self) {
        self.write(offset::VERSION, 0u64.as_bytes());
    }

    /// Replaces the plan, which must be suspended.
    pub(super) fn replace(&mut self, plan: Plan) -> Result<(), XdpError> {
        if self.plan != plan {
            self.write(offset::LISTENERS, plan.listeners.as_bytes());
            self.write(offset::TARGETS, plan.targets.as_bytes());
            self.write(offset::SLOTS, plan.slots.as_bytes());
            self.plan = plan;
        }
        let map = self.pages_name;
        self.write_pages().map_err(|error| XdpError::Map { map, reason: error_chain(&error) })
    }

    /// Lets the program use the plan, unless it is empty.
    pub(super) fn resume(&mut self, hash_key: &BucketKey) {
        if !self.plan.listeners.is_empty() {
            self.write(offset::HASH_KEY, &hash_key.0);
            self.version += 1;
            self.write(offset::VERSION, self.version.as_bytes());
        }
    }

    pub(super) fn write(&self, offset: usize, bytes: &[u8]) {
        for (cell, chunk) in self.memory.get()[offset..].iter().zip(bytes.chunks(8)) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            cell.store(u64::from_ne_bytes(word), Release);
        }
    }

    fn write_pages(&mut self) -> Result<(), MapError> {
        let obsolete =
            self.installed_pages.keys().filter(|key| !self.plan.pages.contains_key(*key));
        for key in obsolete.copied().collect::<Vec<_>>() {
            self.pages.remove(&key)?;
            self.installed_pages.remove(&key);
        }
        for (key, page) in &self.plan.pages {
            if self.installed_pages.get(key) != Some(page) {
                self.pages.insert(key, page, 0)?;
                self.installed_pages.insert(*key, *page);
            }
        }
        Ok(())
    }
}
