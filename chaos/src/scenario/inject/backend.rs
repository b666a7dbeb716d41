//! Implements the `reshuffle` fault, which changes the router's hash fields while backends are taken out of service.
//! One backend is drained and later undrained. Another backend, added just before the fault, is drained and removed.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_admin::{SessionCount, Status};

use super::{Effect, other_director};
use crate::admin;
use crate::clock::now_ms;
use crate::lab::plan::{Machine, Plan, backend};
use crate::lab::{backends, cluster, down, links};
use crate::scenario::run::Run;
use crate::wait::{until, until_every};

/// The group to which the new backend is added. This group serves the young connections, which end soon.
const GROUP: &str = backends::GROUPS[0];
/// The deadline for every director to start using the new backend.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The deadline for the new backend to become unused. Young connections live for about ten seconds.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(45);
/// The interval between removal attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The extra backend that this fault adds and later removes. Its number follows those of the lab's initial backends.
fn added_backend(plan: &Plan) -> Machine {
    backend(plan.backends + 1)
}

/// The backend that is only drained: the last of the lab's initial backends.
fn drained(plan: &Plan) -> Machine {
    backend(plan.backends)
}

async fn run_cli(run: &Run, args: &[&str]) -> Result<String> {
    cluster::holdfast(&run.plan, other_director(run, &[]), args).await
}

/// Adds a backend to remove later. The existing backends cannot be removed, as they have long-lived connections.
pub async fn add(run: &mut Run) -> Result<()> {
    let machine = added_backend(&run.plan);
    let name = machine.name();
    if !down::netns_exists(&run.plan.netns(machine)) {
        links::attach(&run.plan, machine).await?;
        backends::serve(&run.plan, machine).await?;
    }
    let address = SocketAddr::new(run.plan.families.backend_address(machine), backends::ECHO_PORT)
        .to_string();
    run_cli(run, &["backend", "add", GROUP, &name, &address]).await?;
    until("every director uses the new backend", JOIN_TIMEOUT, async || {
        let mut hashes = Vec::new();
        for director in run.plan.directors() {
            let status = admin::status(&run.plan.admin_socket(director)).await?;
            hashes.push(table_hash_with_backend(&status, &name)?);
        }
        hashes.dedup();
        ensure!(hashes.len() == 1, "the directors' tables differ");
        Ok(())
    })
    .await
}

/// Returns the hash of a director's forwarding tables. Fails if the tables do not have the newest configuration
/// revision yet, or if the backend `name` is not healthy yet.
fn table_hash_with_backend(status: &Status, name: &str) -> Result<u64> {
    let cluster = status.cluster.as_ref().context("the director is not in a cluster")?;
    let known = cluster.backends.iter().find(|b| b.group == GROUP && b.name == name);
    let healthy = known.with_context(|| format!("{name} is not known"))?.healthy;
    ensure!(healthy == Some(true), "{name} is not known to be healthy");
    let tables = status.tables.context("the director has no tables yet")?;
    ensure!(tables.revision == cluster.revision, "the director's tables have an older revision");
    Ok(tables.hash)
}

/// Drains both backends and changes the router's hash fields.
pub async fn reshuffle(run: &mut Run) -> Result<Effect> {
    let (to_remove, to_keep) = (added_backend(&run.plan).name(), drained(&run.plan).name());
    let mut effect = Effect { begin_ms: now_ms(), ..Effect::default() };
    run_cli(run, &["backend", "drain", GROUP, &to_remove]).await?;
    for group in backends::groups(&run.plan) {
        run_cli(run, &["backend", "drain", &group, &to_keep]).await?;
    }
    links::set_hash_fields(&run.plan, links::HashFields::WithoutProtocol).await?;
    effect.done_ms = now_ms();
    let count = count(run, &to_remove).await?;
    if count == 0 {
        effect
            .problems
            .push(format!("backend {to_remove}, which is to be removed, had no connections"));
    }
    effect.notes.push(format!("{to_remove} had {count} connections when it was drained"));
    Ok(effect)
}

/// Counts the backend's sessions that are neither closed nor reset.
async fn count(run: &Run, name: &str) -> Result<u64> {
    let backend_id = format!("{GROUP}/{name}");
    let output = run_cli(run, &["session", "count", "--backend", &backend_id]).await?;
    let count: SessionCount = serde_json::from_str(&output)
        .with_context(|| format!("invalid session count: {output}"))?;
    let open = count.by_state.iter().filter(|(state, _)| state != "closed" && state != "reset");
    Ok(open.map(|(_, n)| n).sum())
}

/// Removes the added backend as soon as it is unused, then immediately restores the router's hash fields and undrains
/// the other backend. The removal is retried, because the cluster refuses it while it would end a connection.
pub async fn remove(run: &mut Run, effect: &mut Effect) -> Result<()> {
    let (to_remove, to_keep) = (added_backend(&run.plan).name(), drained(&run.plan).name());
    let removed =
        until_every("the backend is removed", REMOVAL_TIMEOUT, RETRY_INTERVAL, async || {
            run_cli(run, &["backend", "remove", GROUP, &to_remove]).await
        });
    match removed.await {
        Ok(_) => {
            let after_ms = now_ms().saturating_sub(effect.begin_ms);
            effect
                .notes
                .push(format!("{to_remove} was removed after {:.1} s", after_ms as f64 / 1000.0));
        }
        Err(error) => effect.problems.push(format!("{to_remove} was not removed: {error:#}")),
    }
    links::set_hash_fields(&run.plan, links::HashFields::All).await?;
    for group in backends::groups(&run.plan) {
        run_cli(run, &["backend", "undrain", &group, &to_keep]).await?;
    }
    Ok(())
}
