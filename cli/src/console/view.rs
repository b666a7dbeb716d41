//! Accumulates the responses that a monitor receives: the state of the cluster, recent rates, and events. This
//! module does no I/O.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use holdfast_admin::{
    ClusterStatus, DirectorReports, DrainStatus, EventList, Finding, HttpCounts, NodeStatus,
    Served, Severity, Status, Traffic, Verdict,
};
use holdfast_schema::cluster::MemberState;

use super::html::Tone;
use super::problem::Problem;
use crate::operations::problems;
use crate::operations::rates::{Numbers, Rates, add};

/// The time that a graph covers.
pub const WINDOW: Duration = Duration::from_secs(120);

// The indexes of the values in `Numbers`.
pub const SESSIONS: usize = 0;
pub const OPENED: usize = 1;
pub const FAILED: usize = 2;
pub const BITS_IN: usize = 3;
pub const BITS_OUT: usize = 4;

// The indexes of the values that `rates::http` returns.
pub const REQUESTS: usize = 0;
pub const ERRORS: usize = 1;
pub const MEAN_MS: usize = 2;

/// The limit for keeping a history of rates for every listener with traffic. Above it, only recently viewed listeners
/// have a history.
const MAX_GRAPHED_LISTENERS: usize = 64;

/// The rates at one time.
pub struct Point {
    pub at: Instant,
    pub directors: BTreeMap<String, Numbers>,
    pub listeners: HashMap<String, Numbers>,
    /// The values to use for any listener that is missing from `listeners`.
    pub other_listeners: Numbers,
    /// The result of [`site_requests`].
    pub sites: SiteRequests,
}

/// The recent requests by `LISTENER/SITE`.
pub type SiteRequests = HashMap<String, HttpCounts>;

/// Adds up the requests of each site's rules. The rules of listeners also get an entry each.
pub fn site_requests(cluster: &ClusterStatus) -> SiteRequests {
    let mut sites = SiteRequests::new();
    for (name, counts) in cluster.http.iter().flat_map(|http| &http.rules) {
        let end = name.match_indices('/').nth(1).map_or(name.len(), |(at, _)| at);
        let sum = sites.entry(name[..end].to_owned()).or_default();
        *sum = sum.combine(*counts, u64::saturating_add);
    }
    sites
}

impl Point {
    pub fn total(&self) -> Numbers {
        total(&self.directors)
    }
}

pub fn total(directors: &BTreeMap<String, Numbers>) -> Numbers {
    let mut sum = Numbers::default();
    for numbers in directors.values() {
        add(&mut sum, *numbers);
    }
    sum
}

#[derive(Clone, Default)]
pub struct View {
    pub status: Option<Rc<Status>>,
    /// The time at which `status` was received.
    pub updated: Option<Instant>,
    /// The reason why `status` is out of date.
    pub failure: Option<Problem>,
    pub counters: Rc<BTreeMap<String, Traffic>>,
    pub rates: Rc<Rates>,
    /// The reason why a director's counters are missing, by director name. The empty name stands for all directors.
    pub uncounted: BTreeMap<String, String>,
    pub history: VecDeque<Rc<Point>>,
    /// The listeners whose pages were viewed most recently.
    displayed: Rc<RefCell<VecDeque<String>>>,
    pub drains: BTreeMap<String, DrainStatus>,
    pub events: Option<Rc<EventList>>,
    /// The time and the reason of each backend's last failed check, by `GROUP/NAME`.
    pub last_failures: Rc<HashMap<String, (Instant, String)>>,
}

/// A verdict as a badge. An older daemon has no verdict on a listener that can serve.
pub fn verdict_state(verdict: Option<&Verdict>) -> (Tone, &'static str) {
    match verdict.map(|verdict| verdict.state) {
        None => (Tone::Idle, "no verdict"),
        Some(Served::Served) => (Tone::Good, "served"),
        Some(state) => (Tone::Bad, state.label()),
    }
}

