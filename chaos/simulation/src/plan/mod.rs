//! What a seed stands for: the cluster, its network, its clients, and what goes wrong when.

pub mod cluster;
pub mod faults;
mod harsh;
mod schedule;
mod strangers;
pub mod upgrade;
pub mod way;

use holdfast_schema::config::ClientAddress;
use holdfast_schema::format::Format;

use crate::rng::Rng;
pub use faults::{Fault, Planned, Stream};
pub use way::Way;

const MS: u64 = 1_000;
const S: u64 = 1_000_000;

/// What is switched off, so that a check can be seen to fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Without {
    /// Nothing is ever proposed to the store.
    Replication,
    /// Homes are told of nothing.
    Tier1,
    /// Two sessions of one opening are not recognised.
    Twins,
    /// Every *no* counts.
    Authority,
    /// What the store has expired ends, whatever was seen of it here.
    Veto,
    /// What the store says of a key is taken for any use of it.
    Incarnations,
    /// A replica that has lost its memory comes back under its old number.
    ReplicaIds,
    /// Planned changes do not wait until everything is replicated.
    Flush,
    /// The cluster goes over to a newer format whatever its members read.
    Readers,
    /// The fast lane forwards segments whatever their numbers are.
    Numbers,
    /// The same, and a session whose packets need thought again stays in it.
    Leaving,
    /// A full pool of half-open sessions refuses newcomers.
    GivingWay,
    /// Queries do not carry the client's acknowledgement number.
    AckInQuery,
}

impl Without {
    /// All of them.
    pub const ALL: [Without; 13] = [
        Without::Replication,
        Without::Tier1,
        Without::Twins,
        Without::Authority,
        Without::Veto,
        Without::Incarnations,
        Without::ReplicaIds,
        Without::Flush,
        Without::Readers,
        Without::Numbers,
        Without::Leaving,
        Without::GivingWay,
        Without::AckInQuery,
    ];

    /// Its name on the command line.
    pub fn word(self) -> &'static str {
        match self {
            Without::Replication => "replication",
            Without::Tier1 => "tier1",
            Without::Twins => "twins",
            Without::Numbers => "numbers",
            Without::Leaving => "leaving",
            Without::GivingWay => "giving-way",
            Without::AckInQuery => "ack-in-query",
            Without::Authority => "authority",
            Without::Veto => "veto",
            Without::Incarnations => "incarnations",
            Without::ReplicaIds => "replica-ids",
            Without::Flush => "flush",
            Without::Readers => "readers",
        }
    }
}

/// How packets travel between clients, router, directors and backends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PacketWeather {
    /// Shortest way (us).
    pub least_us: u64,
    /// Longest way (us): packets overtake each other.
    pub most_us: u64,
    /// Lost, of a million.
    pub lost: u32,
    /// Delivered twice, of a million.
    pub twice: u32,
}

/// Everything a seed decides before the first event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// What is switched off.
    pub without: Option<Without>,
    /// The client socket of which the trace tells who knows it, and more. Changes nothing else.
    pub watch: Option<u64>,
    /// Whether it was drawn without the harsher faults ([`Plan::mild`]).
    pub mild: bool,
    /// The cluster's format at the start. At an older one its directors are of the release that brought it.
    pub format: Format,
    /// Directors, those that join late included.
    pub directors: u32,
    /// Directors that are there from the start.
    pub founding: u32,
    /// Workers of each.
    pub workers: u16,
    /// Whether their XDP programs forward by themselves.
    pub fast_lane: bool,
    /// Whether the memory of a process that died is kept for the next one.
    pub keeps_memory: bool,
    /// Session groups.
    pub shards: u16,
    /// LIPs of each director.
    pub lips: u16,
    /// Backends.
    pub backends: u32,
    /// When a session is replicated (ms).
    pub replicate_after_ms: u32,
    /// Idle timeout of TCP sessions (ms).
    pub idle_timeout_ms: u32,
    /// Idle timeout of UDP sessions (ms).
    pub udp_idle_timeout_ms: u32,
    /// Whether unknown UDP flows are asked for.
    pub udp_asks: bool,
    /// Whether packets of unknown sessions are reset (else dropped).
    pub resets_unknown: bool,
    /// How backends learn who their clients are.
    pub client_address: ClientAddress,
    /// How listeners forward, and over which families.
    pub way: Way,
    /// Whether the router moves only the flows that have to move.
    pub resilient: bool,
    /// Packets.
    pub weather: PacketWeather,
    /// Shortest and longest way of a message between directors (us).
    pub peer_us: (u64, u64),
    /// Parts in a million by which each director's clock is off.
    pub drift_ppm: u32,
    /// Connections that clients open.
    pub connections: u32,
    /// Whether some clients open another connection from the same port right after a close.
    pub reuses_ports: bool,
    /// Whether there are also three connections that advance past 4 GiB: up, down, and in both directions.
    pub huge_transfers: bool,
    /// When the first client comes (us).
    pub clients_from_us: u64,
    /// When the safety phase ends: faults heal, no new connection begins.
    pub heal_us: u64,
    /// What goes wrong.
    pub faults: Vec<Planned>,
}

