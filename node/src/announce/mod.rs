//! Decides when this director attracts traffic, and at which preference.
//!
//! [`machine`] is the pure state machine for joining, serving, draining ([`steps`]) and being cut off. [`view`] builds
//! its inputs, and [`desired`] translates its outputs into routes; both are pure too. [`shell`] does the I/O: it manages
//! the guard, the routes and the commands to the cluster. [`flush`] waits for the other directors, [`flush_job`] queries
//! them, and [`others`] checks whether they serve. [`sole_director`] handles what a sole member leaves to its next daemon.

pub mod desired;
pub mod flush;
pub mod flush_job;
pub mod machine;
pub mod others;
pub mod shell;
pub mod sole_director;
pub mod steps;
pub mod view;
