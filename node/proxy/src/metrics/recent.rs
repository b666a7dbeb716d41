//! Computes the request counts of the last few seconds from the cumulative counters. Directors show these counts in
//! their status.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use holdfast_schema::proxy::{HttpCounts, HttpTraffic, QueueCounts, RequestOutcomes};

use super::counters::{Counters, Histogram};
use super::{CLASSES, LogDrop, Metrics, NO_RULE, RuleMetrics};

const WINDOW: Duration = Duration::from_secs(HttpTraffic::WINDOW_S);

/// The minimum time between two readings of the counters.
const INTERVAL: Duration = Duration::from_millis(900);

/// The maximum number of items in a report. Even with the longest names, they fit into one message to a director.
const MAX_ITEMS: usize = 1_000;

/// The maximum number of those items that are outcomes.
const MAX_OUTCOMES: usize = 500;

/// The maximum number of further items for the groups that have waiting requests.
const MAX_QUEUES: usize = 50;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Listener,
    Rule,
    Backend,
    /// The first class counts the requests that have waited.
    Queue,
}

/// The counters of the rules and backends that have ever had a request.
type Reading = HashMap<(Kind, String, String), HttpCounts>;

#[derive(Default)]
pub(super) struct Window {
    readings: VecDeque<(Instant, Reading)>,
    traffic: Arc<HttpTraffic>,
    /// The totals at the last reading.
    outcomes: HashMap<String, RequestOutcomes>,
}

fn counts<const N: usize>(classes: &Counters<N>, time: &Histogram) -> HttpCounts {
    HttpCounts {
        classes: std::array::from_fn(|class| classes.get(class + 1)),
        time_us: time.sum_us(),
    }
}

impl Metrics {
    /// Returns the counts of the requests that ended in the last few seconds before `now`. The caller must call this
    /// method regularly.
    pub fn recent(&self, now: Instant) -> Arc<HttpTraffic> {
        let Window { readings, traffic, outcomes } = &mut *self.recent.lock();
        if readings.back().is_none_or(|(at, _)| now - *at >= INTERVAL) {
            readings.push_back((now, self.read()));
            while readings.get(1).is_some_and(|(at, _)| now - *at >= WINDOW) {
                readings.pop_front();
            }
            let ((since, old), (_, new)) = (&readings[0], &readings[readings.len() - 1]);
            let before = std::mem::replace(outcomes, self.outcomes());
            let scale = WINDOW.div_duration_f64(WINDOW.max(now - *since));
            let mut recent = between(old, new, scale, increase(&before, outcomes));
            let groups = self
                .groups
                .live()
                .into_iter()
                .map(|(name, group)| (name, group.waiting.load(Relaxed)));
            for (name, waiting) in groups.filter(|(_, waiting)| *waiting > 0).take(MAX_QUEUES) {
                recent.queues.entry(name).or_default().waiting = waiting;
            }
            *traffic = Arc::new(recent);
        }
        traffic.clone()
    }

    /// The number of lines that all access logs have dropped.
    pub fn dropped_log_lines(&self) -> u64 {
        let dropped =
            |drops: &Counters<_>| (0..LogDrop::ALL.len()).map(|n| drops.get(n)).sum::<u64>();
        self.listeners.live().iter().map(|(_, listener)| dropped(&listener.log_drops)).sum()
    }

    /// The totals of each site, and of each rule outside the sites.
    fn outcomes(&self) -> HashMap<String, RequestOutcomes> {
        let mut totals: HashMap<String, RequestOutcomes> = HashMap::new();
        for (listener, metrics) in self.listeners.live() {
            if let errors @ 1.. = metrics.untrusted.load(Relaxed) {
                totals.insert(
                    format!("{listener}/"),
                    RequestOutcomes { errors, ..Default::default() },
                );
            }
            for (name, rule) in metrics.rules.live() {
                let counted = RequestOutcomes {
                    all: (0..CLASSES.len()).map(|class| rule.counts.get(class)).sum(),
                    errors: rule.counts.get(5) + rule.counts.get(RuleMetrics::BROKEN),
                    abandoned: rule.counts.get(RuleMetrics::ABANDONED),
                };
                if counted.all > 0 {
                    let site = name.split_once('/').map_or(&*name, |(site, _)| site);
                    let sum = totals.entry(format!("{listener}/{site}")).or_default();
                    *sum = sum.combine(counted, u64::saturating_add);
                }
            }
        }
        totals
    }

