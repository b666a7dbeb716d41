//! Generates a client host's plan randomly from a seed. The plan lists the connections that the host opens during a
//! run.

use std::net::{IpAddr, SocketAddr};

use super::dialogue::{Dialogue, Ending, STRIDE, Volume};
use super::event::ConnectionId;
use super::tcp::TcpConfig;
use crate::rng::Rng;

/// The protocol of a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A listener that clients connect to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Target {
    /// The listener's address and port. The address has the same IP version as the clients' addresses.
    pub address: SocketAddr,
    /// The listener's protocol.
    pub transport: Transport,
    /// The listener's idle timeout. An idle connection's pause is shorter than this timeout by a few retransmission
    /// intervals.
    pub idle_timeout_us: u64,
}

/// The traffic pattern of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A few requests without pause.
    Short,
    /// Many requests with pauses.
    Long,
    /// Two or three requests, separated by pauses of almost the whole idle timeout.
    Idle,
    /// Sends one or a few SYNs and nothing more.
    HalfOpen,
    /// A few large requests or responses.
    Bulk,
    /// A UDP flow of numbered requests. Each request is sent again until it is answered.
    Udp,
}

/// One connection, or UDP flow.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConnectionPlan {
    /// The kind of connection, for use in reports. The other fields determine the connection's behaviour.
    pub kind: Kind,
    /// The data that is exchanged, and how the connection ends.
    pub dialogue: Dialogue,
    /// The destination.
    pub target: SocketAddr,
    /// The start time. If the connection has a predecessor (`after`), this is instead the delay after the predecessor's
    /// end.
    pub start_us: u64,
    /// The predecessor: the connection that uses the same port before this one.
    pub after: Option<ConnectionId>,
    /// The shortest and longest pause before each request.
    pub pause_us: (u64, u64),
    /// The initial sequence number. If the connection has a predecessor, this is instead an offset from the
    /// predecessor's last sequence number.
    pub isn: u32,
    /// Number of copies of the first SYN.
    pub syn_copies: u8,
    /// Whether the connection's segments carry a forged client address option, which must not reach the backend.
    pub forges_address: bool,
}

/// The parameters of [`ClientPlan::draw`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlanParams {
    /// The client host's address.
    pub address: IpAddr,
    /// The listeners that the host connects to.
    pub targets: Vec<Target>,
    /// Number of connections and flows.
    pub connections: u32,
    /// The first connection ID. The host uses up to `connections` consecutive IDs.
    pub first_id: u64,
    /// Connections begin between these times.
    pub begin_us: (u64, u64),
    /// TCP timeouts and sizes.
    pub tcp: TcpConfig,
    /// How long the host waits for expected data before it reports the connection as stalled.
    pub stall_timeout_us: u64,
}

/// The complete plan of a client host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientPlan {
    /// The host's address.
    pub address: IpAddr,
    /// Whether a connection sends nothing until it has the server's greeting.
    pub awaits_greeting: bool,
    /// The host's connections.
    pub connections: Vec<ConnectionPlan>,
    /// TCP timeouts and sizes.
    pub tcp: TcpConfig,
    /// How long the host waits for expected data before it reports the connection as stalled.
    pub stall_timeout_us: u64,
}

/// The first local port.
const FIRST_PORT: u64 = 20_000;

/// The number of bytes by which the sequence numbers of a huge transfer (see `add_huge`) advance. It exceeds 4 GiB, so
/// that sequence numbers repeat.
const HUGE_BYTES: u64 = (4 << 30) + (64 << 20);

