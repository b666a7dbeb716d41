//! Simulates a whole cluster deterministically: on one thread, without a real clock, and with every choice drawn from a
//! seed.
//!
//! The simulation runs the decision-making code of the crates director, state-store and node, without its I/O, and
//! connects that code as the daemon does. Everything else is simulated: clients and backends ([`endpoint`]); router,
//! network and machines ([`world`]); and each director's I/O ([`director`]). A seed determines the whole run
//! ([`plan`]). [`run`] runs one seed and reports violated rules, [`soak`] runs many seeds, and [`budget`] limits the
//! number of connections that may be lost to injected faults. [`scale`] measures the work of a director in large clusters.
//! [`members`] runs the members' lives without traffic. [`demo`] describes one crash in plain words.
//!
//! [`holdfast_state_store`] defines the store's terms, such as shard, young session, witness, owner and miss.
//!
//! | term | meaning |
//! |---|---|
//! | plan | the cluster, traffic and faults of one run |
//! | coverage point | a counter that shows that a run reached a rare code path |
//! | permitted loss | a lost connection that an injected fault explains, and that therefore does not fail the run |
//! | core | a part of the product that makes decisions but performs no I/O |
//! | turn | one run of a director's periodic work |
//! | dialogue | the requests and responses on one connection, which the client describes in its *preamble* |
//! | record | one director's copy of a session |
//! | parked packet | a packet that a director holds back while it queries other directors for the session, or commits it |
//! | split SYN | a SYN and its retransmission that reach different directors, which open duplicate sessions |
//! | planned change | a director's join, drain or undrain |
//! | flush | the replication of a draining director's sessions, regardless of their age |
//! | fast lane | the XDP program's forwarding of established sessions without a worker |
//! | guard | the process that withdraws a director's routes when its daemon crashes or hangs |
//!
//! The simulation replaces the shells, so it tests a decision only if that decision is made in a core. Build it
//! separately, because cargo would otherwise compile the daemon with the simulation's features, which can disable
//! protections.
//!
//! Simulated code must not read a real clock, use a thread's random number generator or depend on a hash map's order.
//! Some seeds run twice to check this. Each kind of fault needs its own random stream, so that its draws do not change
//! the other faults.
//!
//! # Limits of the model
//!
//! - It has no connection limits or slow start, and no file for a sole director's persistence entries.
//! - Only schedules switch a backend's machine off. Each director learns of that after a fixed time, in place of a
//!   health check.
//! - Tie-breakers and `single-active` occur only in the members' lives, which have no traffic.
//! - With traffic, only schedules change the lists of peers (`tests/simulation/lists.rs`). They remove directors, but
//!   add none. An ignored test there runs 2,000 seeds.
//! - Endpoints have no window scaling and no SACK. Transfers past 4 GiB send only the last segment of each window.
//! - QUIC neither loses nor duplicates messages while a connection lasts. The datagrams of commits can be lost or
//!   reordered. Only they are relayed around a broken link, through one other director.
//! - `--mild` runs use only full NAT over IPv4.
//! - An upgrade starts from the previous release's format, but runs the current code throughout.
//! - Unless the servers speak first, directors treat every flood as heavy.
//! - LAN mode has two or three directors, and its faults follow one another.
#![forbid(unsafe_code)]

pub mod budget;
pub mod demo;
pub mod director;
pub mod endpoint;
pub mod members;
pub mod plan;
pub mod rng;
pub mod run;
pub mod scale;
pub mod soak;
pub mod world;

/// Replaces glibc's allocator, in which a run would spend an eighth of its time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
