//! Makes the proxies of an upgraded cluster require a MAC in PROXY headers, once no header can lack it.
//!
//! Directors apply the switch to format 11 at different times, and a session keeps the header with which it opened. The
//! leader therefore waits for every director, and then for the handshakes that were in progress.

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::{TICK, mono_ms};
use holdfast_schema::cluster::{ControlCommand, DirectorId, ExtensionCommand};

/// The time in which a session delivers its header or fails. A half-open session expires once the client's SYNs are 30 s
/// apart, Linux then repeats a SYN-ACK for a minute, and a proxy waits 10 s for the header.
const HANDSHAKE_MS: u64 = 120_000;

/// Measures how long all directors have been adding the MAC to new sessions.
#[derive(Default)]
struct Wait {
    needed: u64,
    since_ms: Option<u64>,
}

impl Wait {
    /// `versions` has the discovery version of each director's tables, or `None` for a silent director, which may be
    /// serving from an older state.
    fn is_over(
        &mut self,
        needed: u64,
        versions: impl IntoIterator<Item = Option<u64>>,
        now_ms: u64,
    ) -> bool {
        self.since_ms.take_if(|_| self.needed != needed);
        self.needed = needed;
        let all_add_mac = versions.into_iter().all(|version| version >= Some(needed));
        self.since_ms = all_add_mac.then_some(self.since_ms.unwrap_or(now_ms));
        self.since_ms.is_some_and(|since_ms| now_ms >= since_ms + HANDSHAKE_MS)
    }
}

fn tables_version(node: &Node, director: DirectorId) -> Option<u64> {
    match node.me() == Some(director) {
        true => Some(node.summaries.own.load().discovery_version),
        false => node.summaries.get(director).map(|summary| summary.discovery_version),
    }
}

/// Whether this director should propose the requirement now, or `None` if the requirement is not pending.
fn is_due(node: &Node, wait: &mut Wait) -> Option<bool> {
    let cluster = node.cluster()?;
    let needed = cluster.extensions.header_mac_pending?;
    let versions = cluster.members.keys().map(|director| tables_version(node, *director));
    Some(wait.is_over(needed, versions, mono_ms()) && node.control_term().is_some())
}

/// Runs indefinitely. Followers measure the time too, so that an election does not restart the wait.
pub async fn run(node: &Node) {
    let (mut wait, mut changes) = (Wait::default(), node.changes());
    loop {
        let Some(due) = is_due(node, &mut wait) else {
            changes.wait(None).await;
            continue;
        };
        if due {
            tracing::info!(
                "all directors authenticate their PROXY headers; making the proxies require it"
            );
            let command = ControlCommand::Extension(ExtensionCommand::RequireHeaderMac);
            if let Err(error) = node.store.control(command, TICK * 5).await {
                tracing::warn!(%error, "cannot make the proxies require authenticated headers; retrying");
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_or_lagging_director_restarts_the_wait() {
        for other in [None, Some(6)] {
            let (mut wait, current) = (Wait::default(), [Some(7), Some(8)]);
            assert!(!wait.is_over(7, current, 0));
            assert!(!wait.is_over(7, [Some(7), other], HANDSHAKE_MS));
            assert!(!wait.is_over(7, current, 2 * HANDSHAKE_MS));
            assert!(!wait.is_over(7, current, 3 * HANDSHAKE_MS - 1));
            assert!(wait.is_over(7, current, 3 * HANDSHAKE_MS));
        }
    }
}
