//! The targets for the director's packet path.

pub mod cookies;
mod oracle;
pub mod parsers;
pub mod quic_lb;
mod reference;
pub mod script;
pub mod seeds;
mod setup;
mod traffic;
