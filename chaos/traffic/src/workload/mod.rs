//! Generates the scenario's traffic. This module contains the clients, the backend services, and the record of each
//! connection.

pub(crate) mod background;
pub mod bulk;
pub mod burst;
pub(crate) mod client;
pub mod drip;
pub mod echo;
pub mod flood;
pub mod messages;
pub mod queries;
pub mod record;
pub mod recorder;
pub mod server;
pub mod udp;
pub mod web;
pub mod wire;

#[cfg(test)]
mod tests;
