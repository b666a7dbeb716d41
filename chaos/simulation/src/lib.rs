//! Simulates a whole cluster deterministically: on one thread, without a real clock, and with every choice drawn from a
//! seed.
//!
//! The simulation runs the decision-making code of the crates director, state-store and node, without its I/O, and
//! connects that code as the daemon does. Everything else is simulated: clients and backends ([`endpoint`]); router,
//! network and machines ([`world`]); and each director's I/O ([`director`]). A seed determines the whole run
//! ([`plan`]). [`run`] runs one seed and reports violated rules, [`soak`] runs many seeds, and [`budget`] limits the
//! number of connections that may be lost to injected faults.
#![forbid(unsafe_code)]

pub mod budget;
pub mod director;
pub mod endpoint;
pub mod plan;
pub mod rng;
pub mod run;
pub mod soak;
pub mod world;

/// A run spends an eighth of its time in glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
