//! Observes the cluster, and records its events in the event log.
//!
//! A director is `down` when another director loses its heartbeats. A drained director that is switched off is
//! `stopped`, which is no failure. An account has the time of the loss. The event of a revision has the author and the
//! message of the history, and that of a join token has its author. Findings begin as `active` and end as `over`.

mod account;
pub mod failovers;
mod findings;
mod states;
mod writers;

use super::features::Api;

/// Runs until the daemon stops.
pub async fn run(api: Api) {
    let path = api.node.spec.data_dir.join("events.json");
    api.events.load(&path).await;
    tokio::select! {
        () = api.events.save_changes(&path) => {}
        () = states::observe(&api) => {}
        () = findings::observe(&api) => {}
        () = failovers::observe(&api) => {}
    }
}
