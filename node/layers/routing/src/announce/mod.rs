//! Decides when this director announces routes to attract traffic, and with which preference.
//!
//! [`machine`] is the state machine for joining, serving, draining ([`steps`]) and losing contact with the cluster.
//! [`view`] builds the machine's inputs, and [`desired`] translates its outputs into routes. These modules do no I/O.
//!
//! [`shell`] sets the routes, proposes commands to the cluster, manages the guard and publishes its [`state`].
//!
//! [`preparation`] precedes each planned change. [`others`] checks whether other directors serve traffic.
//! `sole_director` keeps the routes across a restart of the daemon if the cluster has only one member.
//! `needs` and `withdrawal` decide which VIPs are withdrawn by `no-backend = "withdraw"`.
//!
//! # Pauses
//!
//! - A pause shorter than `guard-timeout` has no effect. The default of 200 ms is the longest pause that BFD at 100 ms
//!   x 3 always tolerates.
//! - After a longer pause of the control loop or a worker, the guard withdraws the routes. They return as a last resort
//!   (metric 300) until the director has rejoined.
//! - While no other director serves, the guard keeps the routes for 3 s. It then withdraws them, because a hung daemon
//!   would not notice another director beginning to serve. A cluster's only director always keeps its routes.
//! - After a *stall*, a pause of the whole daemon or machine for over 300 ms, the routes become a last resort until the
//!   director has rejoined. They keep their preference if every other running director reports the same stall or, with
//!   BGP, announces no routes.
//!
//! # Planned changes
//!
//! A join, drain or undrain lasts until ten seconds after its last change of routes. Young sessions move as in a
//! failover, by lookups.
//!
//! - A joining or undraining director commits a no-op in every shard, and applies the logs up to that entry, before it
//!   announces routes.
//! - A draining or stopping director *flushes*: it replicates its sessions at once, including half-open ones. It lowers
//!   its routes when the earlier sessions are stored.
//! - Any other director looks up unknown UDP flows, and denies no session. It replicates an established session at once
//!   if no witness has acknowledged it, but no director waits for that.
//!
//! The control leader ends a planned change after ten minutes, or after ten seconds if its director has died. A
//! director that restarts within those ten seconds begins a new change.

pub mod desired;
pub mod machine;
mod needs;
pub mod others;
pub mod preparation;
pub mod shell;
mod sole_director;
pub mod state;
pub mod steps;
mod unserved;
pub mod view;
mod withdrawal;
