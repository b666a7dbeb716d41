//! Simulates a whole cluster deterministically: on one thread, without a real clock, and with every choice drawn from a
//! seed.
//!
//! The cores (the decision-making parts, without I/O) of the crates director, state-store and node run together as they
//! do in the daemon. Their surroundings are simulated: clients and backends ([`endpoint`]), router, network and
//! machines ([`world`]), and the I/O between the cores ([`director`]). A seed determines the whole run ([`plan`]).
//! [`run`] runs one seed and reports violated rules, [`soak`] runs many seeds, and [`budget`] limits how many
//! connections the injected faults may cost.
#![forbid(unsafe_code)]

pub mod budget;
pub mod director;
pub mod endpoint;
pub mod plan;
pub mod rng;
pub mod run;
pub mod soak;
pub mod world;