impl ClientPlan {
    /// Adds a connection whose sequence numbers start just below 2^32 and advance by more than 4 GiB. The connection
    /// uses a port that no randomly drawn connection has.
    pub fn add_huge(
        &mut self,
        id: ConnectionId,
        volume: Volume,
        target: SocketAddr,
        start_us: u64,
        rng: &mut Rng,
    ) {
        let endings = [Ending::ClientCloses, Ending::BackendCloses, Ending::HalfClose];
        let dialogue = Dialogue {
            id,
            client: SocketAddr::new(self.address, FIRST_PORT as u16 - 1),
            requests: (HUGE_BYTES / u64::from(STRIDE)) as u16,
            volume,
            ending: endings[rng.below(3) as usize],
        };
        self.connections.push(ConnectionPlan {
            kind: Kind::Bulk,
            dialogue,
            target,
            start_us,
            after: None,
            pause_us: (0, 0),
            // The sequence numbers wrap within the PROXY header or the first request.
            isn: 0_u32.wrapping_sub(rng.between(1, 60) as u32),
            syn_copies: 1,
            forges_address: false,
        });
    }

    /// Draws a plan.
    #[must_use]
    pub fn draw(params: &PlanParams, seed: u64) -> ClientPlan {
        let mut rng = Rng::new(seed, "client plan");
        let mut connections: Vec<ConnectionPlan> = Vec::new();
        let mut port = FIRST_PORT + rng.below(1_000);
        let mut number = 0;
        while number < u64::from(params.connections) {
            let Some(target) = rng.pick(&params.targets).copied() else { break };
            port += rng.between(1, 9);
            let client = SocketAddr::new(params.address, port as u16);
            let mut plan =
                draw_connection(params, &target, client, params.first_id + number, &mut rng);
            number += 1;
            // Some connections get successors, which reuse the port shortly after the previous connection ends.
            let mut successors = 0;
            let reuses = plan.kind != Kind::Udp
                && plan.kind != Kind::HalfOpen
                && plan.dialogue.ending != Ending::Vanish
                && rng.chance(1, 6);
            if reuses {
                successors = rng.between(1, 3);
            }
            connections.push(plan.clone());
            for _ in 0..successors {
                if number == u64::from(params.connections) {
                    break;
                }
                plan.after = Some(plan.dialogue.id);
                plan.start_us = rng.below(300_000);
                plan.dialogue.id = ConnectionId(params.first_id + number);
                // The initial sequence number (ISN) is usually ahead of the predecessor's last sequence number by a few
                // seconds of the ISN clock (RFC 6528; Linux ticks every 64 ns). Sometimes the ISN is behind that
                // sequence number, and sometimes it is arbitrary.
                plan.isn = match rng.below(4) {
                    0 => 0_u32.wrapping_sub(rng.between(1 << 25, 1 << 30) as u32),
                    1 => rng.between(1 << 25, (1 << 32) - (1 << 25)) as u32,
                    _ => rng.between(1 << 25, 1 << 27) as u32,
                };
                number += 1;
                connections.push(plan.clone());
            }
        }
        ClientPlan {
            address: params.address,
            connections,
            awaits_greeting: false,
            tcp: params.tcp,
            stall_timeout_us: params.stall_timeout_us,
        }
    }
}

