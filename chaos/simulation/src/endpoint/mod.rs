//! Simulates client and backend hosts: deterministic endpoints that exchange IP packets as bytes. They use no clock and
//! no threads, and draw every choice from a seed.
//!
//! [`Client`] and [`Backend`] take packets and the current time. They return packets, their next wake-up time, and
//! [`Event`]s. They verify the checksums of every received packet and, with the `payload` module, every byte of every
//! stream.

mod backend;
mod client;
pub mod datagram;
mod deadlines;
pub mod dialogue;
pub mod event;
mod exchange;
mod history;
mod log;
pub mod packet;
pub mod payload;
pub mod plan;
mod reassembly;
pub mod segment;
mod service;
pub mod tcp;
mod timers;
mod udp;

pub use backend::{Backend, BackendConfig};
pub use client::Client;
pub use event::{ConnectionId, Event, EventKind, OpenConnection, Stray, Summary};
pub use plan::{ClientPlan, PlanParams, Target, Transport};
pub use tcp::TcpConfig;

#[cfg(test)]
mod tests;
