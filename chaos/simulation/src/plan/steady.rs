//! Plans steady traffic that outlasts every timer of a finished session, with at most one failure, which is never
//! repaired.
//!
//! All timers have their defaults. The rate, the session table and the local ports are reduced by one common factor,
//! so each resource fills after the same time as in a cluster that `holdfast setup` has configured.
//!
//! There are 80 cases of four minutes, of which `make test` runs eleven. A case's name consists of the traffic, the
//! director that may fail, and its condition, such as `dns/voter/dead`.
//!
//! The full size, 63, has 3,000 connections or queries a second, two backends, all local ports, and the `max-sessions`
//! that `setup` chooses. The default size, 1, divides the rate, the ports and the table by 63. Fixed limits, such as
//! those of queries and probes, are not scaled. The network neither loses nor reorders packets.

use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;

use holdfast_director::tables::ALL_BLOCKS;
use holdfast_schema::config::limits::{DEFAULT_SESSIONS, LAN_SESSIONS};
use holdfast_schema::config::{
    ClientAddress, ClusterSpec, ListenerSpec, NewUdp, ReplicateAfter, UnknownSession,
};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{HALF_OPEN_LINGER_MS, TIME_WAIT_LINGER_MS, default_idle_timeout_ms};

use super::lan::{Interface, LinkFailure, Wiring};
use super::{Fault, MS, PacketConditions, Plan, PlannedFault, S, Scheduling};
use crate::endpoint::ConnectionId;
use crate::endpoint::dialogue::{Dialogue, Ending, Volume};
use crate::endpoint::plan::{ConnectionPlan, Kind};
use crate::rng::Rng;

/// Connections or queries a second, at full size.
const RATE: u32 = 3_000;

/// The mean number of queries on a pooled connection.
const POOLED_QUERIES: u16 = 30;

/// The number of client hosts. Each host searches its connections for every packet, so it should have few.
const CLIENTS: u32 = 250;

/// The time at which the traffic begins. The cluster has settled by then.
const BEGIN_US: u64 = 15 * S;

/// The time of the failure. By then, closed sessions expire as fast as new ones open.
pub const FAILURE_US: u64 = BEGIN_US + TIME_WAIT_LINGER_MS as u64 * MS + 10 * S;

/// A kind of ordinary traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Traffic {
    /// One query from each UDP port.
    Dns,
    /// One request, after which the server closes.
    Short,
    /// Two requests. The server closes after five idle seconds.
    KeepAlive,
    /// The server greets, and the client closes after about two minutes. Half of the connections idle until then.
    Pooled,
}

impl Traffic {
    /// All kinds.
    pub const ALL: [Traffic; 4] =
        [Traffic::Dns, Traffic::Short, Traffic::KeepAlive, Traffic::Pooled];
}

/// A cluster, and the director that may fail. In a pair, that director holds the VIP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Site {
    /// The voter of a pair on a LAN.
    Voter,
    /// The other director of that pair.
    NonVoter,
    /// The founder of three directors behind a BGP router.
    Bgp,
}

/// The lasting state of that director.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// Nothing fails.
    Healthy,
    /// The machine has lost power.
    Dead,
    /// The daemon hangs.
    Frozen,
    /// The director reaches clients and backends, but no other director.
    CutOff,
    /// The director's link to the LAN has a carrier, but carries nothing.
    SilentLink,
    /// Every write fails.
    FullDisk,
    /// No write completes.
    StalledDisk,
}

/// One run with steady traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Steady {
    /// The traffic.
    pub traffic: Traffic,
    /// The cluster.
    pub site: Site,
    /// The failure.
    pub condition: Condition,
    /// The number of blocks of 1,024 local ports. The full size is 63.
    pub size: u32,
}

impl fmt::Display for Steady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{:?}/{:?}/{:?}", self.traffic, self.site, self.condition).to_lowercase())
    }
}

impl Plan {
    /// The address of the UDP listener. Steady queries use the port of DNS, which implies `udp-replies`.
    pub fn udp_listener(&self) -> SocketAddr {
        let usual = self.forwarding.udp();
        if self.steady.is_some() { SocketAddr::new(usual.ip(), 53) } else { usual }
    }
}

impl Steady {
    /// Every kind of traffic, in each healthy cluster and with each failure.
    pub fn all(size: u32) -> impl Iterator<Item = Steady> {
        use Condition::{CutOff, Dead, Frozen, FullDisk, Healthy, SilentLink, StalledDisk};
        [Healthy, Dead, Frozen, CutOff, SilentLink, FullDisk, StalledDisk]
            .into_iter()
            .flat_map(|condition| {
                [Site::Voter, Site::NonVoter, Site::Bgp].map(|site| (site, condition))
            })
            .filter(|case| *case != (Site::Bgp, SilentLink))
            .flat_map(move |(site, condition)| {
                Traffic::ALL.map(|traffic| Steady { traffic, site, condition, size })
            })
    }

    fn scaled(self, full: u32) -> u32 {
        (full * self.size).div_ceil(ALL_BLOCKS.count_ones())
    }

    /// The capacity of each session table.
    pub fn max_sessions(self) -> u32 {
        self.scaled(if self.site == Site::Bgp { DEFAULT_SESSIONS } else { LAN_SESSIONS })
    }

