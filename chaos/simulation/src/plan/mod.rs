//! Draws the plan of a run from a seed: the cluster, its network, its clients, and the schedule of faults.

mod attackers;
pub mod cluster;
mod cookies;
pub mod faults;
pub mod forwarding;
mod harsh;
pub mod lan;
pub mod placement;
mod protection;
mod schedule;
pub mod scheduling;
pub mod steady;
pub mod upgrade;

use holdfast_schema::config::{ClientAddress, SynCookies};
use holdfast_schema::format::Format;
use holdfast_schema::protection::SecondCopy;

use crate::rng::Rng;
pub use faults::{Fault, PlannedFault, Stray, Stream};
pub use forwarding::Forwarding;
pub use scheduling::{Persistence, Scheduling};

const MS: u64 = 1_000;
const S: u64 = 1_000_000;

/// A protection mechanism that a run can disable, in order to show that the simulation's checks then fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Without {
    /// Nothing is ever proposed to the store.
    Replication,
    /// Sessions are not registered with witnesses, the directors that keep a copy until a session is replicated.
    Witnesses,
    /// A director acknowledges its own commits instead of sending them, and still reports its sessions as protected.
    Commits,
    /// Duplicate sessions, which a retransmitted SYN opens on a second director, are not detected.
    DuplicateDetection,
    /// Every "no such session" answer is treated as authoritative.
    Authority,
    /// A director cannot cancel the store's expiry of a session, even if it has seen traffic.
    ExpiryCancellation,
    /// A change from the store applies to any session with the same flow key, even to an earlier or later session than
    /// the intended one.
    Incarnations,
    /// A replica that has lost its data rejoins with its old ID.
    ReplicaIds,
    /// The cluster raises its format even if members cannot read the new one.
    FormatCheck,
    /// The fast lane forwards segments without checking their sequence numbers.
    SequenceCheck,
    /// Like `SequenceCheck`, but in addition, sessions stay in the fast lane when they are no longer eligible for it.
    FastLaneRemoval,
    /// When the limit of half-open sessions is reached, a director refuses new connections instead of evicting old
    /// half-open sessions.
    Eviction,
    /// A director's queries to other directors for an unknown session omit the client's acknowledgement number.
    AckInQuery,
    /// A director chooses the backend for a SYN or a new UDP flow without querying the other directors for its session.
    PlacementQuery,
    /// Each director chooses the backend of a new client itself, instead of asking the one director that arbitrates.
    Arbiter,
    /// A director that has started does not receive the other directors' persistence entries.
    BindingCopy,
    /// An open connection does not prolong its client's persistence entry.
    Prolonging,
    /// A director accepts a SYN cookie without claiming it.
    CookieClaims,
    /// The cluster does not know the directors' failure domains.
    FailureDomains,
    /// After a start, a director assumes that a local port is free unless a session in its table uses the port.
    PortLedger,
    /// After a take-over, the leader merges only the other director's configuration, and not its revocations.
    MergedRevocations,
    /// Members do not relay the messages of a broken link.
    Relays,
    /// A member stops without handing over its votes.
    HandOver,
    /// The members send no notices to a removed member.
    RemovalNotices,
    /// A director forwards to the selected backend of a `single-active` group without a lease.
    Leases,
}

impl Without {
    /// All mechanisms that can be disabled.
    pub const ALL: [Without; 25] = [
        Without::Replication,
        Without::Witnesses,
        Without::Commits,
        Without::DuplicateDetection,
        Without::Authority,
        Without::ExpiryCancellation,
        Without::Incarnations,
        Without::ReplicaIds,
        Without::FormatCheck,
        Without::SequenceCheck,
        Without::FastLaneRemoval,
        Without::Eviction,
        Without::AckInQuery,
        Without::PlacementQuery,
        Without::Arbiter,
        Without::BindingCopy,
        Without::Prolonging,
        Without::CookieClaims,
        Without::FailureDomains,
        Without::PortLedger,
        Without::MergedRevocations,
        Without::Relays,
        Without::HandOver,
        Without::RemovalNotices,
        Without::Leases,
    ];

