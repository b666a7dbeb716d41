//! Decides which routes a simulated director announces. It runs the daemon's own state machine and input builder on the
//! inputs that the daemon would provide.

use std::sync::Arc;

use holdfast_director::core::Counters;
use holdfast_node_cluster::summary::Summary;
use holdfast_node_routing::announce::desired::DesiredLevels;
use holdfast_node_routing::announce::machine::{Machine, Outputs, Stage};
use holdfast_node_routing::announce::others::OtherDirector;
use holdfast_node_routing::announce::view::{self, InputBuilder, TrafficTotals};
use holdfast_schema::cluster::{ClusterState, DirectorId};

/// The default of `isolation-pause`. It suffices for the simulated router and LAN.
pub const ISOLATION_PAUSE_MS: u64 = 500;

/// The inputs that the daemon provides to the state machine.
pub struct Inputs<'a> {
    /// The current time on this director's clock, in milliseconds.
    pub now_ms: u64,
    /// This director.
    pub me: DirectorId,
    /// The cluster state that this director has applied.
    pub cluster: &'a Arc<ClusterState>,
    /// Whether this director is in contact with the leader of every Raft group.
    pub quorum: bool,
    /// Whether this director is in contact with the larger part of the cluster.
    pub majority: bool,
    /// Whether the probes show that this director has lost the majority of the voters.
    pub is_isolated: bool,
    /// `Ok` if this director's Raft replicas have caught up. Otherwise the error gives the reason.
    pub caught_up: Result<(), String>,
    /// Problems on this director that prevent it from announcing routes.
    pub local_reasons: Vec<String>,
    /// The ID of the planned change for which this director is prepared.
    pub prepared: Option<u64>,
    /// Number of Raft groups in which this director votes.
    pub votes: u32,
    /// The counters of the packet path.
    pub counters: &'a Counters,
    /// Number of sessions that only this director has.
    pub unreplicated: u64,
    /// Returns the latest status summary that another director has sent, unless the summary is too old.
    pub summaries: &'a dyn Fn(DirectorId) -> Option<Arc<Summary>>,
}

/// The announcer of one process.
pub struct Announcer {
    machine: Machine,
    input_builder: InputBuilder,
    /// The routes that BIRD, the routing daemon, currently announces.
    announced: DesiredLevels,
    desired_routes: DesiredLevels,
}

impl Announcer {
    /// Creates the announcer of a director that has just started.
    pub fn new(now_ms: u64) -> Announcer {
        let desired_routes = DesiredLevels::default();
        let mut machine = Machine::new(now_ms);
        machine.isolation_pause_ms = ISOLATION_PAUSE_MS;
        Announcer {
            machine,
            input_builder: InputBuilder::default(),
            announced: desired_routes,
            desired_routes,
        }
    }

    /// The current stage of the state machine.
    pub fn stage(&self) -> &Stage {
        self.machine.stage()
    }

    /// The desired routes.
    pub fn desired_routes(&self) -> DesiredLevels {
        self.desired_routes
    }

    /// Records the routes that BIRD now announces.
    pub fn set_announced(&mut self, announced: DesiredLevels) {
        self.announced = announced;
    }

    /// Records that the routes were withdrawn. The director then returns to service through the same steps as a
    /// joining director.
    pub fn on_withdrawn(&mut self, now_ms: u64, reason: &str) {
        self.machine.on_routes_lost(now_ms, reason);
        self.announced = DesiredLevels::default();
        self.desired_routes = DesiredLevels::default();
    }

    /// Steps the state machine with the current inputs.
    pub fn turn(&mut self, provided: Inputs<'_>) -> Outputs {
        let Inputs { me, cluster, summaries, .. } = provided;
        let others = || {
            let others = cluster.members.values().filter(|m| m.id != me).map(|m| OtherDirector {
                name: m.name.clone(),
                state: m.state,
                up: !m.down,
                summary: summaries(m.id),
            });
            others.collect()
        };
        let inputs = self.input_builder.inputs(view::Observations {
            now_ms: provided.now_ms,
            me: Some(me),
            cluster: Some(cluster),
            quorum: provided.quorum,
            majority: provided.majority,
            is_isolated: provided.is_isolated,
            caught_up: provided.caught_up,
            local_problems: provided.local_reasons,
            guard: true,
            prepared: provided.prepared,
            exported: Some(self.announced),
            votes: provided.votes,
            traffic_totals: Some(TrafficTotals::from_counters(provided.counters)),
            unreplicated: provided.unreplicated,
            announces: true,
            others: &others,
        });
        let out = self.machine.step(&inputs);
        self.desired_routes = out.desired;
        out
    }

    /// The status summary that this director sends to its peers.
    pub fn summary(&self, incarnation: u64, revision: u64, table_hash: u64) -> Summary {
        Summary {
            incarnation,
            ready: self.machine.ready(),
            not_ready: self.machine.not_ready().to_vec(),
            announcement: Some(self.announced.vips.announcement()),
            announces: true,
            revision,
            table_hash,
            caught_up: true,
            ..Summary::default()
        }
    }
}
