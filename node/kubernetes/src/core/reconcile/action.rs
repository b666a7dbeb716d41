//! Defines the messages between the reconciler and the shell, the code that performs its I/O.

use holdfast_admin::{ServiceChange, ServiceDocument};

use crate::core::notice::Notice;
use crate::core::objects::{Ingress, Kind, Metadata, Object};

/// An update from a watch on the Kubernetes API.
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
    /// A write to the Kubernetes API. `Metadata` identifies the Service, and the resource version from which the write
    /// was computed.
    Kubernetes(Box<Metadata>, Write),
}

/// A change of a service.
pub enum Change {
    Put(ServiceChange),
    /// A dry run of the change, which includes health checks of some backends.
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
