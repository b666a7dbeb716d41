//! Limits and counts the requests to the admin API.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::memory::Memory;

/// The maximum number of concurrent requests without a token. Requests with tokens have a separate limit of the same
/// size, so that remote clients cannot lock out the operator on the machine. Further requests are refused with 503.
pub const MAX_CONCURRENT_REQUESTS: usize = 32;

/// The maximum number of concurrent requests with one token.
pub const MAX_REQUESTS_OF_TOKEN: usize = 16;

/// The maximum number of log lines per second about clients without a valid token. Without a limit, those clients could
/// fill the disk.
pub const ANONYMOUS_LINES_PER_SECOND: u32 = 10;

/// The admin API's counters.
#[derive(Default)]
pub struct Requests {
    pub(crate) received: AtomicU64,
    /// Requests that were refused because too many were in progress.
    pub(crate) busy: AtomicU64,
    pub(crate) unauthenticated: AtomicU64,
    pub(crate) not_allowed: AtomicU64,
    /// Connections that were closed to admit newer ones.
    pub(crate) evicted: AtomicU64,
    pub(crate) anonymous_lines: Mutex<LineBudget>,
    pub(crate) memory: Memory,
    /// The number of requests in progress, by token.
    in_progress: Mutex<HashMap<Option<String>, usize>>,
}

/// A request counts as in progress while its permit exists. The permit is also dropped if the client disconnects.
pub(crate) struct Permit<'r> {
    requests: &'r Requests,
    token: Option<String>,
}

impl Requests {
    /// The number of requests in progress.
    pub(crate) fn in_progress(&self) -> u64 {
        self.in_progress.lock().values().sum::<usize>() as u64
    }

    /// Admits a request, or returns the reason for refusing it.
    pub(crate) fn permit(&self, token: Option<&str>) -> Result<Permit<'_>, String> {
        let (mut counts, token) = (self.in_progress.lock(), token.map(str::to_owned));
        let same_kind = counts.iter().filter(|(other, _)| other.is_some() == token.is_some());
        let refusal = if same_kind.map(|(_, count)| count).sum::<usize>() >= MAX_CONCURRENT_REQUESTS
        {
            format!("{MAX_CONCURRENT_REQUESTS} requests are already in progress")
        } else if token.is_some() && counts.get(&token) == Some(&MAX_REQUESTS_OF_TOKEN) {
            format!("{MAX_REQUESTS_OF_TOKEN} requests with this token are already in progress")
        } else {
            *counts.entry(token.clone()).or_default() += 1;
            return Ok(Permit { requests: self, token });
        };
        self.busy.fetch_add(1, Ordering::Relaxed);
        Err(refusal)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.requests.in_progress.lock().retain(|token, count| {
            *count -= usize::from(*token == self.token);
            *count > 0
        });
    }
}

/// Enforces [`ANONYMOUS_LINES_PER_SECOND`].
#[derive(Default)]
pub(crate) struct LineBudget {
    second: u64,
    lines: u32,
    omitted: u64,
}

impl LineBudget {
    /// Rate-limits log lines. Returns `None` if this line must be omitted. Otherwise returns how many lines were
    /// omitted since the last logged line.
    pub(crate) fn admit(&mut self, now_ms: u64) -> Option<u64> {
        if now_ms / 1_000 != self.second {
            (self.second, self.lines) = (now_ms / 1_000, 0);
        }
        if self.lines == ANONYMOUS_LINES_PER_SECOND {
            self.omitted += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_cannot_use_up_each_others_or_the_sockets_permits() {
        let requests = Requests::default();
        let take = |token| std::iter::from_fn(|| requests.permit(token).ok()).collect::<Vec<_>>();
        let held = [take(Some("a")), take(Some("b")), take(Some("c")), take(None)];
        assert_eq!(held.each_ref().map(Vec::len), [16, 16, 0, 32]);
        assert_eq!((requests.in_progress(), requests.busy.load(Ordering::Relaxed)), (64, 4));
        drop(held);
        assert_eq!(requests.in_progress(), 0);
    }

    #[test]
    fn omitted_lines_are_counted_in_the_next_line() {
        let mut budget = LineBudget::default();
        let logged = (0..100).filter_map(|ms| budget.admit(5_000 + ms)).count();
        assert_eq!(logged, ANONYMOUS_LINES_PER_SECOND as usize);
        assert_eq!((budget.admit(6_000), budget.admit(6_001)), (Some(90), Some(0)));
    }
}
