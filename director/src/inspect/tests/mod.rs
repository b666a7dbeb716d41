//! Provides a packet core with a fast lane and a journal, for the tests of `explain` and `capture`.

mod filters;
mod predictions;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use etherparse::PacketBuilder;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::config::ListenerSpec;
use holdfast_schema::flow::{FlowKey, Protocol};

use super::Journal;
use crate::core::{Core, CoreConfig, Frame, HEADROOM, Verdict};
use crate::fast_lane::FastLane;
use crate::session::SessionTable;
use crate::tables::{ForwardingTables, NextHop, NextHops, fixture};

pub(crate) const NOW_NS: u64 = 1_000_000_000_000;

/// The cluster of [`fixture::cluster`], with a changed listener.
pub(crate) fn cluster(weights: &[u16], change: impl FnOnce(&mut ListenerSpec)) -> ClusterState {
    let mut cluster = fixture::cluster(weights);
    change(&mut cluster.listeners.get_mut("http").unwrap().spec);
    cluster
}

/// The key of a TCP connection from `client` to the listener.
pub(crate) fn key(client: &str) -> FlowKey {
    FlowKey::new(
        Protocol::Tcp,
        client.parse().unwrap(),
        SocketAddr::new(fixture::VIP.parse().unwrap(), 80),
    )
}

/// A TCP segment with 100 bytes of data, or without data if it has the SYN flag.
pub(crate) fn segment(key: &FlowKey, syn: bool, seq: u32, ack: Option<u32>) -> Vec<u8> {
    let (IpAddr::V4(src), IpAddr::V4(dst)) = (key.src.to_ip(), key.dst.to_ip()) else {
        panic!("{key}")
    };
    let ip = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4(src.octets(), dst.octets(), 64);
    let tcp = ip.tcp(key.src_port, key.dst_port, seq, 1_000);
    let tcp = if syn { tcp.syn() } else { tcp };
    let tcp = if let Some(ack) = ack { tcp.ack(ack) } else { tcp };
    let mut frame = Vec::new();
    tcp.write(&mut frame, if syn { &[] } else { &[7; 100] }).unwrap();
    frame
}

pub(crate) struct Rig {
    pub(crate) core: Core,
    pub(crate) sessions: Arc<SessionTable>,
    pub(crate) tables: Arc<ForwardingTables>,
    pub(crate) journal: Arc<Journal>,
}

impl Rig {
    /// All addresses except the ninth backend have a next hop.
    pub(crate) fn new(cluster: &ClusterState) -> Rig {
        let hop = NextHop { src_mac: [4; 6], dst_mac: [2; 6], mtu: 1500 };
        let routes = [("0.0.0.0/0", Some(hop)), ("198.51.0.9/32", None)];
        let hops = NextHops::new(routes.map(|(to, hop)| (to.parse().unwrap(), hop)).into());
        let tables =
            ForwardingTables::build(cluster, DirectorId(1), &|_| true, Arc::new(hops), None);
        let sessions = Arc::new(SessionTable::seeded(4_096, 4_096, DirectorId(1), 1, 1));
        sessions.removal().configure(tables.configured());
        let fast_lane = FastLane::without_program_for(4_096, [7; 4]);
        fast_lane.prepare(&tables);
        fast_lane.activate(&tables);
        sessions.flow_entries().set_fast_lane(Arc::new(fast_lane));
        let worker = sessions.register_worker();
        let config = CoreConfig::for_workers(4_096, 1);
        let mut core = Core::new(sessions.clone(), worker, config, 1, Arc::default());
        let journal = Arc::new(Journal::default());
        core.set_journal(journal.clone());
        Rig { core, sessions, tables: Arc::new(tables), journal }
    }

    pub(crate) fn process(&mut self, packet: &[u8]) -> Verdict {
        let mut chunk = chunk(packet);
        let mut verdicts = [Verdict::Parked];
        let mut frames = [Frame::new(&mut chunk, HEADROOM, packet.len())];
        self.core.process(&self.tables, NOW_NS, &mut frames, &mut verdicts);
        verdicts[0]
    }
}

/// A buffer that has `packet` at the offset `HEADROOM`.
pub(crate) fn chunk(packet: &[u8]) -> Vec<u8> {
    [&[0; HEADROOM], packet, &[0; 256]].concat()
}
