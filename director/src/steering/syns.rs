//! Updates the XDP program's [plan](super::syn_plan) and SYN cookie key, and reads the program's SYN counters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};

use aya::Ebpf;
use aya::maps::{HashMap, MapData};
use zerocopy::IntoBytes;

use super::syn_plan::{Page, PageKey, Plan, SYN_LISTENERS, offset};
use super::{error_chain, map_shared_array, take};
use crate::counter_slots::CounterSlots;
use crate::syn_cookie::CookieKeys;
use crate::tables::ForwardingTables;
use crate::xdp::{SharedWords, XdpError};

/// The maps of `bpf/syn_defence.h`. The type has no `Debug` implementation, because it holds keys.
pub(crate) struct SynMaps {
    memory: SharedWords,
    counts: SharedWords,
    pages: HashMap<MapData, PageKey, Page>,
    installed_pages: BTreeMap<PageKey, Page>,
    /// For each listener in the plan, the number of SYNs that `report_counts` has already reported.
    reported: Vec<u64>,
    version: u64,
    plan: Plan,
    keys: Option<CookieKeys>,
    /// The tables from which the plan was built, and the indexes of the plan's listeners in those tables.
    source: Option<(Arc<ForwardingTables>, Vec<usize>)>,
}

impl SynMaps {
    pub(super) fn take(ebpf: &mut Ebpf, cpus: usize) -> Result<SynMaps, XdpError> {
        Ok(SynMaps {
            memory: map_shared_array(ebpf, "syn_plan", offset::END)?,
            counts: map_shared_array(ebpf, "syn_counts", cpus * SYN_LISTENERS)?,
            pages: take(ebpf, "syn_pages")?,
            installed_pages: BTreeMap::new(),
            reported: vec![0; SYN_LISTENERS],
            version: 0,
            plan: Plan::default(),
            keys: None,
            source: None,
        })
    }

    /// Adds the SYNs that the program has handled since the last call to their listeners' counts.
    pub(crate) fn report_counts(&mut self) {
        let Some((tables, defended)) = &self.source else { return };
        for (index, (position, reported)) in defended.iter().zip(&mut self.reported).enumerate() {
            let per_cpu = self.counts.get().iter().skip(index).step_by(SYN_LISTENERS);
            let total: u64 = per_cpu.map(|count| count.load(Relaxed)).sum();
            let new = total - std::mem::replace(reported, total);
            tables.listeners()[*position].flood.count_stateless(new);
        }
    }

    /// Updates the XDP program's plan (the listeners whose SYNs it handles) and its cookie key, if they have changed.
    /// The workers handle all SYNs during the write. If the write fails, they keep handling all SYNs until a later call
    /// succeeds.
    pub(crate) fn update(
        &mut self,
        tables: Arc<ForwardingTables>,
        keys: Option<CookieKeys>,
        counter_slots: &CounterSlots,
    ) -> Result<(), XdpError> {
        let listeners = tables.listeners();
        let is_defended = |at: &usize| keys.is_some() && listeners[*at].has_syns_in_xdp();
        let defended: Vec<_> =
            (0..listeners.len()).filter(is_defended).take(SYN_LISTENERS).collect();
        let is_same = |old: &(_, _)| Arc::ptr_eq(&old.0, &tables) && old.1 == defended;
        if self.keys == keys
            && self.source.as_ref().is_some_and(is_same)
            && self.plan.has_current_offers(&tables, &defended)
        {
            return Ok(());
        }
        let plan = Plan::new(&tables, counter_slots, &defended);
        if self.source.is_none() || self.keys != keys || self.plan != plan {
            self.write(offset::VERSION, 0u64.as_bytes());
            self.report_counts();
            self.source = None;
            if self.plan != plan {
                self.write(offset::LISTENERS, plan.listeners.as_bytes());
                self.write(offset::TARGETS, plan.targets.as_bytes());
                self.write(offset::SLOTS, plan.slots.as_bytes());
            }
            (self.plan, self.keys) = (plan, keys);
            let failed = |e| XdpError::Map { map: "syn_pages", reason: error_chain(&e) };
            self.write_pages().map_err(failed)?;
            if let Some(CookieKeys { keys, issues_second }) = keys.filter(|_| !defended.is_empty())
            {
                let [first, second] = keys[usize::from(issues_second)];
                let key_bit = u64::from(issues_second) << 7;
                self.write(offset::COOKIE_KEY, [first, second, key_bit].as_bytes());
                self.write(offset::HASH_KEY, &tables.cluster_keys().0.0);
                self.version += 1;
                self.write(offset::VERSION, self.version.as_bytes());
            }
        }
        self.source = Some((tables, defended));
        Ok(())
    }

    fn write(&self, offset: usize, bytes: &[u8]) {
        for (cell, chunk) in self.memory.get()[offset..].iter().zip(bytes.chunks(8)) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            cell.store(u64::from_ne_bytes(word), Release);
        }
    }

    fn write_pages(&mut self) -> Result<(), aya::maps::MapError> {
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