    /// The mechanism's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Without::Replication => "replication",
            Without::Witnesses => "tier1",
            Without::Commits => "commits",
            Without::DuplicateDetection => "twins",
            Without::SequenceCheck => "numbers",
            Without::FastLaneRemoval => "leaving",
            Without::Eviction => "giving-way",
            Without::AckInQuery => "ack-in-query",
            Without::PlacementQuery => "placement-query",
            Without::Arbiter => "arbiter",
            Without::BindingCopy => "binding-copy",
            Without::Prolonging => "prolonging",
            Without::CookieClaims => "cookie-claims",
            Without::FailureDomains => "failure-domains",
            Without::PortLedger => "port-ledger",
            Without::MergedRevocations => "merged-revocations",
            Without::Relays => "relays",
            Without::HandOver => "hand-over",
            Without::RemovalNotices => "removal-notices",
            Without::Leases => "leases",
            Without::Authority => "authority",
            Without::ExpiryCancellation => "veto",
            Without::Incarnations => "incarnations",
            Without::ReplicaIds => "replica-ids",
            Without::FormatCheck => "readers",
        }
    }
}

/// How packets travel between clients, router, directors and backends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PacketConditions {
    /// The shortest delay, in microseconds.
    pub min_us: u64,
    /// The longest delay, in microseconds. Varying delays reorder packets.
    pub max_us: u64,
    /// Packets lost per million.
    pub lost: u32,
    /// Packets duplicated per million.
    pub duplicated: u32,
}

/// Everything a seed decides before the first event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// The mechanism that is disabled, if any.
    pub without: Option<Without>,
    /// A client socket to trace in detail. The trace then also shows which directors have the client's session. This
    /// field affects only the trace.
    pub watch: Option<u64>,
    /// Whether the network loses all updates of committed sessions, so that they must be registered.
    pub loses_updates: bool,
    /// Whether the plan was drawn without the harsher faults ([`Plan::mild`]).
    pub mild: bool,
    /// The cluster's initial format. If it is [`upgrade::PREVIOUS`], the directors start with the previous release.
    pub format: Format,
    /// The wiring, if the cluster uses LAN mode instead of BGP.
    pub lan: Option<lan::Wiring>,
    /// Number of directors, including those that join later.
    pub directors: u32,
    /// Number of directors at the start.
    pub founding: u32,
    /// Number of workers per director.
    pub workers: u16,
    /// Whether the fast lane is enabled.
    pub fast_lane: bool,
    /// Whether the shared memory of a daemon process that died is kept for the director's next process.
    pub keeps_memory: bool,
    /// Every director's `second-copy` setting.
    pub second_copy: SecondCopy,
    /// Whether an isolated director lowers its routes, so that the router sends its traffic to the others.
    pub yields_traffic: bool,
    /// Number of session groups, the Raft groups that store sessions.
    pub shards: u16,
    /// The placement of the shards. `None` if every director stores every shard throughout the run.
    pub placement: Option<placement::Placement>,
    /// Number of local IPs (LIPs) per director.
    pub lips: u16,
    /// Number of backends.
    pub backends: u32,
    /// The age at which a session is replicated, in milliseconds.
    pub replicate_after_ms: u32,
    /// Idle timeout of TCP sessions (ms).
    pub idle_timeout_ms: u32,
    /// Idle timeout of UDP sessions (ms).
    pub udp_idle_timeout_ms: u32,
    /// Whether a director asks the other directors before it creates a session for an unknown UDP flow.
    pub udp_queries: bool,
    /// Whether packets of unknown sessions are answered with a reset instead of being dropped.
    pub resets_unknown: bool,
    /// How the client's address is passed to backends.
    pub client_address: ClientAddress,
    /// The listeners' forwarding mode and address families.
    pub forwarding: Forwarding,
    /// The schedulers, weights and persistence.
    pub scheduling: Scheduling,
    /// The TCP listener's `syn-cookies` setting.
    pub syn_cookies: SynCookies,
    /// The TCP listener's `retries` setting. `None` keeps the default.
    pub retries: Option<u8>,
    /// Whether the network delivers late copies of the segments that carry a SYN cookie.
    pub replays: bool,
    /// Whether the servers send data first. A client then waits after its handshake, and has nothing to retransmit.
    pub greetings: bool,
    /// Whether the router uses resilient hashing, which moves only the flows that have to move.
    pub resilient: bool,
    /// Delay, loss and duplication of packets.
    pub conditions: PacketConditions,
    /// The shortest and longest delay of a message between directors, in microseconds.
    pub peer_us: (u64, u64),
    /// The packet loss between directors, in parts per million. It applies throughout the run.
    pub peer_lost: u32,
    /// The largest drift of a director's clock, in parts per million.
    pub drift_ppm: u32,
    /// Number of connections that clients open.
    pub connections: u32,
    /// Whether some clients open another connection from the same port right after a close.
    pub reuses_ports: bool,
    /// Whether every TCP client is silent for three quarters of the idle timeout before its only request.
    pub idle_clients: bool,
    /// Whether the run has three extra connections whose sequence numbers advance past 4 GiB: one from the client to
    /// the backend, one from the backend to the client, and one in both directions.
    pub huge_transfers: bool,
    /// The earliest start time of a client connection, in microseconds.
    pub clients_from_us: u64,
    /// The time at which all faults heal and clients stop opening connections, in microseconds. The run's first phase,
    /// called the safety phase, ends at this time.
    pub heal_us: u64,
    /// The steady traffic that replaces the drawn connections. With it, no fault heals.
    pub steady: Option<steady::Steady>,
    /// The faults to inject.
    pub faults: Vec<PlannedFault>,
}

