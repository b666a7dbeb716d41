//! Holds the state that the UDP checks of one address share.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use crate::health::silence::HostRecord;

/// The maximum number of sockets that stay open between checks.
const MAX_KEPT_SOCKETS: usize = 256;

/// The maximum number of waits within one turn. Checks that expect a reply take no turns, so their errors can prolong the
/// wait.
const MAX_WAITS: usize = 3;

/// The hosts of all UDP checks.
#[derive(Clone, Debug)]
pub struct Hosts {
    hosts: Arc<Mutex<HashMap<IpAddr, Arc<Host>>>>,
    kept_sockets: Arc<Semaphore>,
}

impl Default for Hosts {
    fn default() -> Hosts {
        Hosts { hosts: Arc::default(), kept_sockets: Arc::new(Semaphore::new(MAX_KEPT_SOCKETS)) }
    }
}

impl Hosts {
    pub(super) fn get(&self, ip: IpAddr) -> Arc<Host> {
        self.hosts.lock().entry(ip).or_default().clone()
    }

    /// Discards the state of all hosts but these.
    pub fn retain(&self, checked: &HashSet<IpAddr>) {
        self.hosts.lock().retain(|ip, _| checked.contains(ip));
    }

    /// Returns the permission to keep a socket open between checks, if the limit allows that.
    pub(super) fn permit_to_keep(&self) -> Option<OwnedSemaphorePermit> {
        self.kept_sockets.clone().try_acquire_owned().ok()
    }
}

#[derive(Debug, Default)]
pub(super) struct Host {
    pub(super) record: Mutex<HostRecord>,
    turn: tokio::sync::Mutex<()>,
}

impl Host {
    /// If the host's errors may be rate-limited, waits until it can send one. Other checks then wait while the caller
    /// holds the result.
    pub(super) async fn take_turn(&self) -> Option<MutexGuard<'_, ()>> {
        let next_error_at = || self.record.lock().next_error_at(Instant::now());
        next_error_at()?;
        let turn = self.turn.lock().await;
        for _ in 0..MAX_WAITS {
            let Some(at) = next_error_at().filter(|at| *at > Instant::now()) else { break };
            sleep_until(at).await;
        }
        Some(turn)
    }
}
