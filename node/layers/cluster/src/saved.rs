//! Saves a copy of the latest cluster state in the data directory. `holdfastd --install-rules` reads the copy. The
//! daemon also reads it during a cold start, while the replicated store has no cluster state yet. The copy holds no
//! secrets: the private key of the cluster's certificate authority is never written to it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::ClusterSpec;
use holdfast_state_store::Store;
use parking_lot::Mutex;

use crate::Node;

/// The delay between a change and the write. One write then covers several changes in quick succession, and does not
/// compete with building the forwarding tables.
const WRITE_DELAY: Duration = Duration::from_millis(300);

/// The additional delay before a write, per backend. It limits the CPU time that is spent on writing a large state.
const DELAY_PER_BACKEND: Duration = Duration::from_micros(200);

/// The delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(10);

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("last-cluster.json")
}

/// Reads the saved state. Returns `None` if the file is missing or this software release cannot parse it.
pub fn read(data_dir: &Path) -> Option<ClusterState> {
    let path = file(data_dir);
    let text = std::fs::read(&path).ok()?;
    match serde_json::from_slice(&text) {
        Ok(cluster) => Some(cluster),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot parse the saved cluster state");
            None
        }
    }
}

/// The cluster state to serve until the store publishes one. The saved copy is used only as a last resort, because it
/// can be out of date.
pub fn at_start(store: &Store, data_dir: &Path) -> Option<Arc<ClusterState>> {
    let committed = store.offline_cluster().inspect_err(|error| {
        tracing::error!(%error, "cannot read the control database; the saved configuration may be out of date");
    });
    committed.ok().flatten().or_else(|| read(data_dir).map(Arc::new))
}

/// Writes successive states. It keeps the JSON of the declared listeners and sites, which can have thousands of rules.
#[derive(Default)]
struct Writer {
    /// Holds the listeners and the sites of `json`.
    encoded: ClusterSpec,
    json: Option<String>,
}

impl Writer {
    /// Replaces the saved state atomically.
    fn write(&mut self, data_dir: &Path, cluster: &ClusterState) -> std::io::Result<()> {
        let mut rest = cluster.clone();
        let listeners = std::mem::take(&mut rest.spec.listeners);
        let sites = std::mem::take(&mut rest.spec.sites);
        let is_known = self.encoded.listeners == listeners && self.encoded.sites == sites;
        let json = match self.json.take() {
            Some(json) if is_known => json,
            _ => format!(
                r#""listeners":{},"sites":{}"#,
                serde_json::to_string(&listeners)?,
                serde_json::to_string(&sites)?
            ),
        };
        self.encoded = ClusterSpec { listeners, sites, ..ClusterSpec::default() };
        // The configuration has the first list of this name, and an empty list of sites is omitted.
        let text =
            serde_json::to_string(&rest)?.replacen(r#""listeners":[]"#, self.json.insert(json), 1);
        holdfast_common::file::replace(&file(data_dir), 0o600, text.as_bytes())
    }
}

/// Rewrites the file whenever the cluster state changes.
pub async fn run(node: Arc<Node>) {
    let mut changed = node.store.cluster();
    let writer = Arc::new(Mutex::new(Writer::default()));
    loop {
        let current = changed.borrow_and_update().clone();
        let groups = current.iter().flat_map(|cluster| cluster.groups.values());
        let backends: usize = groups.map(|group| group.backends.len()).sum();
        if let Some(cluster) = current {
            let dir = node.spec.data_dir.clone();
            let writer = writer.clone();
            let written =
                tokio::task::spawn_blocking(move || writer.lock().write(&dir, &cluster)).await;
            if let Ok(Err(error)) = written {
                tracing::warn!(%error, "cannot save the cluster state in the data directory; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
        }
        if changed.changed().await.is_err() {
            return;
        }
        tokio::time::sleep(WRITE_DELAY + DELAY_PER_BACKEND * backends as u32).await;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::{cluster, with_proxies};

    use super::*;

    #[test]
    fn state_round_trips_and_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path()).is_none());
        let mut state = cluster();
        state.ca_key = "secret".to_owned();
        Writer::default().write(dir.path(), &state).unwrap();
        assert!(!std::fs::read_to_string(file(dir.path())).unwrap().contains("secret"));
        state.ca_key.clear();
        assert_eq!(read(dir.path()), Some(state));
        std::fs::write(file(dir.path()), "{").unwrap();
        assert!(read(dir.path()).is_none());
    }

    #[test]
    fn each_kind_of_change_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = with_proxies();
        let mut writer = Writer::default();
        let changes: [fn(&mut ClusterSpec); 5] = [
            |spec| spec.listeners[0].port += 1,
            |spec| spec.groups[0].backends[0].weight += 1,
            |spec| spec.sites.push(Default::default()),
            |spec| spec.sites.clear(),
            |spec| spec.listeners.clear(),
        ];
        for change in changes {
            change(&mut state.spec);
            writer.write(dir.path(), &state).unwrap();
            assert_eq!(read(dir.path()).unwrap().spec, state.spec);
        }
    }
}
