//! Provides what workers need to show their work to an operator: the filter of a capture, and a journal of recent drops
//! and new sessions.
//!
//! A session does not record why its backend was chosen, and disappears soon after it closes. For `holdfast explain`,
//! each worker therefore keeps a journal of 4,096 new sessions and 4,096 drops. Drops are recorded at a limited rate,
//! which bounds the cost of a flood.
#![forbid(unsafe_code)]

mod filter;
mod headers;
mod journal;
mod syntax;
#[cfg(test)]
pub(crate) mod tests;

pub use filter::Filter;
pub(crate) use filter::Subject;
pub(crate) use headers::Headers;
pub use headers::SessionFacts;
pub use journal::{Dropped, Journal, Opened};
pub use syntax::FilterError;
