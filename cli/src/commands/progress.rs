//! Provides the parts that the commands for draining a director and a backend share: polling, signals and the display
//! of progress.

use std::cell::Cell;
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::Context;
use crate::client::Response;
use crate::failure::Failure;
use crate::output::Output;

/// The maximum time for which failed polls are retried. The director may be unavailable briefly, for example during a
/// leader election.
const MAX_UNAVAILABLE: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The time for which a drain may last while no proxy has a connection to wait for.
const PATIENCE_MS: u32 = 120_000;

/// Decides when a command stops waiting for a drain.
pub struct Patience {
    /// The value of `--timeout`.
    timeout_ms: Option<u32>,
    since: Cell<Instant>,
}

impl Patience {
    pub fn new(timeout_ms: Option<u32>) -> Patience {
        Patience { timeout_ms, since: Cell::new(Instant::now()) }
    }

    /// Records that a proxy still has connections. They end by themselves or by `idle-timeout`, so only `--timeout`
    /// limits the wait for them.
    pub fn extend(&self) {
        if self.timeout_ms.is_none() {
            self.since.set(Instant::now());
        }
    }

    /// Waits until the time is up, and returns its length.
    pub async fn end(&self) -> u32 {
        let limit_ms = self.timeout_ms.unwrap_or(PATIENCE_MS);
        while let Some(left) =
            Duration::from_millis(limit_ms.into()).checked_sub(self.since.get().elapsed())
        {
            tokio::time::sleep(left).await;
        }
        limit_ms
    }
}

/// Installs handlers for SIGINT and SIGTERM.
pub fn signals() -> Result<(Signal, Signal), Failure> {
    let listen_for = |kind| {
        signal(kind).map_err(|e| Failure::error(format!("cannot watch for signals: {e}"), ""))
    };
    Ok((listen_for(SignalKind::interrupt())?, listen_for(SignalKind::terminate())?))
}

/// Sends a `GET` request, retrying while the director is briefly unavailable.
pub async fn get_with_retry<T: DeserializeOwned>(
    context: &Context,
    path: &str,
) -> Result<Response<T>, Failure> {
    let since = Instant::now();
    loop {
        match context.client.get(path).await {
            Ok(response) => return Ok(response),
            Err(failure)
                if matches!(failure.code(), "unreachable" | "unavailable")
                    && since.elapsed() < MAX_UNAVAILABLE => {}
            Err(failure) => {
                return Err(failure.with_context("the drain continues, but it cannot be watched"));
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Shows a drain's progress. On a terminal, a single line is overwritten with each update. Otherwise, one line is
/// printed for each step of the drain.
pub struct Progress {
    output: Output,
    terminal: bool,
    last: String,
}

impl Progress {
    pub fn new(output: Output) -> Progress {
        let terminal = std::io::stderr().is_terminal();
        Progress { output, terminal, last: String::new() }
    }

    /// Shows `line`. Without a terminal, the line is printed only if `step` differs from that of the previous call.
    pub fn show(&mut self, line: &str, step: String) {
        let key = if self.terminal { line.to_owned() } else { step };
        if self.output.is_json() || key == self.last {
            return;
        }
        if self.terminal {
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K{line}");
        } else {
            self.output.note(line);
        }
        self.last = key;
    }

    /// Leaves the last line on the terminal. Otherwise it is erased when this value is dropped.
    pub fn keep_line(&self) {
        if self.terminal && !self.last.is_empty() {
            self.output.note("");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.terminal && !self.last.is_empty() {
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K");
        }
    }
}
