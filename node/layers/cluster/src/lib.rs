//! Connects this director to the cluster: the replicated state, messages between directors, and the leader's duties.
#![forbid(unsafe_code)]

pub mod absence;
pub mod broadcast;
pub mod certificates;
pub mod confirmation;
pub mod endpoint;
pub mod format;
pub mod node;
pub mod placement;
pub mod planned;
pub mod recovery;
pub mod saved;
pub mod summary;
pub mod take_over;
pub mod text;
pub mod unsettled;

pub use node::{Call, Node, Shutdown};
