//! Defines how a director *commits* a new session: it holds the first packet until a witness has acknowledged a copy.
//!
//! The store observes the peers, and gives the session table a [`Plan`]. Each worker follows the plan, and sends its
//! commits through a [`CommitLink`]. `director/src/core/protection/mod.rs` describes the verdicts.

use std::os::fd::RawFd;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::bucket::{BUCKETS, Bucket};
use crate::cluster::DirectorId;
use crate::copies::BatchId;
use crate::session::SessionRecord;
use crate::witness::WITNESSES;

/// The witnesses that new sessions wait for. This is the node file's `second-copy`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SecondCopy {
    /// The nearest directors in another failure domain, at any distance.
    #[default]
    Auto,
    /// The same as `Auto`.
    OtherDomain,
    /// Like `Auto`, but a director in the same domain if only such a director is within a round trip of 2 ms.
    Nearest,
    /// None. Sessions are copied after their first packet was forwarded.
    NoWait,
}

crate::labels! {
    /// The failures that a director's new sessions survive.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
    pub enum Coverage {
        Nothing "nothing" "New connections can be lost with this director.";
        Director "director" "New connections survive the loss of this director, but not of its failure domain.";
        Domain "domain" "New connections survive the loss of this director and of its failure domain.";
    }
}

crate::labels! {
    /// The reason why sessions are not fully protected.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
    pub enum Shortfall {
        OldFormat "old_format" "The cluster's format is too old.";
        SoleDirector "sole_director" "The cluster has only one director.";
        SoleDomain "sole_domain" "All directors are in one failure domain.";
        #[serde(alias = "distance")]
        NoWait "no_wait" "The node file's `second-copy` does not wait for the suitable directors.";
        Silent "silent" "No suitable director responds.";
        Refused "refused" "The suitable directors are full or stopping, or do not acknowledge copies.";
        #[serde(alias = "recovering")]
        Copying "copying" "A suitable director has returned, but lacks some of the older sessions.";
    }
}

/// The protection of a director's sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "json-schema", derive(schemars::JsonSchema))]
pub struct Protection {
    /// The failures that new sessions survive.
    pub coverage: Coverage,
    /// The reason, unless all sessions are fully protected.
    pub shortfall: Option<Shortfall>,
    /// Whether the director has lost the majority of the voters, and therefore offers its traffic to the others.
    pub is_isolated: bool,
}

/// What a worker does with a new session's first packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The cluster's format has no commits.
    Off,
    /// The packet waits for an acknowledgement.
    Commit,
    /// The packet waits while the routes move away from this director.
    Pause,
    /// The packet is forwarded unprotected.
    Forward,
}

/// The instructions for the workers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The treatment of first packets.
    pub mode: Mode,
    /// For each bucket, the witnesses of which the faster one decides.
    pub witnesses: [[Option<DirectorId>; WITNESSES]; BUCKETS],
    /// The time after which an unacknowledged commit is repeated, in milliseconds.
    pub repeat_ms: u64,
    /// Whether the traffic may have moved during the pause. The packets from before then stay until a further session
    /// opens, because their clients would otherwise connect through a director that they no longer reach.
    pub may_have_moved: bool,
    /// Whether a peer has recently fallen silent, so that its UDP flows may arrive here.
    pub expects_flows: bool,
}

impl Plan {
    /// The plan of a cluster without commits.
    pub const OFF: Plan = Plan {
        mode: Mode::Off,
        witnesses: [[None; WITNESSES]; BUCKETS],
        repeat_ms: 0,
        may_have_moved: false,
        expects_flows: false,
    };

    /// The witnesses of a bucket.
    pub fn witnesses_of(&self, bucket: Bucket) -> impl Iterator<Item = DirectorId> {
        self.witnesses.get(bucket.index()).into_iter().flatten().flatten().copied()
    }
}

/// The worker that waits for a verdict.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Origin {
    /// The director's boot count.
    pub boot: u64,
    /// The worker's number.
    pub worker: u16,
}

/// A request to store a copy of a new session, or to update that copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Commit {
    /// Identifies the packet that waits, or the update. Successive commits mostly have successive tickets.
    pub ticket: u32,
    /// Whether the sender knows the flow's earlier session, and has given it up.
    pub replaces: bool,
    /// Whether the session is already committed. No packet waits, and the verdict is [`CommitVerdict::Updated`].
    pub is_update: bool,
    /// The session.
    pub record: SessionRecord,
}

/// A witness's answer to a commit.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
#[allow(clippy::large_enum_variant, reason = "a worker must not free memory")]
pub enum CommitVerdict {
    /// The witness has the session.
    Stored,
    /// The witness has no room.
    Full,
    /// The flow already has this session, which the sender must use instead.
    Preceded(SessionRecord),
    /// Whether the witness has stored an update.
    Updated(bool),
}

/// A message of this protocol. It can be lost or reordered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Datagram {
    /// Commits of one worker. The list may be divided among several datagrams.
    Commits(Origin, Vec<Commit>),
    /// The verdicts, each with its ticket. This list may be divided too.
    Verdicts(Origin, Vec<(u32, CommitVerdict)>),
    /// Tests a peer. The value is the sender's time in microseconds.
    Probe(u64),
    /// The reply to a probe.
    ProbeReply {
        /// The probe's value.
        sent_us: u64,
        /// Whether the sender accepts commits.
        accepts: bool,
    },
    /// The sender is stopping, and accepts no further commits.
    Stopping,
}

/// Sends a worker's commits, and receives their verdicts.
pub trait CommitLink: Send + Sync + std::fmt::Debug {
    /// Sends [`Datagram::Commits`], best effort. It neither allocates nor waits.
    fn send(&self, to: DirectorId, origin: Origin, commits: &mut dyn Iterator<Item = &Commit>);
    /// Passes on the verdicts in the worker's own socket, and returns that socket for polling. It neither allocates nor
    /// waits. Refusals and relayed verdicts arrive through [`CommitTable::deliver`] instead.
    fn receive(&self, origin: Origin, take: &mut dyn FnMut(u32, CommitVerdict)) -> Option<RawFd>;
}

/// A session table's part in commits, as an owner and as a witness.
pub trait CommitTable {
    /// Replaces the workers' plan.
    fn set_plan(&self, plan: &Plan);
    /// Passes verdicts to the worker that waits for them.
    fn deliver(&self, origin: Origin, verdicts: Vec<(u32, CommitVerdict)>);
    /// Takes a witness that has left a commit unanswered for longer than the detection of its silence would take.
    fn take_overdue(&self) -> Option<DirectorId>;
    /// Stores another director's session. Returns `None` if the sender should repeat the commit, for example because
    /// this director does not know the session's backend yet.
    fn store_commit(&self, commit: &Commit, batch: BatchId) -> Option<CommitVerdict>;
    /// Whether there is room for further copies.
    fn has_room(&self) -> bool;
}
