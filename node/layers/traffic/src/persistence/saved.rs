//! Saves the bindings of a cluster's only director in its data directory. In a larger cluster, a restarted director
//! copies the bindings from the other directors instead.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_director::persistence::Bindings;
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::{mono_ms, next_tick, unix_ms};
use holdfast_schema::persistence::Binding;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::service::Persistence;

/// The interval between two saves. A crash loses the bindings that were created since the last save.
const INTERVAL: Duration = Duration::from_secs(5);

/// Held while the file is written.
static STATE: Mutex<FileState> = Mutex::new(FileState { is_restored: false, digest: None });

struct FileState {
    /// Whether the file has been read, before which it must not be replaced.
    is_restored: bool,
    /// A hash of the bindings that this process has saved last.
    digest: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    cluster_id: String,
    /// The Unix time of the save, in milliseconds.
    at_ms: u64,
    bindings: Vec<Binding>,
}

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("persistence.json")
}

/// The cluster's ID, if this director is its only member.
fn sole_member_of(node: &Node) -> Option<String> {
    node.cluster()
        .filter(|cluster| cluster.members.len() == 1)
        .map(|cluster| cluster.cluster_id.clone())
}

/// Writes the file, unless `digest` shows that it has the same bindings with the same times of expiry.
fn write(
    path: &Path,
    cluster_id: String,
    table: &Bindings,
    (now_ms, at_ms): (u64, u64),
    digest: &mut Option<u64>,
) -> std::io::Result<()> {
    let (mut bindings, mut hasher) = (Vec::new(), DefaultHasher::new());
    table.scan(0, now_ms, |binding| {
        let Binding { key, backend, generation, stamp, evidence, ttl_ms } = binding;
        let expires_ms = now_ms + u64::from(ttl_ms);
        (key, backend, generation, stamp, evidence as u8, expires_ms).hash(&mut hasher);
        bindings.push(binding);
        true
    });
    if *digest == Some(hasher.finish()) {
        return Ok(());
    }
    holdfast_common::file::replace_through(
        &path.with_extension("json.new"),
        path,
        0o600,
        |file| {
            let mut output = BufWriter::new(file);
            serde_json::to_writer(&mut output, &Saved { cluster_id, at_ms, bindings })?;
            output.flush()
        },
    )?;
    *digest = Some(hasher.finish());
    Ok(())
}

fn read(
    path: &Path,
    cluster_id: &str,
    table: &Bindings,
    (now_ms, unix_ms): (u64, u64),
) -> std::io::Result<()> {
    let saved: Saved = serde_json::from_reader(BufReader::new(std::fs::File::open(path)?))?;
    let elapsed_ms = u32::try_from(unix_ms.saturating_sub(saved.at_ms)).unwrap_or(u32::MAX);
    for binding in saved
        .bindings
        .iter()
        .filter(|binding| saved.cluster_id == cluster_id && binding.ttl_ms > elapsed_ms)
    {
        table.merge(&Binding { ttl_ms: binding.ttl_ms - elapsed_ms, ..*binding }, now_ms);
    }
    Ok(())
}

/// Loads the bindings that the previous process saved. Blocks.
pub fn restore(persistence: &Persistence) {
    let node = &persistence.node;
    let mut state = STATE.lock();
    if let Some((cluster_id, table)) = sole_member_of(node).zip(persistence.bindings())
        && let Err(error) =
            read(&file(&node.spec.data_dir), &cluster_id, &table, (mono_ms(), unix_ms()))
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot read the saved persistence entries; clients are assigned again");
    }
    state.is_restored = true;
}

/// Saves the bindings if this director is the only member, and otherwise removes the file.
pub async fn save(persistence: &Arc<Persistence>) {
    let (node, persistence) = (persistence.node.clone(), persistence.clone());
    let saving = tokio::task::spawn_blocking(move || {
        let (mut state, path) = (STATE.lock(), file(&node.spec.data_dir));
        match (sole_member_of(&node), persistence.bindings().filter(|_| state.is_restored)) {
            (Some(cluster_id), Some(table)) => {
                write(&path, cluster_id, &table, (mono_ms(), unix_ms()), &mut state.digest)
            }
            (None, Some(_)) if path.exists() => {
                state.digest = None;
                std::fs::remove_file(path)
            }
            _ => Ok(()),
        }
    });
    if let Ok(Err(error)) = saving.await {
        tracing::warn!(%error, "cannot save the persistence entries");
    }
}

/// Saves the bindings periodically.
pub async fn run(persistence: &Arc<Persistence>) {
    loop {
        next_tick(INTERVAL).await;
        save(persistence).await;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::bucket::BucketKey;
    use holdfast_schema::cluster::BackendId;
    use holdfast_schema::persistence::{BindingKey, Evidence, TableId};

    use super::*;

    #[test]
    fn restored_bindings_have_aged() {
        let (dir, table) =
            (tempfile::tempdir().unwrap(), || Bindings::new(256, &BucketKey([1; 16])));
        let key = BindingKey { table: TableId(1), client: "10.0.0.0/24".parse().unwrap() };
        let (before, evidence) = (table(), Evidence::Verified);
        before.merge(
            &Binding {
                key,
                backend: BackendId(1),
                generation: 0,
                stamp: 0,
                evidence,
                ttl_ms: 9_000,
            },
            0,
        );
        let (path, mut digest) = (file(dir.path()), None);
        write(&path, "a".to_owned(), &before, (1_000, 50_000), &mut digest).unwrap();
        let first = std::fs::read(&path).unwrap();
        write(&path, "a".to_owned(), &before, (2_000, 51_000), &mut digest).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), first, "unchanged bindings are not saved again");
        let remaining = |cluster_id, unix_ms| {
            let after = table();
            read(&file(dir.path()), cluster_id, &after, (0, unix_ms)).unwrap();
            after.try_get(&key, 0).unwrap().map(|binding| binding.ttl_ms)
        };
        assert_eq!(
            [remaining("a", 53_000), remaining("a", 58_000), remaining("b", 50_000)],
            [Some(5_000), None, None]
        );
        let saved = before.try_get(&key, 3_000).unwrap().unwrap();
        before.merge(&Binding { ttl_ms: 9_000, ..saved }, 3_000);
        write(&path, "a".to_owned(), &before, (3_000, 52_000), &mut digest).unwrap();
        assert_eq!(remaining("a", 53_000), Some(8_000), "a prolonged binding is saved");
    }

    #[test]
    fn bindings_of_earlier_releases_are_read() {
        for (commit, backend) in [("871dc8b1", 9), ("d0382b31", 7)] {
            let dir = holdfast_node_fixture::released_data(commit);
            let json = std::fs::read(file(&dir.path().join("d1"))).unwrap();
            let binding = serde_json::from_slice::<Saved>(&json).unwrap().bindings[0];
            assert_eq!(
                (binding.key.client, binding.backend),
                ("10.72.1.2/32".parse().unwrap(), BackendId(backend))
            );
        }
    }
}
