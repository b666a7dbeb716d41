//! Measures the fast lane's share of each listener's packets. The lab has a listener for every forwarding mode and pair
//! of address families.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::table::aligned;

const METRIC: &str = "holdfast_listener_established_packets_total{";

/// The share that the fast lane should reach, in percent.
const TARGET_PERCENT: u64 = 95;

/// The packets of one listener's established sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Packets {
    /// The packets that the fast lane forwarded.
    pub fast_lane: u64,
    /// The packets that workers forwarded.
    pub worker: u64,
}

/// The packets of each listener, by the listener's name.
pub type Shares = BTreeMap<String, Packets>;

/// Sums the directors' counters over a run. The packets between a director's last reading and its restart are missed.
#[derive(Default)]
pub struct ShareTracker {
    last: BTreeMap<String, Shares>,
    before_restarts: Shares,
}

fn add(sum: &mut Shares, shares: &Shares) {
    for (listener, packets) in shares {
        let sum = sum.entry(listener.clone()).or_default();
        sum.fast_lane += packets.fast_lane;
        sum.worker += packets.worker;
    }
}

fn parse(metrics: &str) -> Shares {
    let mut shares = Shares::new();
    let samples = metrics.lines().filter_map(|line| {
        let (labels, value) = line.strip_prefix(METRIC)?.split_once('}')?;
        let listener = labels.split_once("listener=\"")?.1.split_once('"')?.0;
        Some((
            listener,
            labels.contains("path=\"worker\""),
            value.trim().parse::<f64>().ok()? as u64,
        ))
    });
    for (listener, by_worker, count) in samples {
        let packets = shares.entry(listener.to_owned()).or_default();
        *if by_worker { &mut packets.worker } else { &mut packets.fast_lane } = count;
    }
    shares
}

impl ShareTracker {
    /// Records a director's metrics. A counter that has decreased shows that the director has restarted.
    pub fn record(&mut self, director: String, metrics: &str) {
        let now = parse(metrics);
        if now.is_empty() {
            return;
        }
        let last = self.last.entry(director).or_default();
        let has_decreased = |(listener, old): (&String, &Packets)| {
            now.get(listener)
                .is_some_and(|new| new.fast_lane < old.fast_lane || new.worker < old.worker)
        };
        if last.iter().any(has_decreased) {
            add(&mut self.before_restarts, &std::mem::take(last));
        }
        last.extend(now);
    }

    /// The sums over all directors.
    pub fn totals(&self) -> Shares {
        let mut sum = self.before_restarts.clone();
        self.last.values().for_each(|shares| add(&mut sum, shares));
        sum
    }
}

/// Renders the sums of several runs. Returns an empty text if the fast lane was not in use.
pub fn render<'r>(runs: impl Iterator<Item = &'r Shares>) -> String {
    let mut sum = Shares::new();
    runs.for_each(|shares| add(&mut sum, shares));
    if sum.values().all(|packets| packets.fast_lane == 0) {
        return String::new();
    }
    let mut rows = vec![["listener", "fast lane", "packets"].map(str::to_owned).to_vec()];
    for (listener, packets) in sum {
        let all = packets.fast_lane + packets.worker;
        let Some(permille) = (packets.fast_lane * 1_000).checked_div(all) else { continue };
        let mark = if permille < TARGET_PERCENT * 10 { " !" } else { "" };
        rows.push(vec![
            listener,
            format!("{}.{} %{mark}", permille / 10, permille % 10),
            all.to_string(),
        ]);
    }
    let intro = "The fast lane's share of the packets of established sessions.";
    format!("\n{intro} ! marks less than {TARGET_PERCENT} %.\n\n{}", aligned(&rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics(listener: &str, fast_lane: u64, worker: u64) -> String {
        let line =
            |path, count| format!("{METRIC}listener=\"{listener}\",path=\"{path}\"}} {count}\n");
        line("fast_lane", fast_lane) + &line("worker", worker)
    }

    #[test]
    fn shares_are_summed_over_directors_and_restarts() {
        let mut tracker = ShareTracker::default();
        tracker.record("d1".into(), &metrics("dsr-l2", 100, 1));
        tracker.record("d1".into(), &metrics("dsr-l2", 900, 4));
        tracker.record("d1".into(), &metrics("dsr-l2", 50, 5));
        tracker.record(
            "d2".into(),
            &(metrics("dsr-l2", 40, 1) + &metrics("toa", 94, 6) + &metrics("idle", 0, 0)),
        );
        let text = render([tracker.totals()].iter());
        let rows: Vec<Vec<&str>> =
            text.lines().skip(5).map(|row| row.split_whitespace().collect()).collect();
        assert_eq!(
            rows,
            [vec!["dsr-l2", "99.0", "%", "1000"], vec!["toa", "94.0", "%", "!", "100"]]
        );
        assert_eq!(render([parse(&metrics("toa", 0, 6))].iter()), "");
    }
}
