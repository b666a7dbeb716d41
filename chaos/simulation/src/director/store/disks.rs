//! Holds the state that survives a simulated process: the director's disks, and the identity stored on them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use holdfast_node_traffic::ports::ledger::Blocks;
use holdfast_schema::cluster::{ClusterState, ControlFormation, DirectorId};
use holdfast_state_store::codec::disk::ControlRecord;
use holdfast_state_store::codec::wire::Address;
use holdfast_state_store::history::superseded::Superseded;
use holdfast_state_store::simulation::{
    Records, ReplicaKey, SimulatedDisk, bootstrap, control_records, create_empty,
};

use super::DriverKind;

/// A director's identity: the IDs and saved state that it needs to restart. Changes reach the disk immediately.
#[derive(Clone, Default)]
pub struct Identity {
    /// The number of times that the director has started.
    pub incarnation: u64,
    /// The director's replica ID in the session groups, or 0 while it waits for a new ID.
    pub replica: u64,
    /// The generation of each shard, which increases when the shard is re-created.
    pub generations: Vec<u32>,
    /// The last saved cluster state.
    pub cluster: Option<Arc<ClusterState>>,
    /// Whether the last run shut down cleanly.
    pub clean: bool,
    /// Whether the director has lost its session data but kept its replica ID. This happens only in a negative control,
    /// a test that disables a protection on purpose.
    pub lost_data: bool,
    /// The blocks of local ports that may be in use.
    pub ports: Blocks,
    /// Whether the disk has ever been reverted to a snapshot.
    pub was_reverted: bool,
    /// Whether the next start must discard the control log.
    pub lost_log: bool,
    /// The changes that a take-over has superseded, and that the leader has not merged yet.
    pub superseded: Vec<Superseded>,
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
    snapshot: (Identity, SimulatedDisk),
}

impl Disks {
    /// Creates the disks of a member that has not started yet. The first director bootstraps the Raft groups.
    pub fn new(me: DirectorId, record: &ControlRecord) -> Disks {
        let (control, sessions) = (SimulatedDisk::new(), SimulatedDisk::new());
        let is_founder = me.0 == 1;
        let replica_key = |group, replica| {
            let generation = match group {
                Address::CONTROL => record.cluster.control.generation,
                shard => record.shards[usize::from(shard)].generation,
            };
            ReplicaKey { group, generation, replica }
        };
        let initialize = |disk: &SimulatedDisk, replica_key, records: &Records| {
            if is_founder {
                bootstrap(&disk.database(), replica_key, records)
            } else {
                create_empty(&disk.database(), replica_key)
            }
        };
        let replica = record.cluster.members.get(&me).map_or(0, |director| director.replica.0);
        let written = initialize(
            &control,
            replica_key(Address::CONTROL, u64::from(me.0)),
            &control_records(record),
        );
        written.expect("writing to an empty disk succeeds");
        for shard in (0..record.cluster.shard_count).filter(|_| replica != 0) {
            initialize(&sessions, replica_key(shard, replica), &Records::new())
                .expect("writing to an empty disk succeeds");
        }
        let identity = Identity {
            incarnation: 1,
            replica,
            generations: record.shards.iter().map(|shard| shard.generation).collect(),
            cluster: Some(Arc::new(record.cluster.clone())),
            clean: true,
            ..Identity::default()
        };
        Disks {
            identity: Rc::new(RefCell::new(identity)),
            control,
            sessions,
            stalled: Rc::default(),
            snapshot: Default::default(),
        }
    }

    /// Selects one of the two disks.
    pub fn disk(&self, kind: DriverKind) -> &SimulatedDisk {
        match kind {
            DriverKind::Control => &self.control,
            DriverKind::Sessions => &self.sessions,
        }
    }

    /// Copies the data that survives a crash of the machine.
    pub fn take_snapshot(&mut self) {
        self.snapshot.0 =
            Identity { replica: 0, was_reverted: true, ..self.identity.borrow().clone() };
        self.snapshot.1.copy_from(&self.control);
    }

    /// Reverts the disk to the snapshot.
    pub fn revert(&self) {
        self.identity.replace(self.snapshot.0.clone());
        self.control.copy_from(&self.snapshot.1);
    }

    /// Replaces a lost control log with an empty replica. The replica gets a new ID, derived from the boot count.
    pub fn discard_lost_log(&self, me: DirectorId) {
        let identity = &mut *self.identity.borrow_mut();
        if let Some(cluster) =
            identity.cluster.as_ref().filter(|_| std::mem::take(&mut identity.lost_log))
        {
            let replica = ControlFormation::replica_with_seat(me, identity.incarnation as u32);
            let key = ReplicaKey {
                group: Address::CONTROL,
                generation: cluster.control.generation,
                replica,
            };
            create_empty(&self.control.database(), key)
                .expect("a daemon starts only on a working disk");
        }
    }

    /// Simulates a crash of the process.
    pub fn lose_process(&self) {
        self.control.crash_process();
        self.sessions.crash_process();
    }

    /// Simulates a crash of the machine. `surviving` is the number of unsynced write batches that the control group's
    /// disk keeps. The session data can no longer be trusted and is discarded.
    pub fn lose_machine(&self, surviving: usize, new_replica_id: bool) {
        self.control.crash_machine(surviving);
        self.lose_sessions(new_replica_id);
    }

    /// Discards the session data, which can no longer be trusted.
    pub fn lose_sessions(&self, new_replica_id: bool) {
        self.sessions.replace();
        let mut identity = self.identity.borrow_mut();
        identity.lost_data |= !new_replica_id;
        if new_replica_id {
            identity.replica = 0;
        }
    }
}
