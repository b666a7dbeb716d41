//! Defines the messages about bindings that directors send to each other.

use holdfast_node_cluster::Call;
use holdfast_schema::persistence::Binding;
use serde::{Deserialize, Serialize};

use super::claims::ClaimRequest;
use super::exchange::{Page, Update};
use super::selection::Selection;

/// A message that is broadcast to the other directors.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// Persistence entries that the sender has created or prolonged.
    Bindings(Update),
}

/// A request to one director.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Requests a page of the director's persistence entries.
    Bindings {
        /// The position of the page, which is 0 or was given with the previous page.
        cursor: usize,
    },
    /// Asks the director to assign a backend to a client, unless the client has one.
    Claim(ClaimRequest),
    /// Removes persistence entries from the director.
    ClearBindings(Selection),
}

/// The response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// A page of persistence entries, or `None` if the director has none yet.
    Bindings(Option<Page>),
    /// The client's persistence entry, or `None` if the director cannot assign a backend.
    Claim(Option<Binding>),
    /// The number of persistence entries that were removed.
    BindingsCleared(u64),
}

impl Call for Request {
    type Response = Response;
}