fn draw_connection(
    params: &PlanParams,
    target: &Target,
    client: SocketAddr,
    id: u64,
    rng: &mut Rng,
) -> ConnectionPlan {
    let kind = match (target.transport, rng.below(16)) {
        (Transport::Udp, _) => Kind::Udp,
        (Transport::Tcp, 0..=5) => Kind::Short,
        (Transport::Tcp, 6..=9) => Kind::Long,
        (Transport::Tcp, 10..=12) => Kind::Idle,
        (Transport::Tcp, 13) => Kind::HalfOpen,
        (Transport::Tcp, _) => Kind::Bulk,
    };
    let idle = target.idle_timeout_us;
    // Leave time for a few retransmissions, because the packet that ends the pause may be lost.
    let longest = idle.saturating_sub((idle / 16).max(params.tcp.retransmit_us * 4));
    let (requests, pause_us) = match kind {
        Kind::Short => (rng.between(1, 4), (0, 2_000)),
        Kind::Long => (rng.between(5, 40), (0, idle / 8)),
        Kind::Idle => (rng.between(2, 3), (longest - longest / 4, longest)),
        Kind::HalfOpen => (1, (0, 0)),
        Kind::Bulk => (rng.between(1, 3), (0, 1_000)),
        Kind::Udp if rng.chance(1, 4) => (rng.between(2, 3), (longest / 2, longest)),
        Kind::Udp => (rng.between(1, 30), (0, idle / 8)),
    };
    let volume = match kind {
        Kind::Bulk if rng.chance(1, 2) => Volume::Up,
        Kind::Bulk => Volume::Down,
        _ => Volume::Small,
    };
    let ending = match rng.below(20) {
        0..=6 => Ending::ClientCloses,
        7..=11 => Ending::BackendCloses,
        12..=13 => Ending::HalfClose,
        14..=15 => Ending::Simultaneous,
        16..=17 => Ending::Reset,
        18 => Ending::ResetInResponse,
        _ => Ending::Vanish,
    };
    ConnectionPlan {
        kind,
        dialogue: Dialogue {
            id: ConnectionId(id),
            client,
            requests: requests as u16,
            volume,
            ending: if kind == Kind::Udp { Ending::ClientCloses } else { ending },
        },
        target: target.address,
        start_us: rng.between(params.begin_us.0, params.begin_us.1),
        after: None,
        pause_us,
        isn: draw_isn(rng),
        syn_copies: if rng.chance(1, 8) { rng.between(2, 4) as u8 } else { 1 },
        forges_address: rng.chance(1, 12),
    }
}

/// Draws an initial sequence number, often so near to 2^32 that the sequence numbers wrap during the connection.
pub(super) fn draw_isn(rng: &mut Rng) -> u32 {
    match rng.below(4) {
        0 => rng.draw() as u32,
        1 => 0_u32.wrapping_sub(rng.between(1, 3) as u32),
        _ => 0_u32.wrapping_sub(rng.between(1, 60_000) as u32),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn params() -> PlanParams {
        let target = |port, transport| Target {
            address: SocketAddr::new("203.0.113.1".parse().unwrap(), port),
            transport,
            idle_timeout_us: 3_000_000,
        };
        PlanParams {
            address: "192.0.2.1".parse().unwrap(),
            targets: vec![target(80, Transport::Tcp), target(53, Transport::Udp)],
            connections: 40,
            first_id: 1_000,
            begin_us: (5, 9_000),
            tcp: TcpConfig::default(),
            stall_timeout_us: 1,
        }
    }

    #[test]
    fn plans_are_reproducible_and_within_bounds() {
        let mut covered = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let plan = ClientPlan::draw(&params(), seed);
            assert_eq!(plan, ClientPlan::draw(&params(), seed));
            assert_eq!(plan.connections.len(), 40);
            for (connection, id) in plan.connections.iter().zip(1_000..) {
                assert_eq!(connection.dialogue.id, ConnectionId(id));
                assert!(connection.dialogue.requests > 0 && connection.syn_copies > 0);
                assert!(connection.pause_us.0 <= connection.pause_us.1);
                assert!(connection.pause_us.1 <= 2_200_000, "{connection:?}");
                covered.insert(format!("{:?}", connection.kind));
                covered.insert(format!("{:?}", connection.dialogue.ending));
                covered.insert(format!("{:?}", connection.dialogue.volume));
                match connection.after {
                    None => assert!((5..=9_000).contains(&connection.start_us)),
                    // The predecessor must use the same port and must not be planned to go silent.
                    Some(before) => {
                        let before = (before.0 - 1_000) as usize;
                        let before = &plan.connections[before];
                        assert_eq!(before.dialogue.client, connection.dialogue.client);
                        assert_eq!(before.target, connection.target);
                        assert_ne!(before.dialogue.ending, Ending::Vanish);
                        covered.insert("successor".to_owned());
                    }
                }
            }
        }
        assert_eq!(covered.len(), 6 + 7 + 3 + 1, "{covered:?}");
    }

    #[test]
    fn plan_without_targets_has_no_connections() {
        let params = PlanParams { targets: Vec::new(), ..params() };
        assert!(ClientPlan::draw(&params, 1).connections.is_empty());
    }
}
