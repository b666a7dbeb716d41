//! Fits the limits on connections and requests to the limit on file descriptors.

use anyhow::{Context, Result, ensure};
use holdfast_proxy::Limits;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The descriptors reserved for the status port, the feed, log files, and the connections that receive status 503.
const RESERVED: usize = 512;

/// The descriptors for the event loop of one thread.
const PER_THREAD: usize = 8;

/// Idle connections to backends may use an eighth of the other descriptors.
const POOL_DIVISOR: usize = 8;

/// Raises the soft limit on descriptors to the hard limit, and returns that limit.
pub fn raise_limit() -> Result<usize> {
    let (_, hard) =
        getrlimit(Resource::RLIMIT_NOFILE).context("cannot read the descriptor limit")?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("cannot raise the descriptor limit")?;
    Ok(usize::try_from(hard).unwrap_or(usize::MAX))
}

/// Validates the limits that the operator requested, and chooses the remaining limits. A connection needs one
/// descriptor, and a request needs another for its backend.
pub fn limits(
    connections: Option<usize>,
    requests: Option<usize>,
    descriptors: usize,
    threads: usize,
) -> Result<Limits> {
    let defaults = Limits::default();
    let available = descriptors.saturating_sub(RESERVED + PER_THREAD * threads);
    let max_idle_connections = (available / POOL_DIVISOR).min(defaults.max_idle_connections);
    let available = available - max_idle_connections;
    let left = requests.map_or(available / 2, |requests| available.saturating_sub(requests));
    let max_connections = connections.unwrap_or(left.clamp(1, defaults.max_connections));
    let max_requests = requests.unwrap_or(max_connections);
    ensure!(
        max_connections + max_requests <= available,
        "{max_connections} connections and {max_requests} requests need a file descriptor each, but the \
         limit of {descriptors} leaves only {available} for them; raise LimitNOFILE in the unit \
         (`ulimit -n` in a shell), or lower --max-connections and --max-requests"
    );
    Ok(Limits { max_connections, max_requests, max_idle_connections, ..defaults })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(
        connections: Option<usize>,
        requests: Option<usize>,
        descriptors: usize,
    ) -> [usize; 2] {
        let limits = limits(connections, requests, descriptors, 4).unwrap();
        [limits.max_connections, limits.max_requests]
    }

    #[test]
    fn defaults_shrink_to_fit_the_descriptors() {
        assert_eq!(chosen(None, None, 524_288), [50_000, 50_000]);
        assert_eq!(chosen(None, None, 1024), [210, 210]);
        assert_eq!(chosen(None, Some(400), 1024), [20, 400]);
        assert!(limits(None, None, 100, 4).is_err());
    }

    #[test]
    fn requested_limits_must_fit_the_descriptors() {
        assert_eq!(chosen(Some(210), None, 1024), [210, 210]);
        let error = limits(Some(210), Some(211), 1024, 4).unwrap_err().to_string();
        assert!(error.contains("leaves only 420"), "{error}");
    }

    #[test]
    fn idle_backend_connections_have_their_own_descriptors() {
        for descriptors in [1024, 4096, 20_000, 524_288] {
            let Limits { max_connections, max_requests, max_idle_connections, .. } =
                limits(None, None, descriptors, 4).unwrap();
            assert!(max_idle_connections >= 60);
            assert!(
                RESERVED + max_connections + max_requests + max_idle_connections <= descriptors
            );
        }
    }
}
