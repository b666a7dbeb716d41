//! Defines the inputs and the outputs of a member's life.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlFormation, ControlOutcome, DirectorId, Member, Refusal,
    ReplicaId,
};
use holdfast_schema::prefix::Prefix;
use serde::{Deserialize, Serialize};

use crate::codec::wire::LogState;
use crate::history::superseded::Superseded;
use crate::raft::GroupState;
use crate::view::View;

/// How long a director tries to reach the other director of a pair.
pub const CONTACT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The pause between two attempts to reach that director.
pub const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The time limit for a peer's response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for a merge, and the pause after a failed one.
pub const MERGE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a process knows about itself when it starts.
#[derive(Clone, Debug)]
pub struct Run {
    /// The member.
    pub me: DirectorId,
    /// The boot count.
    pub incarnation: u64,
    /// The address at which peers reach the process.
    pub address: SocketAddr,
    /// The directly connected prefixes.
    pub connected: Vec<Prefix>,
    /// The ID of the replicas of the shards. `None` if the process has none, and needs a new ID.
    pub replica: Option<ReplicaId>,
    /// Whether the previous process ended without a clean shutdown.
    pub unclean: bool,
}

/// The present state of the process and its surroundings.
pub struct Facts<'a> {
    /// A monotonic time.
    pub now: Duration,
    /// The cluster state that was applied last.
    pub view: &'a Arc<View>,
    /// The control leader.
    pub leader: Option<DirectorId>,
    /// The ID of the local control replica.
    pub replica: u64,
    /// The generation of that replica, which can be ahead of the view's.
    pub generation: u32,
    /// Whether that replica has caught up since the start.
    pub is_caught_up: bool,
    /// Whether no member is down, and every member has recent heartbeats from all others.
    pub is_steady: bool,
    /// Whether a local replica has halted.
    pub has_failed: bool,
    /// Whether a peer's heartbeats arrive.
    pub is_running: &'a dyn Fn(DirectorId) -> bool,
    /// The voters of all groups.
    pub voters: &'a dyn Fn() -> Vec<Voters>,
}

/// Voters among which a group needs a majority. A group in a joint configuration has two such sets.
#[derive(Clone, Debug)]
pub struct Voters {
    /// Whether the group is the control group.
    pub is_control: bool,
    /// The number of voters.
    pub count: usize,
    /// The members that still have their voting replicas.
    pub members: Vec<DirectorId>,
}

impl Voters {
    /// Lists the voters that the local replicas know.
    pub fn of(view: &View, control: &GroupState, shards: &[Arc<GroupState>]) -> Vec<Voters> {
        let groups = shards.iter().map(|shard| (false, &**shard)).chain([(true, control)]);
        let mut all = Vec::new();
        for (is_control, group) in groups {
            let director = |replica: &u64| match is_control {
                true if *replica == control.replica() => Some(ControlFormation::director(*replica)),
                true => view.control_director(*replica),
                false => view.director_of(*replica),
            };
            for set in group.replica_config().voter_sets() {
                let members = set.iter().filter_map(director).collect();
                all.push(Voters { is_control, count: set.len(), members });
            }
        }
        all
    }
}

/// Matches the result of an action to its cause. At most one action of each kind and purpose is under way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Purpose {
    /// Recording this start.
    Start,
    /// Comparing the logs of a pair after a new connection.
    Comparison,
    /// Comparing the local log with those of the other members.
    Audit,
    /// An operator's take-over.
    TakeOver,
}

/// The ways in which a director of a pair makes itself the only voter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recreation {
    /// The operator has asked for it.
    TakeOver,
    /// The disk of the other director was reverted. The number is that director's boot count.
    ReplaceReverted(u64),
}

/// The request to merge superseded changes. It travels as JSON, like the requests between node layers.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MergeRequest {
    /// Asks the leader to merge these changes, which a take-over has discarded.
    Archive(Vec<Superseded>),
}

