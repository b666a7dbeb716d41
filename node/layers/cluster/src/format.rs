//! Manages the cluster's *format*, the version of the data that directors store and exchange.
//!
//! When all members can read a newer format, the cluster switches to it on request, or after a delay. An
//! operator can prevent the switch by setting a *hold* on any director. A cluster whose format is too old to serve is
//! switched at once, by [`pass_gate`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_admin::FormatStatus;
use holdfast_node_os::clock::{TICK, mono_ms};
use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, DirectorId, Refusal, RefusalCode,
};
use holdfast_schema::config::ClusterSpec;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::format::Format;
use holdfast_state_store::StoreError;
use holdfast_state_store::control::format::{
    FormatSwitch, Gate, Obstacle, Report, gate, readable_by_all,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::node::{Call, Node, parse_response};

/// The longest pause between two attempts to pass the gate.
const GATE_INTERVAL: Duration = Duration::from_millis(200);

/// An operator's request to keep the cluster at its current format. The request is stored in the data directory.
pub struct FormatHold {
    file: PathBuf,
    held: AtomicBool,
    switch: Mutex<FormatSwitch>,
    /// The tie-breaker's answer to the last [`Request`].
    tie_breaker_reads: Mutex<Option<(DirectorId, Format)>>,
}

impl FormatHold {
    /// Reads from the data directory whether a hold is set.
    pub fn read(data_dir: &Path) -> FormatHold {
        let file = data_dir.join("hold-format");
        let held = file.exists().into();
        FormatHold { file, held, switch: Mutex::default(), tie_breaker_reads: Mutex::default() }
    }

    /// Whether a hold is set on this director.
    pub fn is_held(&self) -> bool {
        self.held.load(Ordering::Relaxed)
    }

    /// Sets or clears the hold. The change is on disk when this returns.
    pub fn set(&self, held: bool) -> io::Result<()> {
        if held {
            std::fs::File::create(&self.file)?.sync_all()?
        } else {
            match std::fs::remove_file(&self.file) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
                _ => {}
            }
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

/// Asks a tie-breaker for the newest format that it can read. It broadcasts no summary.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// The only request.
    NewestFormat,
}

impl Call for Request {
    type Response = Format;
}

/// The newest format that a member can read, or `None` if the member has not reported its status recently.
fn newest_readable(node: &Node, hold: &FormatHold, member: DirectorId) -> Option<Format> {
    match *hold.tie_breaker_reads.lock() {
        _ if node.me() == Some(member) => Some(Format::NEWEST),
        Some((id, format)) if id == member => Some(format),
        _ => node.summaries.get(member).map(|summary| summary.reads),
    }
}

async fn ask_tie_breaker(node: &Node, hold: &FormatHold, cluster: &ClusterState) {
    let Some(id) = cluster.extensions.tie_breaker.as_ref().map(|member| member.id) else { return };
    let response = node
        .store
        .call(id, serde_json::to_vec(&Request::NewestFormat).unwrap_or_default(), TICK)
        .await;
    // A tie-breaker that refuses the request is too old for any switch.
    *hold.tie_breaker_reads.lock() =
        response.ok().map(|json| (id, parse_response(&json).unwrap_or_default()));
}

fn holds(node: &Node, hold: &FormatHold, director: DirectorId) -> bool {
    if node.me() == Some(director) {
        return hold.is_held();
    }
    node.summaries.get(director).is_some_and(|summary| summary.holds_format)
}

/// The names of the directors on which an operator has set a hold.
pub fn holders(node: &Node, hold: &FormatHold, cluster: &ClusterState) -> Vec<String> {
    let held = cluster.members.values().filter(|member| holds(node, hold, member.id));
    held.map(|member| member.name.clone()).collect()
}

fn decide_gate(node: &Node, hold: &FormatHold, cluster: &ClusterState) -> Gate {
    gate(cluster, |member| {
        let reads = newest_readable(node, hold, member)?;
        Some(Report { reads, holds: holds(node, hold, member) })
    })
}

/// Describes why the cluster's format keeps this director from serving, and the way out. Returns `None` if it does not.
pub fn gate_problem(node: &Node, hold: &FormatHold) -> Option<String> {
    let cluster = node.cluster()?;
    describe_gate(&cluster, &decide_gate(node, hold, &cluster))
}

fn describe_gate(cluster: &ClusterState, gate: &Gate) -> Option<String> {
    let describe = |(id, obstacle): &(DirectorId, Obstacle)| {
        let name = cluster.control_member(*id).map_or("a member", |member| &member.name);
        match obstacle {
            Obstacle::Silent => format!(
                "{name} does not respond: start it, or run `holdfast node remove {name} --force REASON`"
            ),
            Obstacle::TooOld => format!(
                "{name} runs a release before {}: upgrade it, or return this director to that release",
                Format::OLDEST_SERVED.oldest_release()
            ),
            Obstacle::Hold => {
                format!(
                    "{name} has a hold on the format: run `holdfast cluster release-format` there"
                )
            }
        }
    };
    let causes = match gate {
        Gate::Open => return None,
        Gate::Switch => "the switch is waiting for a majority".to_owned(),
        Gate::Closed(obstacles) => Vec::from_iter(obstacles.iter().map(describe)).join("; "),
    };
    Some(format!("the cluster's format {} is too old to serve; {causes}", cluster.format))
}

/// Waits until this director is a member of a cluster that it may serve, and switches the format if that is needed.
/// Meanwhile, `report` receives each new [problem](gate_problem).
pub async fn pass_gate(node: &Node, hold: &FormatHold, report: impl Fn(&str)) {
    let mut changes = node.changes();
    let mut reported = None;
    loop {
        let Some(cluster) = node.cluster() else {
            changes.wait(None).await;
            continue;
        };
        let gate = decide_gate(node, hold, &cluster);
        let Some(problem) = describe_gate(&cluster, &gate) else { return };
        if reported.as_ref() != Some(&problem) {
            report(&problem);
            reported = Some(problem);
        }
        if gate != Gate::Switch {
            ask_tie_breaker(node, hold, &cluster).await;
            changes.wait(Some(GATE_INTERVAL)).await;
        } else if let Err(error) =
            switch(node, &cluster, Format::OLDEST_SERVED, "this release serves no older format")
                .await
        {
            tracing::warn!(%error, "cannot switch to the new format; retrying");
            tokio::time::sleep(GATE_INTERVAL).await;
        }
    }
}

/// What a cluster lacks until it has switched to each format.
const POSTPONED: [(Format, &str); 2] = [
    (Format::TWELFTH, "`site add`, `site set`, imported files and the keys that this release adds"),
    (Format::TWELFTH, "tie-breakers that store neither the CA's key nor secrets"),
];

/// The format information for `holdfast status`.
pub fn status(node: &Node, hold: &FormatHold, cluster: &ClusterState) -> FormatStatus {
    let (mut waits_for, is_pending) = (Vec::new(), cluster.format < Format::NEWEST);
    if is_pending {
        for member in cluster.control_members() {
            match newest_readable(node, hold, member.id) {
                None => waits_for
                    .push(format!("{} has not reported which formats it supports", member.name)),
                Some(format) if !format.is_served() => {
                    waits_for.push(format!("{} runs a release that is too old", member.name));
                }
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
    let switches_in_s =
        (is_pending && waits_for.is_empty()).then(|| hold.switch.lock().remaining_ms() / 1_000);
    let postponed = POSTPONED.iter().filter(|(format, _)| cluster.format < *format);
    let postponed = postponed.map(|(_, what)| (*what).to_owned()).collect();
    FormatStatus {
        in_use: cluster.format,
        newest: Format::NEWEST,
        waits_for,
        switches_in_s,
        postponed,
    }
}

/// Switches to a newer format if `feature` needs that. A hold prevents the switch.
pub async fn require(
    node: &Node,
    hold: &FormatHold,
    needed: Format,
    feature: &str,
) -> Result<(), StoreError> {
    let cluster = node.cluster().ok_or(StoreError::NotMember)?;
    if cluster.format >= needed {
        return Ok(());
    }
    ask_tie_breaker(node, hold, &cluster).await;
    let readable = readable_by_all(&cluster, |member| newest_readable(node, hold, member));
    match readable.ok().flatten().filter(|to| *to >= needed && holders(node, hold, &cluster).is_empty()) {
        Some(_) => switch(node, &cluster, needed, feature).await,
        None => Err(StoreError::Refused(Refusal {
            code: RefusalCode::Precondition,
            message: format!(
                "{feature} needs format {needed}, and the cluster is at format {}: {}",
                cluster.format,
                status(node, hold, &cluster).waits_for.join(", ")
            ),
            hint: "upgrade and start all members, and end each hold with `holdfast cluster release-format`".to_owned(),
        })),
    }
}

async fn switch(
    node: &Node,
    cluster: &ClusterState,
    to: Format,
    cause: &str,
) -> Result<(), StoreError> {
    tracing::info!(%to, cause, "all members support this format; switching the cluster to it");
    let command = ControlCommand::RaiseFormat { to, next_director: cluster.next.director };
    if let ControlOutcome::Refused(refusal) = node.store.control(command, TICK * 5).await? {
        return Err(StoreError::Refused(refusal));
    }
    node.wait_until(TICK * 5, || node.cluster().is_some_and(|cluster| cluster.format >= to)).await;
    Ok(())
}

/// The interval at which the time until the switch is saved.
const SAVE_MS: u64 = 3_600_000;

/// Reads the time that the previous process has waited. It does not count if another release has run since.
fn read_waited_ms(file: &Path, incarnation: u64) -> Option<u64> {
    let (saved_by, waited_ms): (u64, u64) =
        serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    (saved_by + 1 == incarnation).then_some(waited_ms)
}

/// Tracks the formats that members can read. If this director leads the control group, the task also switches the
/// cluster to a newer format when the switch is due.
pub async fn run(node: Arc<Node>, hold: Arc<FormatHold>) {
    let (file, mut changes, mut saved) =
        (node.spec.data_dir.join("format-wait"), node.changes(), None);
    hold.switch.lock().waited_ms =
        read_waited_ms(&file, node.store.incarnation()).unwrap_or_default();
    loop {
        let Some(cluster) = node.cluster().filter(|cluster| cluster.format < Format::NEWEST) else {
            changes.wait(None).await;
            continue;
        };
        ask_tie_breaker(&node, &hold, &cluster).await;
        // Followers measure the time too, so that an election does not restart the wait.
        let readable = readable_by_all(&cluster, |member| newest_readable(&node, &hold, member));
        let (waited_ms, due) = {
            let mut switch = hold.switch.lock();
            switch.observe(mono_ms(), readable);
            (switch.waited_ms, switch.due())
        };
        if saved.replace(waited_ms / SAVE_MS) != Some(waited_ms / SAVE_MS) {
            let (file, text) =
                (file.clone(), format!("[{}, {waited_ms}]", node.store.incarnation()));
            // A failed write only postpones the switch.
            drop(tokio::task::spawn_blocking(move || {
                holdfast_common::file::replace(&file, 0o600, text.as_bytes())
            }));
        }
        if let Some(to) = due
            .filter(|_| node.control_term().is_some() && holders(&node, &hold, &cluster).is_empty())
            && let Err(error) =
                switch(&node, &cluster, to, "the time for a downgrade has passed").await
        {
            tracing::warn!(%to, %error, "cannot switch to the new format; retrying");
        }
        tokio::time::sleep(TICK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_gate_names_each_member_and_its_way_out() {
        let members = [(DirectorId(1), holdfast_node_fixture::member(1, false))].into();
        let cluster =
            ClusterState { members, format: Format(10), ..holdfast_node_fixture::cluster() };
        let describe = |gate| describe_gate(&cluster, &gate);
        assert_eq!(describe(Gate::Open), None);
        for (obstacle, way_out) in [
            (Obstacle::Silent, "`holdfast node remove d1 --force REASON`"),
            (Obstacle::TooOld, "d1 runs a release before 0.6.0: upgrade it"),
            (Obstacle::Hold, "d1 has a hold on the format: run `holdfast cluster release-format`"),
        ] {
            let text = describe(Gate::Closed(vec![(DirectorId(1), obstacle)])).unwrap();
            assert!(text.contains("format 10 is too old") && text.contains(way_out), "{text}");
        }
    }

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
