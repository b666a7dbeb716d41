//! Stores a replicated session compactly, because these records account for much of a daemon's memory.
//!
//! The memory bound in `docs/concepts/sizing.md` includes this record. For each of `max-sessions`, it counts at most:
//!
//! - 300 bytes for the session table with the copies as a witness, reserved at startup and resident when first used;
//! - 280 bytes for the fast lane, allocated at startup;
//! - 64 bytes for the workers' caches of sessions (32 with one worker), resident when first used;
//! - 280 bytes for the replica in a session group (about 160 for IPv4, and 240 with an IPv6 address);
//! - 250 bytes for snapshots, while a director fetches the sessions.
//!
//! With 64 session groups, its fixed parts are at most the following. The log entries, the records of ended sessions
//! and the queues of changes are limited for each group.
//!
//! - About 80 MiB for the program and counters, plus 512 KiB per possible processor and per worker, and 16 KiB for each
//!   pair of the two.
//! - 640 MiB for the database's memtables and cache and for recent log entries, when all groups are busy.
//! - 1,600 MiB for records of ended sessions, when replicated sessions end at a high rate.
//! - 4,400 MiB for queues of changes and writes, which are nearly empty unless the disk or a leader stalls.
//! - 144 MiB of queues and QUIC windows for each peer, which are nearly empty unless that peer stalls.
//!
//! Directors that are partitioned from each other can each fill their own table. The session groups then briefly hold
//! more than `max-sessions`, and each additional session takes a replica's memory.

use holdfast_schema::cluster::{BackendId, DirectorId, ListenerId};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord,
};

use crate::codec::disk::StoredSession;
use crate::codec::subscription::Watchers;

/// The source and destination of a session's key, followed by those of its reply key.
#[derive(Clone)]
enum Addresses {
    V4([[u8; 4]; 4]),
    Other(Box<[Addr; 4]>),
}

impl Addresses {
    fn new(all: [Addr; 4]) -> Addresses {
        match all.map(|address| address.v4_octets()) {
            [Some(a), Some(b), Some(c), Some(d)] => Addresses::V4([a, b, c, d]),
            _ => Addresses::Other(Box::new(all)),
        }
    }

    fn get(&self) -> [Addr; 4] {
        match self {
            Addresses::V4(all) => all.map(Addr::from_v4_octets),
            Addresses::Other(all) => **all,
        }
    }
}

/// A [`StoredSession`] without unused address bytes.
#[derive(Clone)]
pub(super) struct Packed {
    addresses: Addresses,
    ports: [u16; 4],
    protocols: [Protocol; 2],
    incarnation: Incarnation,
    generation: u32,
    listener: ListenerId,
    backend: BackendId,
    mode: ForwardingMode,
    owner: DirectorId,
    flags: SessionFlags,
    idle_timeout_ms: u32,
    isn_delta: u32,
    cookie_options: u32,
    created_age_ms: u32,
    client: DirectionState,
    backend_seen: DirectionState,
    created_ms: i64,
    client_ms: i64,
    backend_ms: i64,
    watchers: Watchers,
}

// If this size changes, update docs/concepts/sizing.md.
const _: () = assert!(size_of::<Option<Packed>>() <= 152);

impl Packed {
    pub(super) fn new(session: &StoredSession) -> Packed {
        let StoredSession { record, created_ms, client_ms, backend_ms, watchers } = session;
        let (key, reply) = (record.key, record.reply);
        Packed {
            addresses: Addresses::new([key.src, key.dst, reply.src, reply.dst]),
            ports: [key.src_port, key.dst_port, reply.src_port, reply.dst_port],
            protocols: [key.protocol, reply.protocol],
            incarnation: record.incarnation,
            generation: record.generation,
            listener: record.listener,
            backend: record.backend,
            mode: record.mode,
            owner: record.owner,
            flags: record.flags,
            idle_timeout_ms: record.idle_timeout_ms,
            isn_delta: record.isn_delta,
            cookie_options: record.cookie_options,
            created_age_ms: record.created_age_ms,
            client: record.client,
            backend_seen: record.backend_seen,
            created_ms: *created_ms,
            client_ms: *client_ms,
            backend_ms: *backend_ms,
            watchers: *watchers,
        }
    }

    /// The session's key and its reply key.
    pub(super) fn keys(&self) -> [FlowKey; 2] {
        let addresses = self.addresses.get();
        [0, 1].map(|side| FlowKey {
            src: addresses[2 * side],
            dst: addresses[2 * side + 1],
            src_port: self.ports[2 * side],
            dst_port: self.ports[2 * side + 1],
            protocol: self.protocols[side],
        })
    }

    /// The session, exactly as it was packed.
    pub(super) fn unpack(&self) -> StoredSession {
        let [key, reply] = self.keys();
        let record = SessionRecord {
            key,
            reply,
            incarnation: self.incarnation,
            generation: self.generation,
            listener: self.listener,
            backend: self.backend,
            mode: self.mode,
            owner: self.owner,
            flags: self.flags,
            created_age_ms: self.created_age_ms,
            idle_timeout_ms: self.idle_timeout_ms,
            isn_delta: self.isn_delta,
            cookie_options: self.cookie_options,
            client: self.client,
            backend_seen: self.backend_seen,
        };
        let Packed { created_ms, client_ms, backend_ms, watchers, .. } = *self;
        StoredSession { record, created_ms, client_ms, backend_ms, watchers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::record;

    #[test]
    fn sessions_of_both_families_are_restored_exactly() {
        for backend in ["10.0.0.7:8080", "[2001:db8::7]:8080"] {
            let mut record = record(1, 2, 13);
            record.reply = FlowKey::new(
                Protocol::Tcp,
                backend.parse().unwrap(),
                "198.51.100.3:4000".parse().unwrap(),
            );
            (record.generation, record.isn_delta, record.cookie_options) = (3, 4, 5);
            (record.client.seq, record.client.ack) = (6, 7);
            (record.backend_seen.seq, record.backend_seen.ack) = (8, 9);
            let session = StoredSession {
                record,
                created_ms: -10,
                client_ms: 11,
                backend_ms: 12,
                watchers: Watchers(13),
            };
            assert_eq!(Packed::new(&session).unpack(), session);
        }
    }
}
