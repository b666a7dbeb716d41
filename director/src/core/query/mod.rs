//! Defines the queries to other directors: their kinds, their timing and their results.
//!
//! A worker submits each query to the resolver only once, and processes the packet again with the result. The rate
//! limiter for queries is in the worker, because a flood must be dropped before it reaches another thread.

pub(super) mod kinds;
pub(super) mod miss;
pub(super) mod outcome;
pub mod tuning;
