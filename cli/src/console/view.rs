//! Accumulates the responses that a monitor receives: the state of the cluster, recent rates, and events. This
//! module does no I/O.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use holdfast_admin::{
    ClusterStatus, DirectorReports, DrainStatus, EventList, NodeStatus, Status, Traffic,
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

/// The limit for keeping a history of rates for every listener with traffic. Above it, only recently viewed listeners
/// have a history.
const MAX_GRAPHED_LISTENERS: usize = 64;

/// The duration of a handover after a director stops serving. During this time, any increase in another director's
/// sessions is shown as sessions taken over.
const HANDOVER_TIME: Duration = Duration::from_secs(10);

/// The rates at one time.
pub struct Point {
    pub at: Instant,
    pub directors: BTreeMap<String, Numbers>,
    pub listeners: HashMap<String, Numbers>,
    /// The values to use for any listener that is missing from `listeners`.
    pub other_listeners: Numbers,
}

impl Point {
    pub fn total(&self) -> Numbers {
        total(&self.directors)
    }
}

pub fn total(directors: &BTreeMap<String, Numbers>) -> Numbers {
    let mut sum = Numbers::default();
    directors.values().for_each(|numbers| add(&mut sum, *numbers));
    sum
}

/// The movement of sessions since a director has failed or begun to drain.
#[derive(Clone)]
pub struct Handover {
    /// The time at which updates of `gains` stop.
    until: Instant,
    /// The last rates that were recorded before the director stopped serving.
    before: Rc<Point>,
    /// The director's number of sessions before it stopped serving.
    pub had: u64,
    /// The increase of each other director's sessions.
    pub gains: Vec<(String, u64)>,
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
    pub handovers: BTreeMap<String, Handover>,
    pub events: Option<Rc<EventList>>,
    /// The time and the reason of each backend's last failed check, by `GROUP/NAME`.
    pub last_failures: Rc<HashMap<String, (Instant, String)>>,
}

/// A director's state in one or two words.
pub fn director_state(node: &NodeStatus) -> (Tone, &'static str) {
    match (node.up, node.state, node.ready) {
        (false, ..) => (Tone::Bad, "down"),
        (_, MemberState::Active, Some(true)) => (Tone::Good, "active"),
        (_, MemberState::Active, Some(false)) => (Tone::Bad, "not ready"),
        (_, MemberState::Active, None) => (Tone::Warn, "starting"),
        (_, MemberState::Joining, _) => (Tone::Warn, "joining"),
        (_, MemberState::Draining, _) => (Tone::Warn, "draining"),
        (_, MemberState::Drained, _) => (Tone::Idle, "drained"),
    }
}

fn serves(node: &NodeStatus) -> bool {
    node.up && node.state == MemberState::Active
}

fn sessions(point: &Point, director: &str) -> Option<u64> {
    Some(point.directors.get(director)?[SESSIONS]? as u64)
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

    /// The problems and the warnings, in that order.
    pub fn problems(&self) -> Vec<(Tone, String)> {
        let is_planned = |text: &str| {
            text.starts_with("a planned change ")
                || text.starts_with("replicas ")
                || text.ends_with(" is draining")
                || text.ends_with(" is joining")
        };
        let [found, warnings] = self.status.as_deref().map(problems::all).unwrap_or_default();
        let found = found
            .into_iter()
            .map(|text| (if is_planned(&text) { Tone::Warn } else { Tone::Bad }, text));
        let mut problems: Vec<_> =
            found.chain(warnings.into_iter().map(|text| (Tone::Warn, text))).collect();
        problems.sort_by_key(|(tone, _)| *tone);
        problems
    }

    pub fn record_status(&mut self, status: Status, now: Instant) {
        let (status, previous) = (Rc::new(status), self.status.take());
        (self.status, self.updated, self.failure) = (Some(status.clone()), Some(now), None);
        let Some(cluster) = &status.cluster else { return };
        self.record_failures(cluster, now);
        if let Some(before) = previous.as_ref().and_then(|previous| previous.cluster.as_ref()) {
            self.track_handovers(before, cluster, now);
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

    fn track_handovers(&mut self, before: &ClusterStatus, cluster: &ClusterStatus, now: Instant) {
        for node in &cluster.nodes {
            let old = before.nodes.iter().find(|old| old.id == node.id);
            let last = self
                .history
                .iter()
                .rev()
                .find_map(|point| Some((point, sessions(point, &node.name)?)));
            if let Some((point, had)) = last.filter(|_| old.is_some_and(serves) && !serves(node)) {
                let handover = Handover {
                    until: now + HANDOVER_TIME,
                    before: point.clone(),
                    had,
                    gains: Vec::new(),
                };
                self.handovers.insert(node.name.clone(), handover);
            }
            if let Some(handover) = self.handovers.get_mut(&node.name)
                && node.up
                && node.state == MemberState::Draining
            {
                handover.until = now + HANDOVER_TIME / 2;
            }
        }
        self.handovers
            .retain(|name, _| cluster.nodes.iter().any(|node| node.name == *name && !serves(node)));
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
        let (listeners, other_listeners) = match rates.listeners.by_name.len()
            <= MAX_GRAPHED_LISTENERS
        {
            true => (rates.listeners.by_name.clone(), rates.listeners.idle),
            false => {
                let names = self.displayed.borrow();
                (
                    names.iter().map(|name| (name.clone(), rates.listeners.get(name))).collect(),
                    Numbers::default(),
                )
            }
        };
        let point =
            Point { at: now, directors: rates.directors.clone(), listeners, other_listeners };
        for (name, handover) in
            self.handovers.iter_mut().filter(|(_, handover)| now < handover.until)
        {
            let gain = |other: &String| {
                let gain =
                    sessions(&point, other)?.checked_sub(sessions(&handover.before, other)?)?;
                (gain > 0 && other != name).then(|| (other.clone(), gain))
            };
            handover.gains = point.directors.keys().filter_map(gain).collect();
        }
        self.history.retain(|point| now - point.at <= WINDOW);
        self.history.push_back(Rc::new(point));
        (self.counters, self.rates, self.uncounted) = (Rc::new(directors), Rc::new(rates), missing);
    }
}
