//! The state that survives a process: its disks, and the identity stored on them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::codec::wire::Address;
use holdfast_state_store::simulation::{
    Place, Records, SimulatedDisk, bootstrap, control_records, found_empty,
};

use super::Which;

/// A director's identity, written through to the disk.
#[derive(Clone, Default)]
pub struct Identity {
    /// The number of times that the director has started.
    pub incarnation: u64,
    /// Its replica ID in the session groups, or 0 while it waits for a new one.
    pub replica: u64,
    /// The generation of each shard.
    pub generations: Vec<u32>,
    /// The last saved cluster state.
    pub cluster: Option<Arc<ClusterState>>,
    /// Whether the last run shut down cleanly.
    pub clean: bool,
    /// Whether it has lost its session data but kept its replica ID. This happens only in a negative control.
    pub forgot: bool,
}

/// The disks of a director, which survive its process.
#[derive(Clone)]
pub struct Disks {
    /// The director's identity.
    pub identity: Rc<RefCell<Identity>>,
    /// The control group's disk.
    pub control: SimulatedDisk,
    /// The session groups' disk.
    pub sessions: SimulatedDisk,
    /// Whether both disks are stalled.
    pub stalled: Rc<Cell<bool>>,
}

impl Disks {
    /// The disks of a member that has not started yet. The first director founds the groups.
    pub fn new(me: DirectorId, record: &ControlRecord) -> Disks {
        let (control, sessions) = (SimulatedDisk::new(), SimulatedDisk::new());
        let founds = me.0 == 1;
        let place = |group, replica| Place { group, generation: 1, replica };
        let found = |disk: &SimulatedDisk, place, records: &Records| match founds {
            true => bootstrap(&disk.database(), place, records),
            false => found_empty(&disk.database(), place),
        };
        let replica = record.cluster.members[&me].replica.0;
        let written =
            found(&control, place(Address::CONTROL, u64::from(me.0)), &control_records(record));
        written.expect("writing to an empty disk succeeds");
        for shard in 0..record.cluster.shard_count {
            found(&sessions, place(shard, replica), &Records::new())
                .expect("writing to an empty disk succeeds");
        }
        let identity = Identity {
            incarnation: 1,
            replica,
            generations: vec![1; usize::from(record.cluster.shard_count)],
            cluster: Some(Arc::new(record.cluster.clone())),
            clean: true,
            forgot: false,
        };
        Disks {
            identity: Rc::new(RefCell::new(identity)),
            control,
            sessions,
            stalled: Rc::default(),
        }
    }

    /// Selects one of the two disks.
    pub fn of(&self, which: Which) -> &SimulatedDisk {
        match which {
            Which::Control => &self.control,
            Which::Sessions => &self.sessions,
        }
    }

    /// Simulates a crash of the process.
    pub fn lose_process(&self) {
        self.control.lose_process();
        self.sessions.lose_process();
    }

    /// Simulates a crash of the machine. Of the unsynced batches, `left` survive. The session data can no longer be
    /// trusted and is discarded.
    pub fn lose_machine(&self, left: usize, new_number: bool) {
        self.control.lose_machine(left);
        self.lose_sessions(new_number);
    }

    /// Discards the session data, which can no longer be trusted.
    pub fn lose_sessions(&self, new_number: bool) {
        self.sessions.replace();
        let mut identity = self.identity.borrow_mut();
        identity.forgot |= !new_number;
        if new_number {
            identity.replica = 0;
        }
    }
}
