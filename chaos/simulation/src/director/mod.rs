//! Simulates a director: a machine, and on it a daemon process that is built from the product's own cores.

pub mod announcer;
pub mod batches;
pub mod clock;
pub mod frame;
pub mod message;
pub mod packets;
pub mod process;
pub mod sink;
pub mod stateless;
pub mod store;
pub mod young;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;

use batches::WriteBatches;
use clock::Clock;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::format::Format;
use holdfast_schema::session::{Incarnation, SessionRecord};
use holdfast_state_store::life::roster::PeerList;
use process::Process;
use store::{Disks, DriverKind};

/// A machine and its process.
pub struct Director {
    /// The director's ID, starting at 1.
    pub id: u32,
    /// The machine's clocks.
    pub clock: Clock,
    /// The machine's disks.
    pub disks: Disks,
    /// The maximum duration of a disk job, in microseconds.
    pub disk_us: u64,
    /// Whether the disk is full.
    pub disk_full: bool,
    /// Number of active faults that stall the disk.
    pub disk_stalls: u32,
    /// Disk jobs that became due during the stall, each with the boot count of its process.
    pub disk_backlog: Vec<(u32, DriverKind)>,
    /// Batches the disk jobs that queue up after a stall.
    pub disk_batches: WriteBatches,
    /// The running process, if any.
    pub process: Option<Box<Process>>,
    /// The time at which the process was frozen, in microseconds. `None` if the process is not frozen.
    pub frozen_since: Option<u64>,
    /// The time at which the process lost contact with the leader of some Raft group, in microseconds. `None` while the
    /// process is in contact with all leaders.
    pub cut_since: Option<u64>,
    /// The start of the current or latest period of contact with the leaders of all Raft groups, in microseconds.
    pub contact_since: u64,
    /// The start and end of each of this process's earlier periods of contact, in microseconds.
    pub contact_periods: Vec<(u64, u64)>,
    /// Whether the guard has withdrawn the routes of the frozen process. The guard is the process that withdraws a
    /// director's routes when its daemon crashes or hangs.
    pub routes_withdrawn: bool,
    /// The machine's list of peers.
    pub list: Option<PeerList>,
    /// The directors whose lists have ever omitted this one.
    pub omitted_by: BTreeSet<u32>,
    /// Whether the director has learned of its removal, and never starts again.
    pub is_removed: bool,
    /// Whether the machine is dead.
    pub dead: bool,
    /// The newest data format that the director's software release can read.
    pub max_format: Format,
    /// The boot count, used to recognise events that belong to an earlier process.
    pub boot_count: u32,
    /// The time at which each earlier process ended, in microseconds. The key is the process's incarnation, a number
    /// that increases with each start.
    pub ended_us: BTreeMap<u64, u64>,
    /// Sessions that the previous process knew to be replicated. While no process runs, these sessions are on the disk.
    pub stored: Vec<(FlowKey, Incarnation)>,
    /// The shared memory of the dead process, if it was preserved.
    pub memory: Option<OwnedFd>,
    /// The time at which the director's process started, in microseconds.
    pub started_us: u64,
    /// The next time at which the process runs its periodic work, in microseconds.
    pub turn_us: u64,
}

impl Director {
    /// Whether a process is running and not frozen.
    pub fn is_running(&self) -> bool {
        self.process.is_some() && self.frozen_since.is_none() && !self.dead
    }

    /// Whether no process runs and the previous one left this session on the disk.
    pub fn has_on_disk(&self, record: &SessionRecord) -> bool {
        let same = |(key, incarnation): &(FlowKey, Incarnation)| {
            *key == record.key && *incarnation == record.incarnation
        };
        self.process.is_none() && self.stored.iter().any(same)
    }

    /// Records whether the process is in contact with the leader of every Raft group.
    pub fn set_in_contact(&mut self, in_contact: bool, now_us: u64) {
        match (in_contact, self.cut_since) {
            (true, Some(_)) => {
                self.cut_since = None;
                self.contact_since = now_us;
            }
            (false, None) => {
                self.contact_periods.push((self.contact_since, now_us));
                self.cut_since = Some(now_us);
            }
            _ => {}
        }
    }
}
