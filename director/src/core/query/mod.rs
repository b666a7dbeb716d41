//! Defines the queries to other directors: their kinds, their timing and their results.

pub(super) mod kinds;
pub(super) mod miss;
pub(super) mod outcome;
pub mod tuning;