    fn read(&self) -> Reading {
        let rules = self.listeners.live().into_iter().flat_map(|(listener, metrics)| {
            let rules = metrics.rules.live().into_iter();
            rules.map(move |(name, rule)| {
                ((Kind::Rule, listener.clone(), name), counts(&rule.counts, &rule.time))
            })
        });
        let backends = self.backends.live().into_iter();
        let backends = backends
            .map(|((group, name), b)| ((Kind::Backend, group, name), counts(&b.counts, &b.time)));
        let queues = self.groups.live().into_iter().map(|(name, group)| {
            (
                (Kind::Queue, name, String::new()),
                HttpCounts {
                    classes: [group.time.count(), 0, 0, 0, 0],
                    time_us: group.time.sum_us(),
                },
            )
        });
        rules.chain(backends).chain(queues).filter(|(_, counts)| counts.total() > 0).collect()
    }
}

/// The outcomes between two readings. If there are too many, those with the most errors in total are kept.
fn increase(
    before: &HashMap<String, RequestOutcomes>,
    totals: &HashMap<String, RequestOutcomes>,
) -> BTreeMap<String, RequestOutcomes> {
    let mut changed =
        Vec::from_iter(totals.iter().filter(|(name, n)| before.get(*name) != Some(n)));
    changed.sort_by_key(|(_, total)| Reverse(total.errors));
    let since = |(name, total): (&String, &RequestOutcomes)| {
        let earlier = before.get(name).copied().unwrap_or_default();
        (name.clone(), total.combine(earlier, u64::saturating_sub))
    };
    changed.into_iter().take(MAX_OUTCOMES).map(since).collect()
}

fn between(
    old: &Reading,
    new: &Reading,
    scale: f64,
    outcomes: BTreeMap<String, RequestOutcomes>,
) -> HttpTraffic {
    let mut items: HashMap<(Kind, String), HttpCounts> = HashMap::new();
    for (key @ (kind, parent, name), now) in
        new.iter().filter(|(key, now)| old.get(key) != Some(now))
    {
        // Ignore an old reading that exceeds the new one. The item was removed and added again, so its counters
        // restarted at zero.
        let before = old
            .get(key)
            .filter(|before| before.total() <= now.total())
            .copied()
            .unwrap_or_default();
        let counts = now.combine(before, |now, before| {
            (now.saturating_sub(before) as f64 * scale).round() as u64
        });
        if *kind == Kind::Rule {
            let sum = items.entry((Kind::Listener, parent.clone())).or_default();
            *sum = sum.combine(counts, u64::saturating_add);
        }
        items.extend((name != NO_RULE).then(|| ((*kind, format!("{parent}/{name}")), counts)));
    }
    let mut items = Vec::from_iter(items);
    items.sort_by_key(|((kind, _), counts)| {
        Reverse((*kind == Kind::Listener, counts.classes[4], counts.total()))
    });
    let room = MAX_ITEMS - outcomes.len();
    let mut traffic = HttpTraffic { truncated: items.len() > room, outcomes, ..Default::default() };
    for ((kind, name), counts) in items.into_iter().take(room) {
        if kind == Kind::Queue {
            let counts =
                QueueCounts { waiting: 0, waited: counts.total(), time_us: counts.time_us };
            traffic.queues.insert(name.trim_end_matches('/').to_owned(), counts);
            continue;
        }
        [&mut traffic.listeners, &mut traffic.rules, &mut traffic.backends][kind as usize]
            .insert(name, counts);
    }
    traffic
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_reported_until_the_window_has_passed() {
        let (metrics, start) = (Metrics::new(), Instant::now());
        let listener = metrics.listener("web");
        let rules = [listener.rule("api"), listener.rule(NO_RULE)];
        metrics.recent(start);
        rules[0].request(500, Duration::from_millis(2), 0, 0);
        rules[1].request(200, Duration::from_millis(1), 0, 0);
        let traffic = metrics.recent(start + INTERVAL);
        assert_eq!(
            traffic.listeners["web"],
            HttpCounts { classes: [0, 1, 0, 0, 1], time_us: 3_000 }
        );
        assert_eq!(Vec::from_iter(traffic.rules.keys()), ["web/api"]);
        let failed = RequestOutcomes { all: 1, errors: 1, abandoned: 0 };
        assert_eq!(traffic.outcomes["web/api"], failed);
        assert_eq!(*metrics.recent(start + INTERVAL + WINDOW), HttpTraffic::default());
    }

    #[test]
    fn largest_report_fits_into_a_message() {
        let counts = HttpCounts { classes: [9_999_999; 5], time_us: 1 << 50 };
        let new = (0..2 * MAX_ITEMS)
            .map(|n| ((Kind::Backend, "g".repeat(63), format!("{n:111}")), counts));
        let traffic = between(&Reading::new(), &new.collect(), 1.0, BTreeMap::new());
        assert!(traffic.truncated);
        assert!(
            serde_json::to_vec(&traffic).unwrap().len() + 100
                < holdfast_schema::proxy::MAX_PROXY_MESSAGE_BYTES
        );
    }
}
