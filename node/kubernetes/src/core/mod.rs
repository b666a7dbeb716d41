//! Makes the controller's decisions. This module does no I/O, and its callers supply the time.

mod addresses;
pub mod election;
mod mapping;
pub mod members;
pub mod notice;
pub mod objects;
pub mod options;
pub mod reconcile;
pub mod scope;
#[cfg(test)]
mod tests;
