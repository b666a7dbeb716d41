//! Provides what workers need to show their work to an operator: the filter of a capture, and a journal of recent drops
//! and new sessions. `docs/internals/inspection.md` describes the design.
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
