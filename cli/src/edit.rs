//! Configuration changes: read the configuration, modify it, and write it back unless it changed in the meantime.

use std::time::Duration;

use holdfast_schema::admin::{ConfigChange, ConfigDocument, Done};
use holdfast_schema::config::{ClusterSpec, SpecError, validate, warnings};
use hyper::Method;

use crate::client::{Answer, Client};
use crate::failure::Failure;
use crate::output::Output;

/// Maximum number of attempts when other clients change the configuration concurrently.
const TRIES: u32 = 5;

/// Fetches the current configuration.
pub async fn current(client: &Client) -> Result<Answer<ConfigDocument>, Failure> {
    client.get("/v1/config").await
}

/// Writes a configuration that is based on `revision`.
pub async fn put(
    client: &Client,
    revision: u64,
    spec: ClusterSpec,
    force: Option<String>,
) -> Result<Answer<Done>, Failure> {
    let change = ConfigChange { expected_revision: revision, spec, force };
    client.send(Method::PUT, "/v1/config", &change).await
}

/// Asks the cluster whether it would accept this configuration. It fails with the same error as [`put`] would.
/// Returns false if the director's release does not support this check.
pub async fn judged(
    client: &Client,
    revision: u64,
    spec: ClusterSpec,
    force: Option<String>,
) -> Result<bool, Failure> {
    let change = ConfigChange { expected_revision: revision, spec, force };
    match client.send::<Done>(Method::POST, "/v1/config/check", &change).await {
        Ok(_) => Ok(true),
        Err(failure) if failure.code() == "not-found" => Ok(false),
        Err(failure) => Err(failure),
    }
}

/// Applies `change` to the configuration and prints `said`. After a concurrent change by another client, `change` is
/// applied again to the new configuration.
pub async fn edit(
    client: &Client,
    output: Output,
    force: Option<String>,
    said: &str,
    change: impl Fn(&mut ClusterSpec) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for attempt in 1.. {
        let document = current(client).await?.value;
        let mut spec = document.spec.clone();
        change(&mut spec)?;
        if spec == document.spec {
            let done = Done { revision: document.revision, message: "nothing to change".into() };
            let json = serde_json::to_value(&done).unwrap_or_default();
            return output.result(&json, || "nothing to change".to_owned());
        }
        let errors = new_ones(&validate(&document.spec), validate(&spec));
        if !errors.is_empty() {
            return Err(Failure::spec(&errors));
        }
        let notes = new_ones(&warnings(&document.spec), warnings(&spec));
        match put(client, document.revision, spec, force.clone()).await {
            Ok(answer) => {
                for note in notes.iter().filter(|_| !output.for_programs()) {
                    output.note(&format!("note: {} ({})", note.message, note.hint));
                }
                let revision = answer.value.revision;
                return output.result(&answer.json, || format!("{said} (revision {revision})"));
            }
            Err(failure) if failure.code() == "revision-conflict" && attempt < TRIES => {
                tokio::time::sleep(Duration::from_millis(20) * attempt).await;
            }
            Err(failure) => return Err(failure),
        }
    }
    unreachable!("the last attempt always returns")
}

/// Returns the errors that a change introduced. Existing errors are ignored, so that a newer CLI can still repair a
/// configuration that an older one allowed.
fn new_ones(before: &[SpecError], after: Vec<SpecError>) -> Vec<SpecError> {
    after.into_iter().filter(|e| !before.iter().any(|b| b.message == e.message)).collect()
}
