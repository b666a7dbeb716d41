//! Observes the cluster, and records its events in the event log.

mod account;
pub mod failovers;
mod findings;
mod states;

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
