//! Tests the session table as a whole, and provides the helpers that these tests share.

mod basics;
mod copies;
mod deadlines;
mod flush;
mod forced_removal;
mod holding;
mod idle_expiry;
mod lifetimes;
#[cfg(feature = "loom")]
pub(super) mod loom_models;
mod outage;
mod port_reuse;
mod reference_model;
mod refused_records;
#[cfg(not(feature = "loom"))]
mod restart_recovery;
mod store_sink;
mod stress;
mod sweep;
mod syn_flood;

use std::sync::Arc;

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord,
};

use super::{Lookup, NewSession, SessionTable, Side, Slot, WorkerHandle};

const ME: DirectorId = DirectorId(1);
const OTHER: DirectorId = DirectorId(2);

const OPENED: SessionFlags = SessionFlags::CLIENT_OPENED;

fn established() -> SessionFlags {
    OPENED.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED)
}

/// The client key (the flow key of the client's packets) of the `n`th flow.
fn key(n: u32) -> FlowKey {
    FlowKey {
        src: Addr::from_v4_octets((0x0a00_0000 + n).to_be_bytes()),
        dst: Addr::from_v4_octets([203, 0, 113, 10]),
        src_port: 40_000,
        dst_port: 80,
        protocol: Protocol::Tcp,
    }
}

/// The reply key (the flow key of the backend's packets) with the `n`th local port, counted from 1024. The director's
/// local IP address changes every 64,512 ports.
fn reply(n: u32) -> FlowKey {
    FlowKey {
        src: Addr::from_v4_octets([198, 51, 100, 1]),
        dst: Addr::from_v4_octets((0xc000_0200 + n / 64_512).to_be_bytes()),
        src_port: 8_080,
        dst_port: 1_024 + (n % 64_512) as u16,
        protocol: Protocol::Tcp,
    }
}

fn new_session(n: u32, local: u32, flags: SessionFlags) -> NewSession {
    NewSession {
        key: key(n),
        reply: reply(local),
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        bucket: Bucket::of_local_port(reply(local).dst_port),
        idle_timeout_ms: 900_000,
        replicate_after: ReplicateAfter::Millis(3_000),
        stamp: 1_000,
        isn: 7,
        flags,
        seq_end: 8,
        ack: 0,
        replaces: None,
        cookie: None,
    }
}

/// Another director's record of the `n`th flow.
fn record(n: u32, local: u32, stamp: u64, flags: SessionFlags) -> SessionRecord {
    let seen = DirectionState { age_ms: 100, seq: 11, ack: 12 };
    SessionRecord {
        key: key(n),
        reply: reply(local),
        incarnation: Incarnation { stamp, creator: OTHER, counter: u64::from(n), isn: 9 },
        generation: 0,
        listener: ListenerId(1),
        backend: BackendId(2),
        mode: ForwardingMode::FullNat,
        owner: OTHER,
        flags,
        created_age_ms: 5_000,
        idle_timeout_ms: 900_000,
        isn_delta: 0,
        cookie_options: 0,
        client: seen,
        backend_seen: seen,
    }
}

fn table(max_sessions: u32) -> (Arc<SessionTable>, WorkerHandle) {
    let table = Arc::new(SessionTable::seeded(max_sessions, max_sessions, ME, 1, 1));
    let handle = table.register_worker();
    (table, handle)
}

fn lookup_slot(table: &SessionTable, key: &FlowKey) -> Option<(Slot, Side)> {
    match table.lookup(key) {
        Lookup::Found(slot, side) => Some((slot, side)),
        Lookup::Absent => None,
        Lookup::Contended => panic!("lock contention without another thread"),
    }
}
