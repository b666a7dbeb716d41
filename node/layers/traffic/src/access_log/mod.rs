//! Writes the access logs of `tcp` and `udp` listeners. The session table queues a report for each ended session, and
//! the sweep's thread formats these reports, so the packet path neither formats nor writes anything.

mod line;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

pub use holdfast_access_log::LogDrop;
use holdfast_access_log::{AccessLogs, ListenerLog, unix_time};
use holdfast_director::session::{EndedSession, SessionTable};
use holdfast_director::tables::{ForwardingTables, ListenerEntry};
use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::config::{AccessLog, LogFormat};
use parking_lot::Mutex;

use line::SessionLine;

/// The directory of the files, unless systemd's `LogsDirectory=` names another.
const DIRECTORY: &str = "/var/log/holdfast";

/// How long a removed listener or backend is remembered. Its sessions end only after the tables have changed.
const REMOVED_MS: u64 = 60_000;

/// The maximum number of lines per call, so that the sweep goes on under any load.
const LINES_PER_STEP: usize = 16_384;

/// The access logs of this director.
pub struct SessionLog {
    directory: PathBuf,
    /// The lines that the writers have dropped, by [`LogDrop`].
    dropped: Arc<[AtomicU64; LogDrop::ALL.len()]>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The tables that `listeners` reflects.
    tables: Weak<ForwardingTables>,
    listeners: BTreeMap<ListenerId, Listener>,
    /// The addresses of the backends, if a logged listener has direct server return. Its sessions lack them.
    backends: BTreeMap<BackendId, Backend>,
    /// The writer threads start with the first log.
    writers: Option<AccessLogs>,
}

impl State {
    fn backend(&self, session: &EndedSession) -> Option<SocketAddr> {
        if !session.mode.is_direct() {
            return Some(session.reply.source());
        }
        Some(SocketAddr::new(self.backends.get(&session.backend)?.address, session.key.dst_port))
    }
}

struct Backend {
    address: IpAddr,
    removed_ms: Option<u64>,
}

struct Listener {
    settings: (AccessLog, LogFormat, u16),
    /// `None` if the writers could not start.
    log: Option<Arc<ListenerLog>>,
    /// The time at which the listener was found to be gone.
    removed_ms: Option<u64>,
}

impl Default for SessionLog {
    fn default() -> SessionLog {
        SessionLog::new(std::env::var_os("LOGS_DIRECTORY").map_or(DIRECTORY.into(), PathBuf::from))
    }
}

impl SessionLog {
    fn new(directory: PathBuf) -> SessionLog {
        let log = SessionLog { directory, dropped: Arc::default(), state: Mutex::default() };
        // Old files must expire even if no listener has a log any more.
        if std::fs::read_dir(&log.directory).is_ok_and(|mut entries| entries.next().is_some()) {
            log.start_writers(&mut log.state.lock());
        }
        log
    }

    /// The number of lines that were dropped for this reason.
    pub fn dropped(&self, table: &SessionTable, reason: LogDrop) -> u64 {
        let unqueued = if reason == LogDrop::QueueFull { table.access_log().dropped() } else { 0 };
        unqueued + self.dropped[reason as usize].load(Ordering::Relaxed)
    }

    /// Queues the lines of the sessions that have ended. This never waits for I/O. `tables` returns the current tables.
    pub fn step(
        &self,
        table: &SessionTable,
        tables: &dyn Fn() -> Arc<ForwardingTables>,
        now_ms: u64,
    ) {
        let mut state = self.state.lock();
        self.configure(&mut state, &tables(), now_ms);
        let mut time = None;
        for session in std::iter::from_fn(|| table.access_log().next()).take(LINES_PER_STEP) {
            if !state.listeners.contains_key(&session.listener) {
                self.configure(&mut state, &tables(), now_ms);
            }
            match state.listeners.get(&session.listener).map(|listener| &listener.log) {
                Some(Some(log)) => {
                    let line = SessionLine { session: &session, backend: state.backend(&session) };
                    log.write_at(&line, *time.get_or_insert_with(unix_time));
                }
                Some(None) => {
                    self.dropped[LogDrop::WriteFailed as usize].fetch_add(1, Ordering::Relaxed);
                }
                // The log was turned off meanwhile.
                None => {}
            }
        }
    }

    /// Stops the writers, and waits up to two seconds for the queued lines.
    pub fn close(&self) {
        let writers = self.state.lock().writers.take();
        drop(writers);
    }

    fn start_writers(&self, state: &mut State) {
        if state.writers.is_none() {
            state.writers = AccessLogs::start(self.directory.clone(), u64::MAX)
                .inspect_err(
                    |error| tracing::warn!(%error, "cannot start the access log's threads"),
                )
                .ok();
        }
    }

    fn configure(&self, state: &mut State, tables: &Arc<ForwardingTables>, now_ms: u64) {
        if std::ptr::eq(state.tables.as_ptr(), Arc::as_ptr(tables)) {
            return;
        }
        state.tables = Arc::downgrade(tables);
        let is_recent =
            |removed_ms: &mut Option<u64>| now_ms < *removed_ms.get_or_insert(now_ms) + REMOVED_MS;
        state.backends.retain(|id, backend| {
            tables.backend(*id).is_some() || is_recent(&mut backend.removed_ms)
        });
        let is_direct = |entry: &ListenerEntry| {
            entry.mode.is_direct() && entry.options.http.access_log != AccessLog::Off
        };
        if tables.listeners().iter().any(is_direct) {
            for backend in tables.backends() {
                state.backends.insert(
                    backend.id,
                    Backend { address: backend.addr.to_ip(), removed_ms: None },
                );
            }
        }
        state.listeners.retain(|id, listener| match tables.listener_by_id(*id) {
            Some(entry) => entry.options.http.access_log != AccessLog::Off,
            None => is_recent(&mut listener.removed_ms),
        });
        for entry in tables.listeners() {
            let options = &entry.options.http;
            let settings =
                (options.access_log, options.access_log_format, options.access_log_days());
            let is_current = |old: &Listener| old.settings == settings && old.log.is_some();
            if options.access_log == AccessLog::Off
                || state.listeners.get(&entry.id).is_some_and(is_current)
            {
                continue;
            }
            self.start_writers(state);
            let dropped = self.dropped.clone();
            let count = move |reason: LogDrop, lines| {
                dropped[reason as usize].fetch_add(lines, Ordering::Relaxed);
            };
            let log = state.writers.as_ref().and_then(|w| w.listener(&entry.name, options, count));
            state.listeners.insert(entry.id, Listener { settings, log, removed_ms: None });
        }
    }
}
