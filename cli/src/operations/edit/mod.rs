//! Changes the cluster's configuration by compare-and-set: reads the configuration or one of its items, modifies it, and
//! writes it back unless another client has changed it in the meantime.

mod item;

use std::collections::HashSet;
use std::time::Duration;

use holdfast_admin::{
    ChangeNote, ChangeResponse, ConfigChange, ConfigDocument, EditResponse, Status,
};
use holdfast_schema::cluster::check_message;
use holdfast_schema::config::keys::{KEY_LEVEL, UNREPORTED_KEY_LEVEL};
use holdfast_schema::config::{ClusterSpec, SpecError, validate, warnings};
use hyper::Method;
pub use item::{BackendId, Editor, Item};

use crate::client::{Client, Response};
use crate::failure::Failure;
use crate::operations::coverage;

/// The lowest `KEY_LEVEL` (the version of the set of configuration keys) that supports forecasts and ACME external
/// account binding.
pub const FORECAST_KEY_LEVEL: u16 = 7;

/// Maximum number of attempts when other clients change the configuration concurrently.
const MAX_ATTEMPTS: u32 = 5;

/// The options of a command that changes the configuration.
#[derive(Clone, Debug, Default)]
pub struct Options {
    pub force: Option<String>,
    pub message: Option<String>,
    /// The time within which the change must be confirmed.
    pub confirm_within_ms: Option<u32>,
}

impl Options {
    pub fn note(&self) -> ChangeNote {
        ChangeNote { message: self.message.clone(), sudo_user: sudo_user() }
    }

    /// Returns a note for the user if the change has a message but the cluster keeps no history in which to record it.
    pub fn unrecorded(&self, current: &ConfigDocument) -> Option<String> {
        (self.message.is_some() && !current.keeps_history).then(|| {
            "the message is not recorded: the cluster keeps a history only from format 6".to_owned()
        })
    }
}

/// The user who ran this command with `sudo`.
pub fn sudo_user() -> Option<String> {
    std::env::var("SUDO_USER").ok().filter(|name| check_message(name).is_ok())
}

/// Fetches the current configuration.
pub async fn current(client: &Client) -> Result<Response<ConfigDocument>, Failure> {
    client.get("/v1/config").await
}

/// Fails if the director's release predates a feature, because the director would silently ignore the feature's fields.
pub async fn require_level(client: &Client, level: u16, feature: &str) -> Result<(), Failure> {
    if client.get_parsed::<ConfigDocument>("/v1/config").await?.key_level >= Some(level) {
        return Ok(());
    }
    Err(Failure::precondition(
        format!("this director does not support {feature}"),
        "upgrade all directors first; nothing was changed",
    ))
}

/// Builds the request that replaces the configuration in `current`. Fails if the director does not support one of the
/// keys, because the director would ignore that key.
async fn request(
    client: &Client,
    current: &ConfigDocument,
    spec: ClusterSpec,
    options: Options,
) -> Result<ConfigChange, Failure> {
    if let Some(key) = spec.keys_above(current.key_level.unwrap_or(UNREPORTED_KEY_LEVEL)).first() {
        let director = client.get::<Status>("/v1/status").await?.value.director;
        let message = format!("director {director} does not support {key}");
        return Err(Failure::precondition(
            message,
            "upgrade all directors first; nothing was changed",
        ));
    }
    let note = current.keeps_history.then(|| options.note());
    let Options { force, confirm_within_ms, .. } = options;
    // An earlier release would ignore the field, and keep the change although it was never confirmed.
    if confirm_within_ms.is_some() && !current.keeps_history {
        return Err(Failure::precondition(
            "--confirm-within needs format 6, which this cluster does not use yet",
            "upgrade all directors, and check the format in `holdfast status`; nothing was changed",
        ));
    }
    Ok(ConfigChange {
        expected_revision: current.revision,
        spec,
        key_level: Some(KEY_LEVEL),
        force,
        note,
        confirm_within_ms,
    })
}

/// Writes a configuration. The cluster rejects the write unless its revision is still that of `current`.
pub async fn put(
    client: &Client,
    current: &ConfigDocument,
    spec: ClusterSpec,
    options: Options,
) -> Result<Response<ChangeResponse>, Failure> {
    client.send(Method::PUT, "/v1/config", &request(client, current, spec, options).await?).await
}

