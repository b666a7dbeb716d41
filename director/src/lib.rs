//! This crate is the packet forwarder. It decides what to do with each frame ([`core`]) from the forwarding tables
//! ([`tables`]) and the sessions ([`session`]), and moves frames between AF_XDP rings ([`xdp`], [`worker`]). It does
//! not depend on Raft, RocksDB or tokio. `docs/internals/packet-path.md` describes the path of a packet.

#![deny(unsafe_code)]

pub mod capture;
pub mod core;
pub mod counter_slots;
pub mod director;
mod drop_reason;
pub mod fast_lane;
pub mod inspect;
pub mod load;
mod memory_hints;
pub mod persistence;
mod rate_limit;
pub mod reach;
mod rewrite;
pub mod session;
pub mod steering;
pub mod tables;
pub mod wire;
pub mod worker;
#[allow(unsafe_code)] // rings, packet memory, system calls; every block has a safety comment
pub mod xdp;
