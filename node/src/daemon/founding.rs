//! Follows the list of peers, and creates the cluster from the files that the environment names.
//!
//! The secret never crosses the network, and no cluster is created with a secret that is a phrase of words. A member
//! that cannot read the list or the secret starts and serves, and reports a finding. A removed machine that runs again
//! moves its files to `former-member` in its data directory, and joins if it is listed. It creates no cluster while
//! that folder exists.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use futures_util::FutureExt;
use holdfast_admin::FindingKind;
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::next_tick;
use tokio::task::spawn_blocking;

use super::peer_list::Names;
use super::peers::{self, READ_INTERVAL, variable};

const SHARDS: u16 = 64;

/// The revision of a cluster that has never been configured.
const FIRST_REVISION: u64 = 1;

/// The pause after a cluster file was refused.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Makes this machine a member, and admits its peers. Returns only after an error.
pub async fn follow_list(node: &Arc<Node>) -> anyhow::Result<()> {
    let names = read_list(node, Names::default()).await?;
    let reporter = node.clone();
    let founder = || found(node).boxed_local();
    let gather =
        async { Ok(node.store.gather(Arc::new(move || reporter.lists()), &founder).await?) };
    tokio::try_join!(gather, watch_list(node, names), apply_cluster_file(node)).map(drop)
}

async fn read_list(node: &Arc<Node>, mut names: Names) -> anyhow::Result<Names> {
    let node = node.clone();
    let read = move || {
        let me = node.spec.peer_address;
        node.store.set_peers(peers::current(me, &mut names));
        let is_listed = node.store.peer_list().is_none_or(|list| list.entries.contains_key(&me));
        if !is_listed && let Some(new) = peers::new_address(me, &mut names) {
            bail!("this machine's address has changed from {me} to {new}; restarting");
        }
        if let Some(interface) = peers::new_interface(&node.spec) {
            bail!("the interface {interface} now leads to a range or a router; restarting");
        }
        Ok(names)
    };
    spawn_blocking(read).await?
}

async fn watch_list(node: &Arc<Node>, mut names: Names) -> anyhow::Result<()> {
    loop {
        next_tick(READ_INTERVAL).await;
        names = read_list(node, names).await?;
    }
}

/// Creates an empty cluster, or restores the named backup.
async fn found(node: &Node) -> Result<(), String> {
    let Some(backup) = variable("HOLDFAST_RESTORE_FILE") else {
        return node.store.init_cluster(SHARDS).await.map_err(|error| error.to_string());
    };
    let passphrase = variable("HOLDFAST_PASSPHRASE_FILE")
        .ok_or("HOLDFAST_RESTORE_FILE needs HOLDFAST_PASSPHRASE_FILE")?;
    let arguments = ["cluster", "init", "--from", &backup, "--passphrase-file", &passphrase];
    holdfast(node, &arguments).await.map_err(|error| format!("cannot restore {backup}: {error}"))
}

/// Applies the named cluster file while the cluster has no configuration. Any leader does so, because the founder can fail
/// in between.
async fn apply_cluster_file(node: &Node) -> anyhow::Result<()> {
    let Some(file) = variable("HOLDFAST_CLUSTER_FILE") else { return Ok(()) };
    let is_configured = || node.cluster().is_some_and(|c| c.revision > FIRST_REVISION);
    let report = |findings| node.summaries.reported.lock().insert("cluster file", findings);
    loop {
        node.wait_until(Duration::MAX, || is_configured() || node.control_term().is_some()).await;
        if is_configured() {
            report(Vec::new());
            return Ok(());
        }
        let result = holdfast(node, &["apply", &file]).await;
        report(Vec::from_iter(result.err().map(|error| {
            tracing::warn!(error, "cannot apply the cluster file");
            let message = format!("the cluster has no configuration: {error}");
            FindingKind::Configuration.problem("", message, format!("correct {file}"))
        })));
        node.wait_until(RETRY_DELAY, is_configured).await;
    }
}

/// Runs the command line against this daemon, so that a file means the same as in an operator's command.
async fn holdfast(node: &Node, arguments: &[&str]) -> Result<(), String> {
    let sibling = std::env::current_exe().map(|daemon| daemon.with_file_name("holdfast"));
    let program = sibling.ok().filter(|path| path.exists()).unwrap_or("holdfast".into());
    let mut command = Command::new(program);
    command.arg("--socket").arg(&node.spec.admin_socket).args(arguments).stdin(Stdio::null());
    let output = spawn_blocking(move || command.output()).await.map_err(|e| e.to_string())?;
    let output = output.map_err(|error| format!("cannot run holdfast: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(Vec::from_iter(String::from_utf8_lossy(&output.stderr).split_whitespace()).join(" "))
}