/// Asks the cluster whether it would accept this configuration. A rejection is returned as the same error that [`put`]
/// would return. Returns `Ok(None)` if the director's version of Holdfast does not support this check.
pub async fn validate_on_cluster(
    client: &Client,
    current: &ConfigDocument,
    spec: ClusterSpec,
    options: Options,
) -> Result<Option<EditResponse>, Failure> {
    let change = request(client, current, spec, options).await?;
    match client.send(Method::POST, "/v1/config/check", &change).await {
        Ok(response) => Ok(Some(response.value)),
        Err(failure) if failure.code() == "not-found" => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// A function that applies a command's change to a configuration.
pub trait Change: Fn(&mut ClusterSpec) -> Result<(), Failure> {}

impl<F: Fn(&mut ClusterSpec) -> Result<(), Failure>> Change for F {}

/// The outcome of a change.
pub enum Committed {
    /// The configuration at this revision already had the requested content.
    Unchanged(u64),
    /// The configuration was changed.
    Changed(Response<ChangeResponse>),
}

impl Committed {
    /// A revision that has the requested content.
    pub fn revision(&self) -> u64 {
        match self {
            Committed::Unchanged(revision) => *revision,
            Committed::Changed(response) => response.value.revision,
        }
    }
}

/// Applies `change` to a copy of a whole configuration, and validates the result.
fn changed_spec(old: &ClusterSpec, change: &impl Change) -> Result<ClusterSpec, Failure> {
    let mut spec = old.clone();
    change(&mut spec)?;
    let errors = new_errors(validate, old, &spec);
    if errors.is_empty() { Ok(spec) } else { Err(Failure::spec(&errors)) }
}

/// Waits before retrying after a conflict.
async fn pause(attempt: u32) {
    tokio::time::sleep(Duration::from_millis(20) * attempt).await;
}

impl Editor<'_> {
    /// Applies `change` to the whole configuration. After a concurrent change by another client, `change` is applied again
    /// to the new configuration.
    pub async fn edit_whole(&mut self, change: &impl Change) -> Result<Committed, Failure> {
        let (client, options) = (self.client, &self.options);
        for attempt in 1.. {
            let document: ConfigDocument = client.get_parsed("/v1/config").await?;
            let spec = changed_spec(&document.spec, change)?;
            if spec == document.spec {
                return Ok(Committed::Unchanged(document.revision));
            }
            let notes = new_errors(warnings, &document.spec, &spec);
            let uncovered = coverage::notes(client, &document.spec, &spec, false).await;
            match put(client, &document, spec, options.clone()).await {
                Ok(response) => {
                    let notes =
                        notes.iter().map(|note| format!("{} ({})", note.message, note.hint));
                    self.notes.extend(
                        options.unrecorded(&document).into_iter().chain(notes).chain(uncovered),
                    );
                    return Ok(Committed::Changed(response));
                }
                Err(failure) if failure.code() == "revision-conflict" && attempt < MAX_ATTEMPTS => {
                    pause(attempt).await;
                }
                Err(failure) => return Err(failure),
            }
        }
        unreachable!("the last attempt always returns")
    }
}

/// Returns the errors that a change introduced. Existing errors are ignored, so that a newer CLI can still repair a
/// configuration that an older CLI accepted.
fn new_errors(
    check: fn(&ClusterSpec) -> Vec<SpecError>,
    old: &ClusterSpec,
    new: &ClusterSpec,
) -> Vec<SpecError> {
    let mut errors = check(new);
    if !errors.is_empty() {
        let known: HashSet<String> = check(old).into_iter().map(|error| error.message).collect();
        errors.retain(|error| !known.contains(&error.message));
    }
    errors
}

/// Fails if a listener or one of its rules uses the group.
pub fn require_unused(spec: &ClusterSpec, name: &str) -> Result<(), Failure> {
    let users = spec.listeners.iter().filter(|listener| listener.groups().contains(&name));
    match users.map(|listener| listener.name.as_str()).collect::<Vec<_>>() {
        none if none.is_empty() => Ok(()),
        users => Err(Failure::precondition(
            format!("group \"{name}\" is used by listener {}", users.join(", ")),
            "remove the listener first, or give it and its rules another group",
        )),
    }
}
