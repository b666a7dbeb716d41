//! The deterministic simulation of a cluster: one thread, no clock, every choice drawn from a seed.
//!
//! The cores of director, state-store and node run together as they do in the daemon. Their surroundings are
//! simulated: clients and backends ([`endpoint`]), router, network and machines ([`world`]), and the I/O shells
//! between the cores ([`director`]). A seed determines the whole run ([`plan`]). [`run`] runs one seed and reports
//! violated rules, [`soak`] runs many, and [`budget`] limits their permitted losses.
#![forbid(unsafe_code)]

pub mod budget;
pub mod director;
pub mod endpoint;
pub mod plan;
pub mod rng;
pub mod run;
pub mod soak;
pub mod world;
