//! Distinguishes the promotion of a standby from a restart after which the server accepts writes. Redis and MySQL do
//! that if their role was not saved, and may have lost their data. This module does no I/O.
//!
//! One director's report of a promotion suffices, because the others' reports of a standby are older. If no director
//! sees the promotion of a former writer, the group has no writer until an operator lifts the fence.
//!
//! A check reports a standby and a refused login as findings beside its result. In the health version, `healthy` means
//! that a backend may receive sessions, so it is false for a standby and for every writer that the leader has not
//! selected. Only the status, the events and the metrics show a standby as healthy. Proxies and forwarding tables
//! therefore need no knowledge of roles. The former writers are stored with the active backends, from format 12.
//!
//! Servers that have only ever been seen as writers replace each other without a lasting fence. A Galera cluster that
//! lacks `multi-writer` would otherwise lose a server at each failure.
//!
//! These alternatives were rejected:
//!
//! - If no client were served while two writers exist, a planned Sentinel failover would stop the service for ten
//!   seconds. A replica that restarts with a wrong configuration would stop it indefinitely.
//! - If `writable` implied `single-active`, a pair could not fail over after a crash, because leases need a majority.

use super::connection::Progress;
use crate::health::failure::Failure;

/// Follows the checks of one server.
#[derive(Default)]
pub(super) struct Promotion {
    /// Whether the server has been a standby since its last restart.
    was_standby: bool,
    connection_id: Option<u64>,
}

impl Promotion {
    /// Records a check, and returns whether it has found a writer that was a standby since its last restart.
    pub(super) fn record(&mut self, result: &Result<(), Failure>, progress: &Progress) -> bool {
        let was_unreachable = !progress.connected && matches!(result, Err(Failure::Backend(_)));
        let has_restarted =
            progress.connection_id.zip(self.connection_id).is_some_and(|(new, old)| new <= old);
        self.connection_id = progress.connection_id.or(self.connection_id);
        self.was_standby &= !was_unreachable && !has_restarted;
        self.was_standby |= *result == Err(Failure::Standby);
        self.was_standby && result.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_as_a_writer_is_no_promotion() {
        // `s` is a standby, `w` a writer, `t` a timeout and `x` a refused connection. A digit is the connection's ID.
        for (checks, expected) in [
            ("s1 w2", true),
            ("s- t- w- w-", true),
            ("s5 s1 w2", true),
            ("w1 w2", false),
            ("s5 w1 w6", false),
            ("s- x- w-", false),
            ("s1 w2 x- w3", false),
        ] {
            let mut promotion = Promotion::default();
            let mut is_promoted = false;
            for check in checks.split(' ') {
                let result = match &check[..1] {
                    "w" => Ok(()),
                    "s" => Err(Failure::Standby),
                    _ => Err(Failure::backend("failed")),
                };
                let progress = Progress {
                    connected: !check.starts_with('x'),
                    connection_id: check[1..].parse().ok(),
                    ..Default::default()
                };
                is_promoted = promotion.record(&result, &progress);
            }
            assert_eq!(is_promoted, expected, "{checks}");
        }
    }
}
