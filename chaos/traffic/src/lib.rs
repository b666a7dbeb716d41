//! The part of `holdfast-chaos` that runs for each packet, byte or connection: clients, servers, floods, impaired links,
//! and the measurements of paths and pauses. The crate `holdfast-chaos` defines the terms.
//!
//! The profile `lab` optimises this crate, but not its caller. A generic or async function is compiled in the crate that
//! instantiates or awaits it. Entry points that must be fast are therefore not generic, and return boxed futures.
#![forbid(unsafe_code)]

pub mod clock;
pub mod command;
pub mod delay;
pub mod machine;
pub mod packet_socket;
pub mod pauses;
pub mod process;
pub mod relay;
pub mod router;
pub mod services;
pub mod wait;
pub mod workload;
