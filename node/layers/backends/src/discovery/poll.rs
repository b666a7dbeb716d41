//! Queries each discovery source repeatedly in a task of its own, so that a slow source delays no other source.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::{DiscoverySpec, DiscoveryType};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::answer::{Answer, Entry, Family};
use super::etcd::Etcd;
use super::file::WatchedFile;
use super::plan::Answers;
use super::recent::Recent;
use super::{dns, rules};

/// A shorter TTL counts as this long.
const MIN_TTL: Duration = Duration::from_secs(1);

/// The longest time until a failed query is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The time limit for a whole query, which may consist of many lookups.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings that a source's queries depend on.
#[derive(Clone, PartialEq)]
struct Target {
    source: DiscoverySpec,
    families: Vec<Family>,
}

struct Poller {
    target: Target,
    answer: watch::Receiver<Option<Arc<Answer>>>,
    task: JoinHandle<()>,
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The tasks of all sources, by group and source. Dropping this value ends them.
#[derive(Default)]
pub struct Pollers {
    running: BTreeMap<(String, String), Poller>,
    /// Whether any answer has changed since the last call of [`Pollers::take_changed`].
    changed: watch::Sender<bool>,
}

impl Pollers {
    /// Starts, restarts and ends tasks to match the configuration. `folder` is the node file's `discovery-dir`.
    pub fn configure(&mut self, cluster: &ClusterState, folder: &Path) {
        let mut previous = std::mem::take(&mut self.running);
        for group in cluster.spec.groups.iter().filter(|group| !group.discovery.is_empty()) {
            let rules = rules::GroupRules::new(cluster, group);
            for source in &group.discovery {
                let key = (group.name.clone(), source.name.clone());
                let target =
                    Target { source: source.clone(), families: rules.families(source.family) };
                let poller = previous
                    .remove(&key)
                    .filter(|poller| poller.target == target)
                    .unwrap_or_else(|| {
                        let (sender, answer) = watch::channel(None);
                        let task = tokio::spawn(poll(
                            target.clone(),
                            Recent::new(listed_entries(cluster, &group.name, &source.name)),
                            folder.to_owned(),
                            sender,
                            self.changed.clone(),
                        ));
                        Poller { target, answer, task }
                    });
                self.running.insert(key, poller);
            }
        }
    }

    /// Whether any answer has changed since the last call.
    pub fn take_changed(&self) -> bool {
        self.changed.send_replace(false)
    }

    /// Waits until [`Pollers::take_changed`] would return true.
    pub async fn changed(&self) {
        let _ = self.changed.subscribe().wait_for(|changed| *changed).await;
    }

    /// The latest answer of each source that has one.
    pub fn answers(&self) -> Answers {
        self.running
            .iter()
            .filter_map(|(key, poller)| Some((key.clone(), poller.answer.borrow().clone()?)))
            .collect()
    }
}

/// Returns a source's backends as recorded in the cluster state, except those that it no longer lists.
pub fn listed_entries(cluster: &ClusterState, group: &str, source: &str) -> Vec<Entry> {
    let backends = cluster.discovery.source(group, source).into_iter().flat_map(|s| &s.backends);
    let listed = backends.filter(|(_, backend)| !backend.vanished && !backend.unlisted);
    listed
        .map(|(address, b)| Entry { address: *address, rank: b.backup.into(), weight: b.weight })
        .collect()
}

async fn poll(
    target: Target,
    mut recent: Recent,
    folder: PathBuf,
    latest: watch::Sender<Option<Arc<Answer>>>,
    changed: watch::Sender<bool>,
) {
    let Target { source, families } = &target;
    let (system, mut etcd, mut file) =
        (dns::System::default(), Etcd::default(), WatchedFile::default());
    loop {
        let query = async {
            match source.kind {
                DiscoveryType::Dns | DiscoveryType::Srv => {
                    let (mut answer, ttl) = dns::query(&system, source, families).await?;
                    let repeats_soon = recent.complete(&mut answer);
                    Ok((answer, if repeats_soon { MIN_TTL } else { ttl }))
                }
                DiscoveryType::Etcd => Ok((etcd.query(&folder, source).await?, Duration::MAX)),
                DiscoveryType::File => {
                    Ok((file.query(&folder, source.target(), source.port).await?, Duration::MAX))
                }
            }
        };
        let (mut answer, ttl) = tokio::time::timeout(QUERY_TIMEOUT, query)
            .await
            .unwrap_or_else(|_| Err(format!("the query took longer than {QUERY_TIMEOUT:?}")))
            .unwrap_or_else(|error| (Answer::failed(error), Duration::MAX));
        answer.entries.sort_unstable();
        let delay = delay(source, &answer, ttl);
        if latest.borrow().as_deref() != Some(&answer) {
            latest.send_replace(Some(Arc::new(answer)));
            changed.send_replace(true);
        }
        tokio::time::sleep(delay).await;
    }
}

/// The time until the next query.
fn delay(source: &DiscoverySpec, answer: &Answer, ttl: Duration) -> Duration {
    let delay = ttl.max(MIN_TTL).min(Duration::from_millis(source.longest_interval_ms().into()));
    if answer.error.is_some() || answer.entries.is_empty() { delay.min(RETRY_DELAY) } else { delay }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_is_respected_within_bounds() {
        let entries = vec![Entry::new("10.0.0.1:80".parse().unwrap(), None, None)];
        let (good, failed) =
            (Answer { entries, ..Answer::default() }, Answer::failed("timeout".to_owned()));
        let seconds = |interval_ms, answer, ttl| {
            delay(
                &DiscoverySpec { interval_ms, ..Default::default() },
                answer,
                Duration::from_secs(ttl),
            )
            .as_secs()
        };
        assert_eq!([0, 30, 86_400].map(|ttl| seconds(None, &good, ttl)), [1, 30, 300]);
        assert_eq!(seconds(Some(10_000), &good, 30), 10);
        assert_eq!(seconds(None, &failed, 30), 5);
    }
}
