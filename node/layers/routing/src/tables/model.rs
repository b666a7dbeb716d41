//! A reference model that predicts which backends receive a group's new sessions. It restates `docs/how-to/groups.md`,
//! and shares no code with the directors.

/// A backend.
#[derive(Clone, Debug, Default)]
pub struct Server {
    pub weight: u32,
    pub backup: bool,
    pub draining: bool,
    /// `None` until the first health check.
    pub healthy: Option<bool>,
    pub max_connections: Option<u32>,
    pub sessions: u32,
    pub available_since_ms: Option<u64>,
}

impl Server {
    fn is_available(&self) -> bool {
        self.healthy == Some(true) && !self.draining && self.weight > 0
    }

    pub fn is_full(&self) -> bool {
        self.max_connections.is_some_and(|limit| self.sessions >= limit)
    }
}

/// A group.
#[derive(Clone, Debug, Default)]
pub struct Model {
    pub servers: Vec<Server>,
    pub min_healthy: usize,
    pub failback_delay_ms: u64,
    pub slow_start_ms: u64,
    pub now_ms: u64,
    /// Whether the group has failed over, and `failback-delay` has yet to pass.
    pub awaits_failback: bool,
    pub recovered_ms: Option<u64>,
}

impl Model {
    fn available(&self, backup: bool) -> usize {
        self.servers.iter().filter(|s| s.backup == backup && s.is_available()).count()
    }

    pub fn lacks_primaries(&self) -> bool {
        self.available(false) < self.min_healthy
    }

    pub fn uses_backups(&self) -> bool {
        self.available(true) > 0 && (self.lacks_primaries() || self.awaits_failback)
    }

    /// Updates the timers after a backend has changed or the clock has advanced.
    pub fn update(&mut self) {
        let now_ms = self.now_ms;
        for server in &mut self.servers {
            let since_ms = server.available_since_ms.unwrap_or(now_ms);
            server.available_since_ms = server.is_available().then_some(since_ms);
        }
        let has_primary = |state| self.servers.iter().any(|s| !s.backup && s.healthy == state);
        let is_withdrawn = self.servers.iter().any(|s| !s.backup && (s.draining || s.weight == 0));
        let has_failed = has_primary(Some(false)) || is_withdrawn && !has_primary(None);
        if self.lacks_primaries() {
            self.recovered_ms = None;
            self.awaits_failback |= has_failed;
        } else {
            let recovered_ms = *self.recovered_ms.get_or_insert(now_ms);
            self.awaits_failback &= now_ms < recovered_ms + self.failback_delay_ms;
        }
        self.awaits_failback &= self.available(true) > 0;
    }

    /// Each backend's weight for new sessions, in tenths and without regard to `max-connections`.
    pub fn weights(&self) -> Vec<u32> {
        let uses_backups = self.uses_backups();
        let weight = |server: &Server| {
            let age_ms = server.available_since_ms.map_or(0, |since_ms| self.now_ms - since_ms);
            let tenths = (9 * age_ms).checked_div(self.slow_start_ms).map_or(10, |n| 1 + n.min(9));
            let serves = server.is_available() && server.backup == uses_backups;
            if serves { server.weight * tenths as u32 } else { 0 }
        };
        self.servers.iter().map(weight).collect()
    }

    /// The weights that proxies use. If no backend is available, proxies treat the unchecked backends as healthy.
    pub fn proxy_weights(&self) -> Vec<u32> {
        let mut assumed = self.clone();
        if !self.servers.iter().any(Server::is_available) {
            assumed.servers.iter_mut().for_each(|s| s.healthy = s.healthy.or(Some(true)));
        }
        assumed.weights()
    }
}
