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
