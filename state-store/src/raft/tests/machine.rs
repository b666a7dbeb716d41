//! Provides the state machine of the Raft tests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::membership::MemberView;
use crate::raft::machine::{Dirty, Loader, Machine, Records};

/// The data of each applied entry, by index. The state machine shares it with the test.
pub type Applied = Arc<Mutex<BTreeMap<u64, Vec<u8>>>>;

/// A state machine that stores every entry.
#[derive(Default)]
pub struct MemoryMachine {
    pub applied: Applied,
    pub members: Arc<Mutex<Vec<MemberView>>>,
    pub attached: Arc<AtomicBool>,
    /// The value that `Machine::target_generation` returns: the generation (re-creation count) that the group should be
    /// in, and the replica that creates that generation.
    pub target_generation: Arc<Mutex<Option<(u32, u64)>>>,
    pub dirty: Vec<u64>,
    pub replaced: bool,
    /// Whether this director has no replica of the group, and subscribes to the group instead.
    pub is_outside: bool,
    /// A simulated clock, in milliseconds. It advances whenever the state machine performs a slow task: building a
    /// snapshot, or sending its whole state in `sync_sink`.
    pub slow: Option<Arc<AtomicU64>>,
}

/// The number of milliseconds by which each slow task advances the `slow` clock.
pub const SLOW_MS: u64 = 300;

impl MemoryMachine {
    fn simulate_delay(&self) {
        if let Some(clock) = &self.slow {
            clock.fetch_add(SLOW_MS, Ordering::Relaxed);
        }
    }
}

impl Machine for MemoryMachine {
    fn apply(&mut self, index: u64, data: &[u8]) -> Result<(), String> {
        self.applied.lock().insert(index, data.to_vec());
        self.dirty.push(index);
        Ok(())
    }
    fn take_dirty(&mut self) -> Dirty {
        let applied = self.applied.lock();
        let records = std::mem::take(&mut self.dirty)
            .into_iter()
            .map(|i| (i.to_be_bytes().to_vec(), applied.get(&i).cloned()));
        Dirty { replaced: std::mem::take(&mut self.replaced), records: records.collect() }
    }
    fn image(&self) -> Records {
        self.simulate_delay();
        self.applied.lock().iter().map(|(i, d)| (i.to_be_bytes().to_vec(), d.clone())).collect()
    }
    fn install(&mut self, records: Records) -> Result<(), String> {
        let key = |k: &[u8]| u64::from_be_bytes(k.try_into().unwrap());
        *self.applied.lock() = records.iter().map(|(k, d)| (key(k), d.clone())).collect();
        self.dirty = self.applied.lock().keys().copied().collect();
        self.replaced = true;
        Ok(())
    }
    fn sessions(&self) -> u64 {
        self.applied.lock().len() as u64
    }
    fn loader(&self) -> Option<Loader<Self>> {
        Some(Box::new(|records| {
            let records = records.iter().map(|(k, v)| (k.to_vec(), v.to_vec())).collect();
            Ok(Box::new(|machine: &mut MemoryMachine| {
                machine.install(records).unwrap();
                machine.take_dirty();
            }))
        }))
    }
    fn sync_sink(&mut self) -> bool {
        self.simulate_delay();
        self.attached.store(true, Ordering::Relaxed);
        true
    }
    fn leader_proposals(&mut self, _: u64) -> Vec<Vec<u8>> {
        Vec::new()
    }
    fn build_entry(&mut self, _: u64, batches: Vec<Vec<u8>>) -> Vec<u8> {
        let mut entry = b"no-op".to_vec();
        entry.extend(batches.concat());
        entry
    }
    fn is_valid_batch(&self, _: &[u8]) -> bool {
        true
    }
    fn role_changed(&mut self) {}
    fn target_generation(&self) -> Option<(u32, u64)> {
        *self.target_generation.lock()
    }
    fn carry_over(&mut self) {
        self.applied.lock().clear();
    }
    fn is_placed(&self, _: u64) -> bool {
        !self.is_outside
    }
    fn members(&self) -> Vec<MemberView> {
        self.members.lock().clone()
    }
}

/// A member that is live and serving.
pub fn member(replica: u64) -> MemberView {
    MemberView { replica, live: true, serving: true, stopped: false, placed: true, domain: None }
}
