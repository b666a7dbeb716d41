//! This crate is the packet forwarder. It decides what to do with each frame ([`core`]) from the forwarding tables
//! ([`tables`]) and the sessions ([`session`]), and moves frames between AF_XDP rings ([`xdp`], [`worker`]). It does
//! not depend on Raft, RocksDB or tokio. `docs/internals/packet-path.md` describes the path of a packet.
//!
//! # Terms
//!
//! Forwarding:
//!
//! - *LIP* (local IP): an address that directors use as the source of full-NAT and tunnel packets.
//! - *Worker*: a thread that serves AF_XDP sockets. Its *packet core* decides what happens to each packet.
//! - *Private pair*: the veth pair through which frames pass between the tc hook and the workers.
//! - *Chunk*: a fixed-size buffer in the packet memory that a worker shares with the kernel.
//! - *Kick*: the system call that makes the kernel send the packets in a transmit ring.
//! - *Stall*: a long pause of a worker, during which other directors may have taken over its traffic.
//! - *Guard*: the process that withdraws a director's routes when its daemon crashes or hangs.
//! - *Fast lane*: the forwarding of established sessions inside the kernel, at XDP or tc, without a worker.
//! - *Flow entry*: the fast lane's key and rewrite for one direction of a session.
//! - *Ticket*: a serial number in front of a packet that the XDP program passes to a worker. The worker reports the
//!   ticket once the packet has left, so that later packets in the fast lane do not overtake that packet.
//! - *Generation*: one version of the array of next hops.
//! - *Counter slot*: the counters of one pair of listener and backend.
//! - *Eligible* backend: a backend that may receive new sessions. A backend is *dead* if it is unhealthy and another
//!   backend of its group is eligible.
//! - *Binding*: the assignment of a client to a backend, for session persistence.
//!
//! Sessions:
//!
//! - *End*, *endpoint*: a connection's client or backend. The *client key* and the *reply key* match their packets.
//! - *Slab*, *slot*, *L1*, *L2*, *quiescent*, *guest*: see [`session`].
//! - *Bucket*: one of 64 hash values of the client's address, port and protocol.
//! - *Port class*: the local ports of one LIP, backend and bucket.
//! - *Incarnation*: the value that distinguishes successive sessions with the same key.
//! - *Detached* session: a session that has lost its client key to a newer one, and only reserves its local port.
//! - *Duplicate*: a second session for one connection, opened when a retransmitted SYN reaches another director.
//! - *Sweep*: the periodic scan that frees ended sessions and proposes changes to the store.
//! - *Probe*: a TCP segment to which an end replies with its sequence numbers if it still has the connection.
//! - *Table time*: `CLOCK_MONOTONIC` in milliseconds plus `TIME_BASE_MS`.
//!
//! Replication:
//!
//! - *Store*: the Raft groups (*shards*) that replicate sessions.
//! - *Format*: a version of the data that directors store and exchange.
//! - *Owner*: the director that forwards a client's packets. A director *adopts* a session by becoming its owner.
//! - *Young session*: a session that the store does not have yet. Its owner *registers* it with *witnesses*, which are
//!   other directors that keep a copy.
//! - *Refresh*: the periodic update that keeps an active session from expiring in the store.
//! - *Flush*: the immediate replication of a director's sessions while it drains or stops.
//! - *Miss*: a packet whose session is unknown or possibly stale. It causes a *query* to the other directors, and is
//!   *parked* in the worker's *waiting room* meanwhile. A *denial* is the authoritative answer that no session exists.

#![deny(unsafe_code)]

pub mod capture;
pub mod core;
pub mod counter_slots;
pub mod director;
mod drop_reason;
pub mod fast_lane;
pub mod hook;
pub mod inspect;
pub mod load;
mod memory_hints;
pub mod persistence;
pub mod port;
mod rate_limit;
pub mod reach;
mod rewrite;
pub mod session;
pub mod steering;
pub mod syn_cookie;
pub mod tables;
pub mod wire;
pub mod worker;
#[allow(unsafe_code)] // rings, packet memory, system calls; every block has a safety comment
pub mod xdp;
