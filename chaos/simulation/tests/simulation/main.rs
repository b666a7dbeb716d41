//! Tests that run the simulation with chosen seeds or faults.

mod basics;
mod command;
mod controls;
mod links;
mod lists;
mod placement;
mod protection;
mod regressions;
mod scheduling;
mod steady;
mod wraps;
