//! Collects the files of a support bundle that come from the director's admin API.

use std::path::Path;

use holdfast_admin::{ConfigDocument, DirectorReports, RevisionList};
use holdfast_config::NodeSpec;
use holdfast_schema::config::check_name;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Deadline, Item, machine, redact};
use crate::client::Client;
use crate::commands::history;
use crate::doctor;

#[derive(Clone, Copy)]
struct Api<'c> {
    client: &'c Client,
    deadline: Deadline,
}

impl Api<'_> {
    async fn get<T: DeserializeOwned>(self, path: &str) -> Result<T, String> {
        self.deadline
            .limit(async { self.client.get_parsed(path).await.map_err(|f| f.message().to_owned()) })
            .await
    }

    async fn json(self, name: &str, path: &str) -> Item {
        (name.to_owned(), self.get(path).await.map(redact::json))
    }

    /// The status of every director, or only of this director if the others cannot be queried.
    async fn statuses(self) -> Vec<Item> {
        let (own, all) = tokio::join!(
            self.json("status.json", "/v1/status"),
            self.get::<DirectorReports<Value>>("/v1/status/all")
        );
        let all = match all {
            Ok(all) => all,
            Err(reason) => return vec![own, ("directors/".to_owned(), Err(reason))],
        };
        let found =
            all.directors.into_iter().map(|(name, status)| (name, Ok(redact::json(status))));
        let missing = all.missing.into_iter().map(|(name, reason)| (name, Err(reason)));
        let named = found.chain(missing).filter(|(name, _)| check_name(name).is_ok());
        let others = named.map(|(name, status)| (format!("directors/{name}.json"), status));
        [own].into_iter().chain(others).collect()
    }

    /// The current configuration. If the daemon is down, the result is the copy that it saved last.
    async fn configuration(self, node: Option<&NodeSpec>) -> Vec<Item> {
        let text = |document: ConfigDocument| {
            redact::cluster_file(&document.spec.to_toml_at(document.revision))
        };
        let current = self.get("/v1/config").await.map(text);
        let saved = node.filter(|_| current.is_err()).map(|node| {
            // The saved state has the fields of a `ConfigDocument`. Its other fields are ignored.
            let saved =
                machine::read(&node.data_dir.join("last-cluster.json"), 2 * super::MAX_FILE_BYTES);
            let parse = |json: String| {
                serde_json::from_str(&json).map_err(|_| "it cannot be parsed".to_owned())
            };
            ("cluster-saved.toml".to_owned(), saved.and_then(parse).map(text))
        });
        [("cluster.toml".to_owned(), current)].into_iter().chain(saved).collect()
    }

    /// The list of revisions, and the configuration before the last change.
    async fn history(self) -> Vec<Item> {
        let list = self.get::<RevisionList>("/v1/config/history").await;
        let previous =
            list.as_ref().ok().and_then(|list| list.revisions.get(1)).map(|info| info.revision);
        let mut items =
            vec![("history.txt".to_owned(), list.map(|list| redact::text(&history::text(&list))))];
        if let Some(revision) = previous {
            let document =
                self.get::<ConfigDocument>(&format!("/v1/config/history/{revision}")).await;
            let text = document.map(|d| redact::cluster_file(&d.spec.to_toml_at(revision)));
            items.push(("cluster-previous.toml".to_owned(), text));
        }
        items
    }

    /// The metrics, whose labels contain only names and addresses.
    async fn metrics(self) -> Item {
        let text =
            async { self.client.get_text("/v1/metrics").await.map_err(|f| f.message().to_owned()) };
        ("metrics.txt".to_owned(), self.deadline.limit(text).await)
    }

    async fn doctor(self, node_file: &Path) -> Item {
        let options = doctor::Options { config: Some(node_file.to_owned()), ..Default::default() };
        let report = async { Ok(doctor::examine(self.client, &options).await) };
        (
            "doctor.txt".to_owned(),
            self.deadline.limit(report).await.map(|r| redact::text(&r.text())),
        )
    }
}

/// Collects the files. The largest come last, so that the size limit affects them first.
pub async fn collect(
    client: &Client,
    node_file: &Path,
    node: Option<&NodeSpec>,
    deadline: Deadline,
) -> Vec<Item> {
    let api = Api { client, deadline };
    let (doctor, certificates, discovery, owners, history, configuration, statuses, metrics) = tokio::join!(
        api.doctor(node_file),
        api.json("certificates.json", "/v1/certificates"),
        api.json("discovery.json", "/v1/discovery"),
        api.json("owners.json", "/v1/owners"),
        api.history(),
        api.configuration(node),
        api.statuses(),
        api.metrics(),
    );
    let small = [doctor, certificates, discovery, owners].into_iter();
    small.chain(history).chain(configuration).chain(statuses).chain([metrics]).collect()
}
