//! Changes the cluster's configuration by compare-and-set: reads the configuration or one of its items, modifies it, and
//! writes it back unless another client has changed it in the meantime.

mod item;

use std::collections::HashSet;
use std::time::Duration;

use holdfast_admin::{
    ChangeNote, ChangeResponse, ConfigChange, ConfigDocument, EditResponse, Status,
};
use holdfast_schema::cluster::check_message;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{ClusterSpec, SpecError, validate, warnings};
use hyper::Method;
pub use item::{BackendId, Editor, Item};

use crate::client::{Client, Response};
use crate::failure::Failure;
use crate::operations::coverage;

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
}

/// The user who ran this command with `sudo`.
pub fn sudo_user() -> Option<String> {
    std::env::var("SUDO_USER").ok().filter(|name| check_message(name).is_ok())
}

/// Fetches the current configuration.
pub async fn current(client: &Client) -> Result<Response<ConfigDocument>, Failure> {
    client.get("/v1/config").await
}

/// Builds the request that replaces the configuration in `current`. Fails if the director does not support one of the
/// keys, because the director would ignore that key.
async fn request(
    client: &Client,
    current: &ConfigDocument,
    spec: ClusterSpec,
    options: Options,
) -> Result<ConfigChange, Failure> {
    if let Some(key) = spec.keys_above(current.key_level.unwrap_or_default()).first() {
        let director = client.get::<Status>("/v1/status").await?.value.director;
        let message = format!("director {director} does not support {key}");
        return Err(Failure::precondition(
            message,
            "upgrade all directors first; nothing was changed",
        ));
    }
    let note = Some(options.note());
    let Options { force, confirm_within_ms, .. } = options;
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

/// The director's remarks about a change.
pub fn notes_of(response: &Response<ChangeResponse>) -> Vec<String> {
    serde_json::from_value(response.json["notes"].clone()).unwrap_or_default()
}

/// Asks the cluster whether it would accept this configuration. A rejection is returned as the same error that [`put`]
/// would return.
pub async fn validate_on_cluster(
    client: &Client,
    current: &ConfigDocument,
    spec: ClusterSpec,
    options: Options,
) -> Result<EditResponse, Failure> {
    let change = request(client, current, spec, options).await?;
    Ok(client.send(Method::POST, "/v1/config/check", &change).await?.value)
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
                    self.notes.extend(notes_of(&response));
                    self.notes.extend(notes.chain(uncovered));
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

/// Fails if a site, a listener or one of their rules uses the group.
pub fn require_unused(spec: &ClusterSpec, name: &str) -> Result<(), Failure> {
    if let Some(site) = spec.sites.iter().find(|site| site.groups().any(|group| group == name)) {
        return Err(Failure::precondition(
            format!("group \"{name}\" is used by site {}", site.name),
            format!("`holdfast site remove {}` removes both", site.name),
        ));
    }
    let users = spec.listeners.iter().filter(|listener| listener.groups().contains(&name));
    match users.map(|listener| listener.name.as_str()).collect::<Vec<_>>() {
        none if none.is_empty() => Ok(()),
        users => Err(Failure::precondition(
            format!("group \"{name}\" is used by listener {}", users.join(", ")),
            "remove the listener first, or give it and its rules another group",
        )),
    }
}