    /// The director that may fail.
    pub fn victim(self) -> u32 {
        if self.site == Site::NonVoter { 2 } else { 1 }
    }

    /// The time for which a server keeps a connection after its last response.
    pub fn keep_alive_us(self) -> u64 {
        if self.traffic == Traffic::KeepAlive { 5 * S } else { 0 }
    }

    /// The period whose new connections may be delayed.
    pub fn failover_us(self) -> Range<u64> {
        match self.condition {
            Condition::Healthy => 0..0,
            // The latest handshakes are still under way.
            _ => FAILURE_US - 20 * MS..FAILURE_US + 2 * S,
        }
    }

    fn fault(self) -> Option<Fault> {
        let id = self.victim();
        Some(match self.condition {
            Condition::Healthy => return None,
            Condition::Dead => Fault::Crash(id),
            Condition::Frozen => Fault::Freeze(id),
            Condition::CutOff => Fault::Partition(vec![id]),
            Condition::SilentLink => Fault::Link(id, Interface::First, LinkFailure::Silent),
            Condition::FullDisk => Fault::FullDisk(id),
            Condition::StalledDisk => Fault::StallDisk(id),
        })
    }

    /// Builds the plan. The traffic continues, after the failure if there is one, for twice the longest default
    /// lifetime of a finished session.
    pub fn plan(self, seed: u64) -> Plan {
        let udp_idle_timeout_ms = default_idle_timeout_ms(Protocol::Udp);
        let lifetime_ms = udp_idle_timeout_ms.max(TIME_WAIT_LINGER_MS).max(HALF_OPEN_LINGER_MS);
        let fault = self.fault().map(|fault| PlannedFault {
            at_us: FAILURE_US,
            until_us: u64::MAX / 2,
            fault,
        });
        let end_us =
            fault.as_ref().map_or(BEGIN_US, |fault| fault.at_us) + 2 * u64::from(lifetime_ms) * MS;
        let queries = self.scaled(RATE) * ((end_us - BEGIN_US) / S) as u32;
        let (is_pair, is_pooled) = (self.site != Site::Bgp, self.traffic == Traffic::Pooled);
        let connections = if is_pooled { queries / u32::from(POOLED_QUERIES) } else { queries };
        let listener = ListenerSpec::default();
        let ReplicateAfter::Millis(replicate_after_ms) = listener.replicate_after else {
            unreachable!("sessions are replicated by default")
        };
        Plan {
            steady: Some(self),
            lan: is_pair.then_some(Wiring { two_interfaces: false, shared_peer_link: true }),
            lips: if is_pair { 1 } else { ClusterSpec::default().lips_per_director },
            backends: 2,
            // A constant delay keeps packets in order, as an ordinary network does within a flow.
            conditions: PacketConditions { min_us: 200, max_us: 200, lost: 0, duplicated: 0 },
            replicate_after_ms,
            idle_timeout_ms: listener.idle_timeout_ms,
            udp_idle_timeout_ms,
            udp_queries: listener.new_udp == NewUdp::Ask,
            resets_unknown: listener.unknown_session == UnknownSession::Reset,
            client_address: ClientAddress::None,
            scheduling: Scheduling { clients: CLIENTS, ..Scheduling::default() },
            greetings: is_pooled,
            faults: fault.into_iter().collect(),
            ..Plan::scheduled(
                seed,
                if is_pair { 2 } else { 3 },
                connections,
                BEGIN_US / MS..end_us / MS,
            )
        }
    }

    /// The connections of one client host. The hosts take turns, at equal intervals.
    pub fn connections(self, plan: &Plan, host: u32, rng: &mut Rng) -> Vec<ConnectionPlan> {
        let interval_us = (plan.heal_us - BEGIN_US) / u64::from(plan.connections);
        let connection = |(number, port): (u32, u16)| {
            let (kind, requests, pause_us, ending) = match self.traffic {
                Traffic::Dns => (Kind::Udp, 1, (0, 0), Ending::ClientCloses),
                Traffic::Short => (Kind::Short, 1, (0, 0), Ending::BackendCloses),
                Traffic::KeepAlive => (Kind::Long, 2, (0, S), Ending::BackendCloses),
                Traffic::Pooled if number.is_multiple_of(2) => {
                    (Kind::Idle, 1, (60 * S, 180 * S), Ending::ClientCloses)
                }
                Traffic::Pooled => {
                    (Kind::Long, 2 * POOLED_QUERIES - 1, (0, 4 * S), Ending::ClientCloses)
                }
            };
            let id = ConnectionId(u64::from(number) + 1);
            let client = SocketAddr::new(plan.forwarding.client(host), port);
            ConnectionPlan {
                kind,
                dialogue: Dialogue { id, client, requests, volume: Volume::Small, ending },
                target: if kind == Kind::Udp { plan.udp_listener() } else { plan.forwarding.tcp() },
                start_us: BEGIN_US + u64::from(number) * interval_us,
                after: None,
                pause_us,
                isn: rng.draw() as u32,
                syn_copies: 1,
                forges_address: false,
            }
        };
        (host..plan.connections).step_by(CLIENTS as usize).zip(20_000..).map(connection).collect()
    }
}
