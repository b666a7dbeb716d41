//! Defines the messages between the reconciler and the shell.

use holdfast_schema::admin::{ServiceChange, ServiceDocument};

use crate::core::notice::Notice;
use crate::core::objects::{Ingress, Kind, Metadata, Object};

/// An update from a watch.
pub enum Update {
    /// All objects of a kind.
    Listed(Kind, Vec<Object>),
    Changed(Object),
    Deleted(Object),
    /// The watch has failed. A new listing will follow.
    Interrupted(Kind),
}

/// A request that the shell must send for one Service.
pub enum Action {
    Holdfast(Change),
    /// The metadata identify the Service, and the version on which the decision is based.
    Kubernetes(Box<Metadata>, Write),
}

/// A change of a service.
pub enum Change {
    Put(ServiceChange),
    /// A dry run, which checks some backends.
    Try(ServiceChange),
    Delete {
        generation: u64,
    },
}

/// A write to the API server.
pub enum Write {
    Finalizers(Vec<String>),
    /// Sets the addresses and the complete list of conditions. `None` leaves the addresses unchanged.
    Status(Option<Vec<Ingress>>, Vec<serde_json::Value>),
    Event(Notice),
}

/// The result of an [`Action`].
pub enum Outcome {
    /// The action succeeded. [`Change::Put`] and [`Change::Try`] return the service.
    Done(Option<ServiceDocument>),
    /// The object has changed since it was read.
    Conflict,
    /// The request was refused because of its contents, and changed nothing.
    Refused(String),
    /// The request failed, but may have taken effect.
    Failed(String),
}
