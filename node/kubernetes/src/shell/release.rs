//! Finds out whether the Helm release that runs a director is being uninstalled.
//!
//! An uninstall deletes the pods' permissions before they stop, but so may a mistake. Only the deletion of the DaemonSet or
//! of its namespace therefore counts. A watch still reports the former after the permissions have ended.
//!
//! The Leases of the controller and of the selector remain until the namespace is deleted.

use std::cell::Cell;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::{AsyncBufReadExt, StreamExt};
use serde_json::Value;
use tokio::time::sleep;

use super::api_server::{ApiServer, Error, within};

/// The duration of one watch, which bounds the time for which a dead connection goes unnoticed.
const WATCH_TIME: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

pub struct Release {
    api: ApiServer,
    daemon_set: String,
    /// Whether the watch has last reported the DaemonSet as deleted.
    is_deleted: Cell<bool>,
}

fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

impl Release {
    pub fn new(api: &ApiServer, name: &str) -> Release {
        let daemon_set = format!("{name}-director");
        Release { api: api.clone(), daemon_set, is_deleted: Cell::new(false) }
    }

    fn daemon_sets(&self) -> String {
        format!("/apis/apps/v1/namespaces/{}/daemonsets", self.api.default_namespace())
    }

    pub async fn watch(&self) -> Infallible {
        loop {
            // The companion reports the failures of the API server.
            let _ = within(WATCH_TIME, self.read_events()).await;
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn read_events(&self) -> Result<(), Error> {
        let path = format!(
            "{}?watch=1&fieldSelector=metadata.name={}",
            self.daemon_sets(),
            self.daemon_set
        );
        let mut lines = pin!(self.api.stream(&path).await?.lines());
        while let Some(Ok(line)) = lines.next().await {
            let event: Value = serde_json::from_str(&line).map_err(Error::other)?;
            if event["type"] != "ERROR" {
                self.is_deleted.set(event["type"] == "DELETED" || is_terminating(&event["object"]));
            }
        }
        Ok(())
    }

    /// Returns false if in doubt.
    pub async fn is_uninstalled(&self) -> bool {
        let daemon_set = format!("{}/{}", self.daemon_sets(), self.daemon_set);
        let namespace = format!("/api/v1/namespaces/{}", self.api.default_namespace());
        match tokio::join!(self.api.get(&daemon_set), self.api.get(&namespace)) {
            (_, Ok(namespace)) if is_terminating(&namespace) => true,
            (Ok(daemon_set), _) => is_terminating(&daemon_set),
            (Err(error), _) => error.status == Some(404) || self.is_deleted.get(),
        }
    }
}