impl Plan {
    /// What this seed stands for.
    pub fn of(seed: u64) -> Plan {
        let mut plan = Plan::trusting(seed);
        plan.faults.extend(strangers::draw(&plan));
        // The release before has full NAT over IPv4 alone.
        let way = if plan.format < Format::THIRD { plan.way } else { way::draw(&plan) };
        plan.by(way)
    }

    /// The same with full NAT over IPv4, and without anybody who floods the listener or makes up segments.
    pub fn trusting(seed: u64) -> Plan {
        let plan = Plan::harsh(seed);
        let upgrades = upgrade::draw(&plan);
        plan.upgrade(upgrades)
    }

    /// The same with directors of today's release from the start.
    pub fn harsh(seed: u64) -> Plan {
        let mut plan = Plan::mild(seed);
        plan.mild = false;
        plan.faults.extend(harsh::draw(&plan));
        plan
    }

    /// The same without partitions into groups, a bad network between directors, and disks that stall.
    pub fn mild(seed: u64) -> Plan {
        let mut plan = Plan { mild: true, ..Plan::calm(seed) };
        plan.faults = faults::draw(&plan, &mut Rng::new(seed, "faults"));
        plan.faults.extend(faults::draw_disks(&plan, &mut Rng::new(seed, "disks full or failing")));
        plan
    }

    /// The same without anything going wrong, and with fair weather.
    pub fn fair(seed: u64) -> Plan {
        let mut plan = Plan::calm(seed);
        plan.weather.lost = 0;
        plan.weather.twice = 0;
        plan
    }

    /// A fair world in which all directors are upgraded.
    pub fn upgraded(seed: u64) -> Plan {
        let plan = Plan::fair(seed);
        let upgrades = upgrade::one_after_the_other(&plan, &mut Rng::new(seed, "upgrades"));
        plan.upgrade(upgrades)
    }

    /// The same with directors of the release before, which are upgraded like this.
    #[must_use]
    pub fn upgrade(mut self, upgrades: Vec<Planned>) -> Plan {
        if !upgrades.is_empty() {
            self.format = Format::FIRST;
            // It has no place for that.
            self.client_address = ClientAddress::None;
            self.faults.extend(upgrades);
        }
        self
    }

    fn calm(seed: u64) -> Plan {
        let mut rng = Rng::new(seed, "plan");
        let directors = [2, 3, 3, 3, 4, 5][rng.below(6) as usize];
        let founding = if directors > 2 && rng.chance(1, 4) { directors - 1 } else { directors };
        let least_us = rng.between(20, 300);
        Plan {
            seed,
            without: None,
            watch: None,
            mild: false,
            format: Format::NEWEST,
            directors,
            founding,
            fast_lane: true,
            keeps_memory: Rng::new(seed, "memory").chance(1, 2),
            workers: rng.between(1, 2) as u16,
            shards: [2, 2, 4][rng.below(3) as usize],
            lips: rng.between(1, 2) as u16,
            backends: rng.between(2, 4) as u32,
            replicate_after_ms: rng.between(300, 1_500) as u32,
            idle_timeout_ms: rng.between(4_000, 10_000) as u32,
            udp_idle_timeout_ms: rng.between(2_000, 5_000) as u32,
            udp_asks: rng.chance(1, 2),
            resets_unknown: rng.chance(3, 4),
            client_address: {
                type C = ClientAddress;
                let drawn = Rng::new(seed, "client address").below(4) as usize;
                [C::None, C::None, C::Toa, C::ProxyV2][drawn]
            },
            way: Way::default(),
            resilient: rng.chance(1, 2),
            weather: PacketWeather {
                least_us,
                most_us: least_us + rng.between(0, 800),
                lost: if rng.chance(1, 2) { rng.below(10_000) as u32 } else { 0 },
                twice: if rng.chance(1, 2) { rng.below(5_000) as u32 } else { 0 },
            },
            peer_us: (rng.between(50, 300), rng.between(300, 2_000)),
            drift_ppm: rng.below(300) as u32,
            connections: rng.between(60, 120) as u32,
            reuses_ports: true,
            huge_transfers: false,
            clients_from_us: 2 * S,
            heal_us: rng.between(30, 40) * S,
            faults: Vec::new(),
        }
    }

    /// How long a connection may take from the healing on to show that it works (us).
    pub fn patience_us(&self) -> u64 {
        30 * S + u64::from(self.idle_timeout_ms) * MS
    }
}
