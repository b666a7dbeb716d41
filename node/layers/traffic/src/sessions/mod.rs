//! Connects the session table that the workers use to the replicated store.
//!
//! [`sweep`] scans the session table and proposes changes to the store; [`pass`] implements one step of that scan.
//! [`young`] registers new sessions with their witnesses. The same module hands the workers' queries about unknown
//! sessions to [`misses`]. [`query`] and [`gather`] list and count sessions for operators.

pub mod coverage;
pub mod gather;
pub mod messages;
pub mod misses;
pub mod pass;
pub mod query;
pub mod sweep;
pub mod young;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use holdfast_node_cluster::Node;
use holdfast_node_os::clock::mono_ms;
use messages::{Request, Response};

use super::access_log::{LogDrop, SessionLog};
use super::forward::ForwarderCell;

/// The sessions of this director.
pub struct Sessions {
    node: Arc<Node>,
    forwarder: ForwarderCell,
    log: SessionLog,
    /// The counters for the metrics.
    pub counters: Counters,
}

/// The counters of [`Sessions`].
#[derive(Debug, Default)]
pub struct Counters {
    /// The number of queries about unknown sessions that were dropped because too many were in progress.
    pub misses_overflow: AtomicU64,
    /// The number of lookups that the resolver has retransmitted.
    pub misses_repeated: AtomicU64,
    /// The number of queries to other directors about unknown sessions that are in progress.
    pub misses_pending: AtomicU64,
    /// Session changes that the store refused for lack of capacity.
    pub proposals_refused: AtomicU64,
}

impl Sessions {
    /// Creates the state of a starting director.
    pub fn new(node: Arc<Node>, forwarder: ForwarderCell) -> Sessions {
        Sessions { node, forwarder, log: SessionLog::default(), counters: Counters::default() }
    }

    /// The number of lines that are missing from the access logs, for each reason.
    pub fn dropped_log_lines(&self) -> impl Iterator<Item = (LogDrop, u64)> {
        let dropped = |reason| self.forwarder.get().map(|f| self.log.dropped(f.sessions(), reason));
        LogDrop::ALL.iter().map(move |reason| (*reason, dropped(*reason).unwrap_or(0)))
    }

    /// Passes the sessions that have ended to the access logs.
    fn write_log(&self) {
        if let Some(forwarder) = self.forwarder.get() {
            self.log.step(forwarder.sessions(), &|| forwarder.tables(), mono_ms());
        }
    }

    /// Writes the last lines of the access logs. Call this function after the forwarder has stopped. It blocks for up
    /// to two seconds.
    pub fn close_log(&self) {
        self.write_log();
        self.log.close();
    }

    /// Whether this director is flushing, and has yet to store a session of its own from before `since_ms`. This function
    /// blocks, because it scans the session table.
    pub fn is_flushing(&self, since_ms: u64) -> bool {
        self.forwarder.get().zip(self.node.cluster()).is_some_and(|(forwarder, cluster)| {
            let table = forwarder.sessions();
            pass::must_flush(&cluster, table.me())
                && table.flush().owns_unreplicated_before(since_ms)
        })
    }

    /// Answers a request. This function blocks, because it may scan the session table.
    pub fn respond(&self, request: Request) -> Response {
        match request {
            Request::Sessions(query) => Response::Sessions(query::list(self, &query)),
            Request::Count(query) => Response::Count(query::count(self, &query)),
            Request::Live(uses) => Response::Count(query::live(self, &uses)),
        }
    }
}
