//! Computes rates from two readings of the directors' counters. This module does no I/O.

use std::collections::{BTreeMap, HashMap};

use holdfast_admin::{HttpCounts, HttpTraffic, Traffic, TrafficCounters};

/// The headings of a row's numbers.
pub const NUMBERS: [&str; 6] = ["SESSIONS", "NEW/S", "FAIL/S", "IN BIT/S", "OUT BIT/S", "PKT/S"];

/// The numbers of a row. A number is `None` if it is unknown.
pub type Numbers = [Option<f64>; NUMBERS.len()];

/// The traffic statistics of each director, listener and backend.
#[derive(Default)]
pub struct Rates {
    pub directors: BTreeMap<String, Numbers>,
    /// Each director's dropped packets per second.
    pub drops: BTreeMap<String, f64>,
    pub listeners: Sums,
    pub backends: Sums,
}

impl Rates {
    /// Computes the rates between two samples of the directors' counters. Each director is measured separately, on its
    /// own clock, so a restart or a missing response affects only that director's share.
    pub fn between(before: &BTreeMap<String, Traffic>, now: &BTreeMap<String, Traffic>) -> Rates {
        let (mut rates, mut samples) = (Rates::default(), Vec::new());
        for (name, now) in now {
            let continues = |before: &&Traffic| {
                before.incarnation == now.incarnation && before.clock_ms < now.clock_ms
            };
            let sample = Sample { now, before: before.get(name).filter(continues) };
            rates.directors.insert(name.clone(), sample.numbers(|t| Some(&t.total)));
            let drops = sample.before.and_then(|before| sample.rate(now.dropped, before.dropped));
            rates.drops.extend(drops.map(|rate| (name.clone(), rate)));
            samples.push(sample);
        }
        rates.listeners = Sums::of(&samples, |t| &t.listeners);
        rates.backends = Sums::of(&samples, |t| &t.backends);
        rates
    }
}

/// The counters of a director at this update and, if it has not restarted since, at the previous update.
struct Sample<'t> {
    now: &'t Traffic,
    before: Option<&'t Traffic>,
}

impl Sample<'_> {
    fn rate(&self, now: u64, before: u64) -> Option<f64> {
        let elapsed_ms = self.now.clock_ms - self.before?.clock_ms;
        Some(now.saturating_sub(before) as f64 * 1_000.0 / elapsed_ms as f64)
    }

    fn numbers(&self, select: impl Fn(&Traffic) -> Option<&TrafficCounters>) -> Numbers {
        let now = select(self.now).copied().unwrap_or_default();
        let before = self.before.and_then(&select).copied().unwrap_or_default();
        let bits = |rate: f64| rate * 8.0;
        [
            Some(now.sessions as f64),
            self.rate(now.opened, before.opened),
            self.rate(now.failed, before.failed),
            self.rate(now.bytes_in, before.bytes_in).map(bits),
            self.rate(now.bytes_out, before.bytes_out).map(bits),
            self.rate(now.packets, before.packets),
        ]
    }
}

/// Adds `numbers` to `sum` element by element, skipping those that are `None`.
pub fn add(sum: &mut Numbers, numbers: Numbers) {
    for (sum, number) in sum.iter_mut().zip(numbers) {
        *sum = number.map(|number| sum.unwrap_or(0.0) + number).or(*sum);
    }
}

/// The numbers of each listener or backend, summed over all directors.
#[derive(Default)]
pub struct Sums {
    /// The items that have had traffic.
    pub by_name: HashMap<String, Numbers>,
    /// The numbers of an item without traffic.
    pub idle: Numbers,
}

impl Sums {
    fn of(
        samples: &[Sample<'_>],
        items: fn(&Traffic) -> &BTreeMap<String, TrafficCounters>,
    ) -> Sums {
        let mut idle = Numbers::default();
        for sample in samples.iter() {
            add(&mut idle, sample.numbers(|_| None));
        }
        let mut by_name = HashMap::new();
        for sample in samples {
            for name in items(sample.now).keys() {
                let numbers = sample.numbers(|traffic| items(traffic).get(name));
                add(by_name.entry(name.clone()).or_insert(idle), numbers);
            }
        }
        Sums { by_name, idle }
    }

    pub fn get(&self, name: &str) -> Numbers {
        self.by_name.get(name).copied().unwrap_or(self.idle)
    }
}

/// The headings of the numbers that [`http`] returns.
pub const HTTP_NUMBERS: [&str; NUMBERS.len()] =
    ["REQ/S", "5XX/S", "AVG MS", "2XX/S", "3XX/S", "4XX/S"];

/// The rates and the mean duration of an item's recent requests.
pub fn http(counts: &HttpCounts) -> Numbers {
    let rate = |count| Some(count as f64 / HttpTraffic::WINDOW_S as f64);
    let [upgrades, ok, redirects, refused, failed] = counts.classes;
    let mean_ms =
        counts.time_us.checked_div(counts.total() - upgrades).map(|us| us as f64 / 1_000.0);
    [rate(counts.total()), rate(failed), mean_ms, rate(ok), rate(redirects), rate(refused)]
}

/// The kind, the name and the counts of each item with recent requests.
pub fn http_items(
    traffic: &HttpTraffic,
) -> impl Iterator<Item = (&'static str, &str, &HttpCounts)> {
    let kinds = [
        ("listener", &traffic.listeners),
        ("rule", &traffic.rules),
        ("backend", &traffic.backends),
    ];
    kinds.into_iter().flat_map(|(kind, items)| {
        items.iter().map(move |(name, counts)| (kind, name.as_str(), counts))
    })
}
