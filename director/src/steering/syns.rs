//! Updates the XDP program's [plan](super::plan) and SYN cookie key, and reads the program's SYN counters.
//!
//! The plan has room for 4,096 backends and 524,288 Maglev slots. Workers handle the SYNs of the listeners that do not
//! fit, and of those with `mss` or `fast-lane = false`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use aya::Ebpf;
use zerocopy::IntoBytes;

use super::map_shared_array;
use super::plan::{PLAN_LISTENERS, Plan, offset};
use super::plan_maps::PlanMaps;
use crate::counter_slots::CounterSlots;
use crate::syn_cookie::CookieKeys;
use crate::tables::ForwardingTables;
use crate::xdp::{SharedWords, XdpError};

/// The maps of `bpf/syn_defence.h`. The type has no `Debug` implementation, because it holds keys.
pub(crate) struct SynMaps {
    maps: PlanMaps,
    counts: SharedWords,
    /// For each listener in the plan, the number of SYNs that `report_counts` has already reported.
    reported: Vec<u64>,
    keys: Option<CookieKeys>,
    /// The tables from which the plan was built, and the indexes of the plan's listeners in those tables.
    source: Option<(Arc<ForwardingTables>, Vec<usize>)>,
}

impl SynMaps {
    pub(super) fn take(ebpf: &mut Ebpf, cpus: usize) -> Result<SynMaps, XdpError> {
        Ok(SynMaps {
            maps: PlanMaps::take(ebpf, "syn_plan", "syn_pages")?,
            counts: map_shared_array(ebpf, "syn_counts", cpus * PLAN_LISTENERS)?,
            reported: vec![0; PLAN_LISTENERS],
            keys: None,
            source: None,
        })
    }

    /// Adds the SYNs that the program has handled since the last call to their listeners' counts.
    pub(crate) fn report_counts(&mut self) {
        let Some((tables, defended)) = &self.source else { return };
        for (index, (position, reported)) in defended.iter().zip(&mut self.reported).enumerate() {
            let per_cpu = self.counts.get().iter().skip(index).step_by(PLAN_LISTENERS);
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
            (0..listeners.len()).filter(is_defended).take(PLAN_LISTENERS).collect();
        let is_same = |old: &(_, _)| Arc::ptr_eq(&old.0, &tables) && old.1 == defended;
        if self.keys == keys
            && self.source.as_ref().is_some_and(is_same)
            && self.maps.plan.has_current_offers(&tables, &defended)
        {
            return Ok(());
        }
        let plan = Plan::for_syns(&tables, counter_slots, &defended);
        if self.source.is_none() || self.keys != keys || self.maps.plan != plan {
            self.maps.suspend();
            self.report_counts();
            self.source = None;
            self.keys = keys;
            self.maps.replace(plan)?;
            if let Some(CookieKeys { keys, issues_second }) = keys {
                let [first, second] = keys[usize::from(issues_second)];
                let key_bit = u64::from(issues_second) << 7;
                self.maps.write(offset::COOKIE_KEY, [first, second, key_bit].as_bytes());
                self.maps.resume(tables.cluster_keys().0);
            }
        }
        self.source = Some((tables, defended));
        Ok(())
    }
}