/// Work for the shell.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Propose a command under one request ID, until it has an outcome or the time limit has passed. Report
    /// [`Event::Outcome`].
    Propose(ControlCommand, Option<Duration>),
    /// Try to reach a director for [`CONTACT_TIMEOUT`], and report [`Event::Contacted`].
    Contact(Purpose, DirectorId),
    /// Read the local control log, and only then those of these members. Report [`Event::Logs`].
    ReadLogs(Purpose, Vec<DirectorId>),
    /// Find out whether a machine responds with this member's key at its address. Report [`Event::Probed`].
    Probe(Member),
    /// Re-create the control group, and report [`Event::Recreated`].
    Recreate(Recreation),
    /// Send a [`MergeRequest`] to the leader, and report [`Event::Merged`].
    Merge(DirectorId, Vec<Superseded>),
    /// Write the changes that are not merged yet to the disk.
    Save(Vec<Superseded>),
    /// Start the heartbeats, and run the shards under this replica ID, if one is given.
    Serve(Option<ReplicaId>),
    /// Also connect to those of these members that have joined after the local state.
    Connect(Vec<Member>),
    /// Let the control replica join this generation.
    Follow(u32),
    /// Give this director's votes in the shards to the other director of a pair, and also its vote in the control group
    /// if the value is true.
    HandOver(bool),
    /// Answer [`Event::TakeOver`].
    TookOver(Result<(), Refusal>),
    /// Answer [`Event::Stop`]. The value is false if the cluster still needs this member's vote.
    Stopped(bool),
    /// Stop taking part in the cluster.
    End(End),
}

/// Something that has happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// A proposal has an outcome, or has failed for the given reason.
    Outcome(ControlCommand, Result<ControlOutcome, String>),
    /// Whether the director has responded.
    Contacted(Purpose, bool),
    /// The logs that could be read.
    Logs(Purpose, Logs),
    /// Whether a machine has responded.
    Probed(bool),
    /// The control group was re-created, or the reason why it was not.
    Recreated(Recreation, Result<(), Refusal>),
    /// Whether the leader has merged the changes.
    Merged(bool),
    /// The operator asks for a take-over.
    TakeOver,
    /// The process is about to stop.
    Stop,
    /// This member has reported the local member's removal.
    Removed(DirectorId),
}

/// The result of [`Action::ReadLogs`].
#[derive(Clone, Debug, Default)]
pub struct Logs {
    /// The local log, unless its driver is blocked.
    pub own: Option<LogState>,
    /// The responses.
    pub peers: Vec<PeerLog>,
}

/// A member's report of its control log.
#[derive(Clone, Debug)]
pub struct PeerLog {
    /// The log.
    pub log: LogState,
    /// The member's boot count.
    pub incarnation: u64,
    /// The members that it knows.
    pub members: Vec<Member>,
}

/// The reason why a process no longer takes part in the cluster.
#[derive(Clone, PartialEq, Debug)]
pub enum End {
    /// The next process can take part again.
    Restart(Restart),
    /// The member was removed, which is final. The text says how that became known.
    Removed(String),
    /// The cluster has refused this process, or has accepted another machine in its place.
    Displaced {
        /// What has happened.
        cause: String,
        /// What the operator has to do.
        remedy: String,
    },
}

/// What must be on the disk before a process restarts.
#[derive(Clone, PartialEq, Debug)]
pub struct Restart {
    /// The cause.
    pub reason: &'static str,
    /// The next boot count must exceed this one.
    pub boot_count: u64,
    /// Whether the replicas of the shards must be discarded.
    pub discards_sessions: bool,
    /// Whether the control replica must be discarded.
    pub discards_log: bool,
    /// A state of an earlier generation, which replaces the saved state. The shards return to their first generation.
    pub saved: Option<Arc<ClusterState>>,
}

impl End {
    /// What has happened.
    pub fn cause(&self) -> &str {
        match self {
            End::Restart(restart) => restart.reason,
            End::Removed(cause) | End::Displaced { cause, .. } => cause,
        }
    }
}