impl Plan {
    /// The full plan of a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let plan = if seed.is_multiple_of(lan::ONE_IN) {
            Plan::lan(seed)
        } else if placement::is_placed(seed) {
            Plan::placed(seed)
        } else {
            Plan::routed(seed)
        };
        plan.with_drawn_revert().with_drawn_second_copy()
    }

    /// In half of the runs, reverts a machine's disk to a snapshot during the run's last crash. Only one disk is
    /// reverted, because Raft cannot survive the loss of several voters' logs.
    ///
    /// A quarter of the reverts simulate a clone: the machine is switched off and copied, the copy runs until the
    /// crash, and then the original starts again. The copy and the original never run together, because the simulation
    /// lacks the real transport, which would refuse the clone.
    fn with_drawn_revert(mut self) -> Plan {
        let rng = &mut Rng::new(self.seed, "reverts");
        let crashes = self.faults.iter().filter(|f| matches!(f.fault, Fault::Crash(_)));
        if let Some(&PlannedFault { at_us, fault: Fault::Crash(id), .. }) =
            crashes.max_by_key(|f| f.at_us)
            && self.format == Format::NEWEST
            && rng.chance(1, 2)
        {
            let copied_us = rng.between(at_us / 4, at_us);
            let mut add =
                |at_us, until_us, fault| self.faults.push(PlannedFault { at_us, until_us, fault });
            add(copied_us, at_us + 1, Fault::Revert(id));
            if rng.chance(1, 4) && copied_us + 2 * S < at_us {
                add(copied_us - 1, copied_us + S, Fault::Crash(id));
            }
        }
        self
    }

    /// Like `from_seed`, with a round trip of 0.1 to 100 ms, jitter, and up to 10 % loss between the directors.
    pub fn distant(seed: u64) -> Plan {
        let rng = &mut Rng::new(seed, "distance");
        let decade_us = 50 * 10u64.pow(rng.below(4).min(2) as u32);
        let max_us = rng.between(decade_us, 10 * decade_us);
        let peer_lost = if rng.chance(1, 2) { rng.below(100_000) as u32 } else { 0 };
        Plan {
            peer_us: (rng.between(max_us / 2, max_us), max_us),
            peer_lost,
            ..Plan::from_seed(seed)
        }
    }

    /// Generates the plan for `seed`, for a cluster that uses BGP.
    pub fn routed(seed: u64) -> Plan {
        Plan::without_attacks(seed).with_drawn_traffic()
    }

    /// Draws the attacks and the listeners' settings.
    fn with_drawn_traffic(mut self) -> Plan {
        self.faults.extend(attackers::draw(&self));
        let forwarding = forwarding::draw(&self);
        self.with_forwarding(forwarding)
            .with_drawn_scheduling()
            .with_drawn_cookies()
            .with_drawn_greetings()
    }

    /// Like `routed`, but with full NAT over IPv4, the default scheduling, and no SYN floods or forged segments.
    pub fn without_attacks(seed: u64) -> Plan {
        let plan = Plan::harsh(seed);
        let upgrades = upgrade::draw(&plan);
        plan.with_upgrades(upgrades)
    }

    /// Like `without_attacks`, but all directors run the current release from the start.
    pub fn harsh(seed: u64) -> Plan {
        Plan::base(seed).with_mild_faults().with_harsh_faults()
    }

    fn with_harsh_faults(mut self) -> Plan {
        self.faults.extend(harsh::draw(&self));
        self
    }

    /// Like `harsh`, but without partitions into groups, a degraded peer network or stalled disks.
    pub fn mild(seed: u64) -> Plan {
        Plan { mild: true, ..Plan::base(seed) }.with_mild_faults()
    }

    fn with_mild_faults(mut self) -> Plan {
        self.faults = faults::draw(&self, &mut Rng::new(self.seed, "faults"));
        self.faults
            .extend(faults::draw_disks(&self, &mut Rng::new(self.seed, "disks full or failing")));
        self
    }

    /// Like `mild`, but without any faults, packet loss or duplication.
    pub fn fault_free(seed: u64) -> Plan {
        let mut plan = Plan::base(seed);
        plan.conditions.lost = 0;
        plan.conditions.duplicated = 0;
        plan
    }

    /// Like `fault_free`, but all directors are upgraded during the run.
    pub fn upgraded(seed: u64) -> Plan {
        let plan = Plan::fault_free(seed);
        let upgrades = upgrade::rolling(&plan, &mut Rng::new(seed, "upgrades"));
        plan.with_upgrades(upgrades)
    }

    /// Starts the directors with the previous release and adds these upgrades.
    #[must_use]
    pub fn with_upgrades(mut self, upgrades: Vec<PlannedFault>) -> Plan {
        if !upgrades.is_empty() {
            self.format = upgrade::PREVIOUS;
            self.faults.extend(upgrades);
        }
        self
    }

    fn base(seed: u64) -> Plan {
        let mut rng = Rng::new(seed, "plan");
        let directors = [2, 3, 3, 3, 4, 5][rng.below(6) as usize];
        let founding = if directors > 2 && rng.chance(1, 4) { directors - 1 } else { directors };
        let min_us = rng.between(20, 300);
        Plan {
            seed,
            without: None,
            watch: None,
            loses_updates: false,
            mild: false,
            format: Format::NEWEST,
            lan: None,
            placement: None,
            directors,
            founding,
            fast_lane: true,
            second_copy: SecondCopy::OtherDomain,
            yields_traffic: true,
            keeps_memory: Rng::new(seed, "memory").chance(1, 2),
            workers: rng.between(1, 2) as u16,
            shards: [2, 2, 4][rng.below(3) as usize],
            lips: rng.between(1, 2) as u16,
            backends: rng.between(2, 4) as u32,
            replicate_after_ms: rng.between(300, 1_500) as u32,
            idle_timeout_ms: rng.between(4_000, 10_000) as u32,
            udp_idle_timeout_ms: rng.between(2_000, 5_000) as u32,
            udp_queries: rng.chance(1, 2),
            resets_unknown: rng.chance(3, 4),
            client_address: {
                type C = ClientAddress;
                let drawn = Rng::new(seed, "client address").below(4) as usize;
                [C::None, C::None, C::Toa, C::ProxyV2][drawn]
            },
            forwarding: Forwarding::default(),
            scheduling: Scheduling::default(),
            syn_cookies: SynCookies::Auto,
            retries: None,
            replays: false,
            greetings: false,
            resilient: rng.chance(1, 2),
            conditions: PacketConditions {
                min_us,
                max_us: min_us + rng.between(0, 800),
                lost: if rng.chance(1, 2) { rng.below(10_000) as u32 } else { 0 },
                duplicated: if rng.chance(1, 2) { rng.below(5_000) as u32 } else { 0 },
            },
            peer_us: (rng.between(50, 300), rng.between(300, 2_000)),
            peer_lost: 0,
            drift_ppm: rng.below(300) as u32,
            connections: rng.between(60, 120) as u32,
            reuses_ports: true,
            idle_clients: false,
            huge_transfers: false,
            clients_from_us: 2 * S,
            heal_us: rng.between(30, 40) * S,
            steady: None,
            faults: Vec::new(),
        }
    }

    /// The time within which a connection must make progress after the faults heal, in microseconds.
    pub fn stall_timeout_us(&self) -> u64 {
        30 * S + u64::from(self.idle_timeout_ms) * MS
    }
}
