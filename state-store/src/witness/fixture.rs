//! Provides sessions and a table of copies for the tests of witnesses.

#[path = "../../tests/store/lab/copies.rs"]
mod copies;

pub(crate) use copies::MemoryCopies;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord,
};

/// Builds a session from client port `port` that director `creator` opened at time `stamp`. `isn` is the initial
/// sequence number (ISN) of the client's SYN.
pub(crate) fn record(port: u16, creator: u32, stamp: u64, isn: u32) -> SessionRecord {
    let seen = DirectionState { age_ms: 5, seq: 0, ack: 0 };
    let client = ([192, 0, 2, 1], port).into();
    let lip = ([198, 51, 100, creator as u8], port).into();
    SessionRecord {
        key: FlowKey::new(Protocol::Tcp, client, ([203, 0, 113, 10], 80).into()),
        reply: FlowKey::new(Protocol::Tcp, ([10, 0, 0, 1], 80).into(), lip),
        incarnation: Incarnation { stamp, creator: DirectorId(creator), counter: stamp, isn },
        generation: 0,
        listener: ListenerId(1),
        backend: BackendId(creator),
        mode: ForwardingMode::FullNat,
        owner: DirectorId(creator),
        flags: SessionFlags::CLIENT_OPENED,
        created_age_ms: 10,
        idle_timeout_ms: 900_000,
        isn_delta: 0,
        cookie_options: 0,
        client: seen,
        backend_seen: seen,
    }
}