impl View {
    /// Marks a listener as recently viewed, so that its rates are recorded for its graph.
    pub fn display(&self, listener: &str) {
        let mut names = self.displayed.borrow_mut();
        names.retain(|name| name != listener);
        names.push_front(listener.to_owned());
        names.truncate(MAX_GRAPHED_LISTENERS);
    }

    pub fn cluster(&self) -> Option<&ClusterStatus> {
        self.status.as_ref()?.cluster.as_ref()
    }

    pub fn findings(&self) -> &[Finding] {
        self.status.as_ref().map_or(&[], |status| &status.findings)
    }

    /// A director's state in a few words. An active director with a problem is described by the problem's kind.
    pub fn director_state(&self, node: &NodeStatus) -> (Tone, String) {
        let mut findings = self.findings().iter();
        let problem =
            findings.find(|f| f.severity == Severity::Problem && problems::concerns(f, &node.name));
        let (tone, text) = match (node.up, node.state, problem) {
            (false, MemberState::Drained, _) => (Tone::Idle, "drained, off"),
            (false, ..) => (Tone::Bad, "down"),
            (_, MemberState::Active, Some(problem)) => (Tone::Bad, problem.kind.label()),
            (_, MemberState::Active, None) if node.ready == Some(true) => (Tone::Good, "active"),
            (_, MemberState::Active, None) => (Tone::Warn, "not ready"),
            (_, MemberState::Joining, _) => (Tone::Warn, "joining"),
            (_, MemberState::Draining, _) => (Tone::Warn, "draining"),
            (_, MemberState::Drained, _) => (Tone::Idle, "drained"),
        };
        (tone, text.replace('_', " "))
    }

    pub fn record_status(&mut self, status: Status, now: Instant) {
        let status = Rc::new(problems::complete(status));
        (self.status, self.updated, self.failure) = (Some(status.clone()), Some(now), None);
        if let Some(cluster) = &status.cluster {
            self.record_failures(cluster, now);
        }
    }

    fn record_failures(&mut self, cluster: &ClusterStatus, now: Instant) {
        let failures = Rc::make_mut(&mut self.last_failures);
        for backend in &cluster.backends {
            if let (Some(false), Some(reason)) = (backend.healthy, &backend.reason) {
                failures
                    .insert(format!("{}/{}", backend.group, backend.name), (now, reason.clone()));
            }
        }
        // Bound the map. Once it has more than twice as many entries as there are backends, most entries belong to
        // removed backends, so keep only the current failures.
        if failures.len() > 2 * cluster.backends.len() {
            failures.retain(|_, (at, _)| *at == now);
        }
    }

    pub fn record_traffic(
        &mut self,
        reports: Result<DirectorReports<Traffic>, String>,
        now: Instant,
    ) {
        let DirectorReports { directors, missing } =
            reports.unwrap_or_else(|reason| DirectorReports {
                directors: BTreeMap::new(),
                missing: [(String::new(), reason)].into(),
            });
        let rates = Rates::between(&self.counters, &directors);
        let (listeners, other_listeners) = if rates.listeners.by_name.len() <= MAX_GRAPHED_LISTENERS
        {
            (rates.listeners.by_name.clone(), rates.listeners.idle)
        } else {
            let names = self.displayed.borrow();
            (
                names.iter().map(|name| (name.clone(), rates.listeners.get(name))).collect(),
                Numbers::default(),
            )
        };
        let sites = self.cluster().map(site_requests).unwrap_or_default();
        let point = Point {
            at: now,
            directors: rates.directors.clone(),
            listeners,
            other_listeners,
            sites,
        };
        self.history.retain(|point| now - point.at <= WINDOW);
        self.history.push_back(Rc::new(point));
        (self.counters, self.rates, self.uncounted) = (Rc::new(directors), Rc::new(rates), missing);
    }
}
