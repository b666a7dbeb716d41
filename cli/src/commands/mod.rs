//! Implements the commands. Each module holds a set of related commands and their arguments.

pub mod apply;
pub mod backend;
mod backend_drain;
pub mod capture;
pub mod certificate;
pub mod cluster;
pub mod config;
pub mod context;
pub mod discovery;
mod drain;
mod editing;
pub mod events;
pub mod explain;
pub mod group;
pub mod history;
pub mod import;
pub mod listener;
pub mod node;
pub mod owner;
pub mod persistence;
mod progress;
pub mod proxy;
mod recovery;
mod repeatable;
pub mod session;
pub mod site;
pub mod status;
pub mod support_bundle;
mod team;
pub mod token;
pub mod top;

use holdfast_schema::config::{closest, list_existing};

use crate::failure::Failure;
use crate::output::Context;

/// Builds the error for an unknown name. The hint suggests the closest existing name.
fn unknown_name<'n>(kind: &str, name: &str, all: impl Iterator<Item = &'n str> + Clone) -> Failure {
    let hint = match closest(name, all.clone()) {
        Some(suggestion) => format!("did you mean \"{suggestion}\"?"),
        None => match all.collect::<Vec<_>>() {
            none if none.is_empty() => format!("there is no {kind} at all"),
            all => list_existing(&all),
        },
    };
    Failure::not_found(format!("there is no {kind} \"{name}\""), hint)
}
