//! Route announcement: the real state machine and its view, fed with the inputs that the daemon would provide.

use std::sync::Arc;

use holdfast_director::core::Counters;
use holdfast_node::announce::machine::{Machine, Outputs, Stage};
use holdfast_node::announce::others::Other;
use holdfast_node::announce::view::{self, Passed, View};
use holdfast_node::announce::wish::Wish;
use holdfast_node::peers::Summary;
use holdfast_schema::cluster::{ClusterState, DirectorId};

/// The inputs that the daemon provides to the state machine.
pub struct Around<'a> {
    /// Now (ms on this director's clock).
    pub now_ms: u64,
    /// This director.
    pub me: DirectorId,
    /// The cluster as applied here.
    pub cluster: &'a Arc<ClusterState>,
    /// Whether this director is in contact with a leader of every group.
    pub quorum: bool,
    /// Whether the replicas have caught up.
    pub caught_up: Result<(), String>,
    /// Local reasons against announcing.
    pub local: Vec<String>,
    /// The planned change for which all directors have flushed.
    pub flushed: Option<u64>,
    /// Groups this director votes in.
    pub votes: u32,
    /// The counters of the packet path.
    pub counters: &'a Counters,
    /// Sessions that only this director knows.
    pub unreplicated: u64,
    /// Returns the latest summary of another director, if it is fresh.
    pub summaries: &'a dyn Fn(DirectorId) -> Option<Arc<Summary>>,
}

/// The announcer of one process.
pub struct Announcer {
    machine: Machine,
    view: View,
    /// The routes that BIRD announces.
    shown: Wish,
    wish: Wish,
}

impl Announcer {
    /// Creates the announcer of a director that has just started.
    pub fn new(now_ms: u64) -> Announcer {
        let wish = Wish::default();
        Announcer { machine: Machine::new(now_ms), view: View::default(), shown: wish, wish }
    }

    /// The current stage of the state machine.
    pub fn stage(&self) -> &Stage {
        self.machine.stage()
    }

    /// The desired routes.
    pub fn wish(&self) -> Wish {
        self.wish
    }

    /// Records the routes that BIRD now announces.
    pub fn show(&mut self, shown: Wish) {
        self.shown = shown;
    }

    /// Records that the routes were withdrawn. The director returns to service like a joining one.
    pub fn fell(&mut self, now_ms: u64, why: &str) {
        self.machine.fell(now_ms, why);
        self.shown = Wish::default();
        self.wish = Wish::default();
    }

    /// Steps the state machine with the current inputs.
    pub fn turn(&mut self, around: Around<'_>) -> Outputs {
        let Around { me, cluster, summaries, .. } = around;
        let others = || {
            let others = cluster.members.values().filter(|m| m.id != me).map(|m| Other {
                name: m.name.clone(),
                state: m.state,
                up: !m.down,
                summary: summaries(m.id),
            });
            others.collect()
        };
        let inputs = self.view.inputs(view::Around {
            now_ms: around.now_ms,
            me: Some(me),
            cluster: Some(cluster),
            quorum: around.quorum,
            caught_up: around.caught_up,
            local: around.local,
            guard: true,
            flushed: around.flushed,
            shown: Some(self.shown),
            votes: around.votes,
            passed: Some(Passed::of(around.counters)),
            unreplicated: around.unreplicated,
            announces: true,
            others: &others,
        });
        let out = self.machine.step(&inputs);
        self.wish = out.wish;
        out
    }

    /// The status summary that this director sends to its peers.
    pub fn summary(&self, incarnation: u64, revision: u64, table_hash: u64) -> Summary {
        Summary {
            incarnation,
            ready: self.machine.ready(),
            not_ready: self.machine.not_ready().to_vec(),
            announcement: Some(self.shown.vips.word().to_owned()),
            announces: true,
            revision,
            table_hash,
            caught_up: true,
            ..Summary::default()
        }
    }
}
