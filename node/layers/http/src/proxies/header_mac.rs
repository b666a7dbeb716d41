//! Makes proxies require a MAC in PROXY headers, two minutes after its key was introduced or changed.
//!
//! A session keeps the header with which it opened, so the leader waits for the handshakes that were in progress. It
//! does not wait for a director that is silent or lags, because clients could forge headers for as long as that lasts.
//!
//! Proxies then refuse the connections of a director that has missed the change. The MAC covers the addresses and
//! ports, and neither clients nor backends receive it. A capture of the packets to a proxy contains MACs. Each remains
//! valid, but only for the same addresses and ports.

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::{TICK, mono_ms};
use holdfast_schema::cluster::{ControlCommand, ExtensionCommand};

/// The time in which a session delivers its header or fails. A half-open session expires once the client's SYNs are 30 s
/// apart, Linux then repeats a SYN-ACK for a minute, and a proxy waits 10 s for the header.
const HANDSHAKE_MS: u64 = 120_000;

/// Measures how long the requirement has been pending.
#[derive(Default)]
struct Wait {
    pending: Option<u64>,
    since_ms: u64,
}

impl Wait {
    /// `version` identifies the change that suspended the requirement.
    fn is_over(&mut self, version: u64, now_ms: u64) -> bool {
        if self.pending.replace(version) != Some(version) {
            self.since_ms = now_ms;
        }
        now_ms >= self.since_ms + HANDSHAKE_MS
    }
}

/// Whether this director should propose the requirement now, or `None` if the requirement is not pending.
fn is_due(node: &Node, wait: &mut Wait) -> Option<bool> {
    let version = node.cluster()?.extensions.header_mac_pending?;
    Some(wait.is_over(version, mono_ms()) && node.control_term().is_some())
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
            tracing::info!("making the proxies require authenticated PROXY headers");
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
    fn only_another_change_of_the_key_extends_the_wait() {
        let mut wait = Wait::default();
        assert!(!wait.is_over(7, 5) && !wait.is_over(7, HANDSHAKE_MS + 4));
        assert!(wait.is_over(7, HANDSHAKE_MS + 5));
        assert!(!wait.is_over(8, 2 * HANDSHAKE_MS) && wait.is_over(8, 3 * HANDSHAKE_MS));
    }
}
