//! Replicates the state of a Holdfast cluster with raft-rs, stores it in RocksDB and exchanges it over QUIC. One Raft
//! group, the control group, stores membership and configuration. The session groups, or shards, store sessions. A
//! session is young until it has been replicated through Raft. Until then, other directors (its witnesses) hold a copy
//! in memory.
//!
//! [`Store`] is the handle that the rest of the daemon uses. Sessions are submitted through [`Store::propose`]. On
//! every director, the store delivers the sessions to the director's [`holdfast_schema::session::SessionSink`]. The
//! store does not handle packets.
//!
//! | module | what it is |
//! |---|---|
//! | [`codec`] | the byte format of everything on the wire and on disk |
//! | [`control`], [`shard`] | the deterministic state machines of the control group and of the shards |
//! | [`backup`] | the encrypted backup file of a cluster |
//! | [`keyring`] | the keys that encrypt the certificates' private keys in the replicated state |
//! | [`membership`] | the choice of voters: a pure function |
//! | [`witness`] | the logic that registers, stores and queries young sessions, without I/O |
//! | [`liveness`] | the logic of failure detection, without I/O |
//! | [`raft`] | the Raft groups (built on raft-rs), their logs and the threads that drive them |
//! | [`storage`] | RocksDB, the director's identity |
//! | [`peer`], [`pki`] | QUIC between directors, keys and certificates |
//! | `simulation` | support for deterministic simulation (feature `simulation`) |
//! | `store` | the `Store` handle, which finds leaders, queries peers and joins a cluster |
#![forbid(unsafe_code)]

pub mod backup;
pub mod codec;
pub mod control;
pub mod history;
pub mod keyring;
pub mod liveness;
pub mod membership;
pub mod memory;
pub mod metrics;
pub mod peer;
pub mod pki;
pub mod raft;
pub mod shard;
#[cfg(any(test, feature = "simulation"))]
pub mod simulation;
pub mod storage;
mod store;
pub mod transport;
pub mod witness;

pub use store::error::{Busy, StoreError};
pub use store::types::{
    Fsync, GroupStatus, Limits, MissVerdict, PeerCalls, PeerStatus, Phase, StoreConfig,
};
pub use store::{RegistrarHandle, Store, authority_expiry_s};
