//! Replicates the state of a Holdfast cluster with raft-rs, stores it in RocksDB and exchanges it over QUIC.
//!
//! [`Store`] is the handle that the rest of the daemon uses. Sessions are submitted through [`Store::propose`]. On
//! every director, the store delivers the sessions to the director's [`holdfast_schema::session::SessionSink`]. The
//! store does not handle packets.
//!
//! | term | meaning |
//! |---|---|
//! | control group | the Raft group that stores membership and configuration; its leader is the *control leader* |
//! | shard, session group | one of the Raft groups that store sessions |
//! | generation | a group's number, which increases when the group is re-created after losing its majority |
//! | driver | the component that runs local replicas: one for the control group, and one for all shards |
//! | subscriber | a director outside a shard, which receives only the sessions that it holds |
//! | feed | the queue of session changes that this director wants to propose |
//! | sink | the receiver of applied session changes; in the daemon, the session table |
//! | image | a state machine's encoded records, as sent in a snapshot |
//! | checkpoint | a write of a state machine's changed records, after which older log entries can be discarded |
//! | barrier | a no-op entry whose index is reported once it has been applied |
//! | incarnation | of a director: its boot count; of a session: one use of its addresses and ports |
//! | identity | a director's stored IDs, key, certificate and boot count |
//! | pinned key | the public key that the member list records for a director |
//! | join slot | the cluster's record of an unused join token |
//! | format | a version of the data that directors store and exchange |
//! | LIP | a local IP address, which a director uses as the source of packets to backends |
//! | owner | the director that forwards a session's client packets |
//! | young session | a session that has not been replicated through Raft yet |
//! | witness | a director that holds a copy of another director's young session in memory |
//! | orphan | an established young session whose owner has failed; its witnesses propose it for replication |
//! | bucket | one of 64 hash values of a client's address, port and protocol; it selects the shard and the witnesses |
//! | miss | a packet whose session is unknown or possibly stale; the director sends a *query* for it |
//! | denial | the answer that no such session exists |
//! | duplicate session | a second session for one connection, opened by a retransmitted SYN at another director |
//! | node layer | the part of the daemon that uses this crate |
//!
//! | module | what it is |
//! |---|---|
//! | [`codec`] | the byte format of everything on the wire and on disk |
//! | [`control`], [`shard`] | the deterministic state machines of the control group and of the shards |
//! | [`backup`] | the encrypted backup file of a cluster |
//! | [`keyring`] | the keys that encrypt the certificates' private keys in the replicated state |
//! | [`membership`] | the choice of voters: a pure function |
//! | [`placement`] | the choice of the directors that store each shard, without I/O |
//! | [`witness`] | the logic that registers, stores and queries young sessions, without I/O |
//! | [`liveness`] | the logic of failure detection, without I/O |
//! | [`life`] | the decisions from a member's start to its stop or removal, without I/O |
//! | [`permissions`] | what each role may request, without I/O |
//! | [`sealing`] | the encryption of the secrets that a tie-breaker receives, without I/O |
//! | [`raft`] | the Raft groups (built on raft-rs), their logs and the threads that drive them |
//! | [`storage`] | RocksDB, the director's identity |
//! | [`peer`], [`pki`] | QUIC between directors, keys and certificates |
//! | [`memory`] | an in-memory network for tests and benchmarks |
//! | `simulation` | support for deterministic simulation (feature `simulation`) |
//! | `store` | the `Store` handle, which finds leaders, queries peers and joins a cluster |
#![forbid(unsafe_code)]

pub mod backup;
pub mod blocking;
pub mod codec;
pub mod control;
mod error;
pub mod history;
pub mod keyring;
pub mod life;
mod limits;
pub mod liveness;
pub mod membership;
pub mod memory;
pub mod metrics;
pub mod peer;
pub mod permissions;
pub mod pki;
pub mod placement;
pub mod raft;
pub mod sealing;
pub mod shard;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
pub mod storage;
mod store;
pub mod transport;
mod view;
pub mod witness;

pub use error::{Busy, StoreError};
pub use limits::Limits;
pub use store::types::{GroupStatus, PeerCalls, PeerStatus, Phase, StoreConfig};
pub use store::{
    Founder, ListSource, Peers, RegistrarHandle, Store, authority_expiry_s, is_removed,
    set_aside_if_removed,
};
pub use view::View;
