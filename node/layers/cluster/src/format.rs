//! Manages the cluster's *format*, the version of the data that directors store and exchange.
//!
//! When all members can read a newer format, the leader of the control group switches the cluster to that format. An
//! operator can prevent the switch by setting a *hold* on any director.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_admin::FormatStatus;
use holdfast_node_os::clock::{TICK, mono_ms};
use holdfast_schema::cluster::{ClusterState, ControlCommand, DirectorId};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::format::Format;
use holdfast_state_store::control::format::FormatSwitch;

use crate::Node;

/// An operator's request to keep the cluster at its current format. The request is stored in the data directory.
pub struct FormatHold {
    file: PathBuf,
    held: AtomicBool,
}

impl FormatHold {
    /// Reads from the data directory whether a hold is set.
    pub fn read(data_dir: &Path) -> FormatHold {
        let file = data_dir.join("hold-format");
        let held = file.exists().into();
        FormatHold { file, held }
    }

    /// Whether a hold is set on this director.
    pub fn is_held(&self) -> bool {
        self.held.load(Ordering::Relaxed)
    }

    /// Sets or clears the hold. The change is on disk when this returns.
    pub fn set(&self, held: bool) -> io::Result<()> {
        match held {
            true => std::fs::File::create(&self.file)?.sync_all()?,
            false => match std::fs::remove_file(&self.file) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
                _ => {}
            },
        }
        if let Some(directory) = self.file.parent() {
            std::fs::File::open(directory)?.sync_all()?;
        }
        self.held.store(held, Ordering::Relaxed);
        Ok(())
    }
}

/// Describes the first key of the configuration that this release does not support, if there is one.
pub fn unsupported_key(spec: &ClusterSpec) -> Option<String> {
    let key = spec.keys_above(KEY_LEVEL).into_iter().next()?;
    Some(format!("the configuration has {key}, which this release does not support"))
}

/// The newest format that a member can read, or `None` if the member has not reported its status recently.
fn newest_readable(node: &Node, director: DirectorId) -> Option<Format> {
    match node.me() == Some(director) {
        true => Some(Format::NEWEST),
        false => node.summaries.get(director).map(|summary| summary.reads),
    }
}

/// The names of the directors on which an operator has set a hold.
pub fn holders(node: &Node, hold: &FormatHold, cluster: &ClusterState) -> Vec<String> {
    let holds = |director: &DirectorId| match node.me() == Some(*director) {
        true => hold.is_held(),
        false => node.summaries.get(*director).is_some_and(|summary| summary.holds_format),
    };
    let held = cluster.members.values().filter(|m| holds(&m.id));
    held.map(|m| m.name.clone()).collect()
}

/// The format information for `holdfast status`.
pub fn status(node: &Node, hold: &FormatHold, cluster: &ClusterState) -> FormatStatus {
    let mut waits_for = Vec::new();
    if cluster.format < Format::NEWEST {
        for member in cluster.members.values() {
            match newest_readable(node, member.id) {
                None => waits_for
                    .push(format!("{} has not reported which formats it supports", member.name)),
                Some(format) if format < Format::NEWEST => {
                    waits_for.push(format!("{} reads up to format {format}", member.name));
                }
                Some(_) => {}
            }
        }
        waits_for.extend(
            holders(node, hold, cluster)
                .iter()
                .map(|name| format!("{name} has a hold on the format")),
        );
    }
    FormatStatus { in_use: cluster.format, newest: Format::NEWEST, waits_for }
}

/// Tracks the formats that members can read. If this director leads the control group, the task also switches the
/// cluster to a newer format when the switch is due.
pub async fn run(node: Arc<Node>, hold: Arc<FormatHold>) {
    let (mut readiness, mut changes) = (FormatSwitch::default(), node.changes());
    loop {
        match node.cluster().is_some_and(|cluster| cluster.format < Format::NEWEST) {
            true => tokio::time::sleep(TICK).await,
            false => changes.wait(None).await,
        }
        let Some(cluster) = node.cluster() else { continue };
        // Followers track the formats too, so that a newly elected leader already knows how long each member has been
        // able to read the newer format.
        readiness.observe(&cluster, mono_ms(), |director| newest_readable(&node, director));
        if node.control_term().is_none() || !holders(&node, &hold, &cluster).is_empty() {
            continue;
        }
        let Some(to) = readiness.due(&cluster, mono_ms()) else { continue };
        tracing::info!(%to, "all members support this format; switching the cluster to it");
        let command = ControlCommand::RaiseFormat { to, next_director: cluster.next.director };
        if let Err(error) = node.store.control(command, TICK * 5).await {
            tracing::warn!(%to, %error, "cannot switch to the new format; retrying");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_hold_survives_restart() {
        let directory = tempfile::tempdir().unwrap();
        let hold = FormatHold::read(directory.path());
        assert!(!hold.is_held());
        hold.set(false).unwrap();
        hold.set(true).unwrap();
        assert!(hold.is_held() && FormatHold::read(directory.path()).is_held());
        hold.set(false).unwrap();
        assert!(!FormatHold::read(directory.path()).is_held());
    }
}
