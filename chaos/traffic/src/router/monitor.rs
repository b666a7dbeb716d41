//! Records how the router's routes change over time, by reading the output of `ip -ts -o monitor route`. On a
//! LAN, the gateway's [`neighbours`] take the place of the routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use futures_util::future::LocalBoxFuture;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::sync::watch;

use super::neighbours;
use super::paths::{Router, next_hop, word_after};
pub use super::tables::Interfaces;
use super::tables::Tables;
use crate::clock::{parse_utc_us, unix_to_monotonic};
use crate::command::{command, in_netns, run};
use crate::machine::MachineKind;

/// A change of a destination's egress interfaces.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The time of the change, in milliseconds on the monotonic clock.
    pub at_ms: u64,
    /// The destination.
    pub destination: String,
    /// The new interfaces. Empty if the route was deleted.
    pub devices: Interfaces,
}

/// The routes that BIRD had installed in the router's kernel when monitoring began, and all later changes.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct History {
    /// The initial routes.
    pub first: BTreeMap<String, Interfaces>,
    /// The subsequent changes.
    pub changes: Vec<Change>,
}

/// A route that is missing for fewer than this many milliseconds counts as replaced rather than deleted. BIRD replaces
/// an IPv6 route by deleting it and then installing the new route.
const REPLACED_WITHIN_MS: u64 = 20;

impl History {
    /// The changes, excluding deletions that are only the first half of a replacement.
    fn effective_changes(&self) -> impl Iterator<Item = &Change> {
        let replaced = |gone: &Change, later: &[Change]| {
            let successor =
                later.iter().find(|c| c.destination == gone.destination && !c.devices.is_empty());
            gone.devices.is_empty()
                && successor.is_some_and(|c| c.at_ms < gone.at_ms + REPLACED_WITHIN_MS)
        };
        let each = self.changes.iter().enumerate();
        each.filter(move |(n, c)| !replaced(c, &self.changes[n + 1..])).map(|(_, change)| change)
    }

    /// The routes at time `at_ms`.
    pub fn at(&self, at_ms: u64) -> BTreeMap<String, Interfaces> {
        let mut routes = self.first.clone();
        for change in self.effective_changes().filter(|c| c.at_ms <= at_ms) {
            routes.insert(change.destination.clone(), change.devices.clone());
        }
        routes
    }

    /// The current routes.
    pub fn now(&self) -> BTreeMap<String, Interfaces> {
        self.at(u64::MAX)
    }

    /// Considers the routes that used `device` at `since_ms`, and returns the time at which the last of them stopped
    /// using it. Returns `None` if one of these routes has not stopped using the device, or if no route used it.
    pub fn removal_time(&self, device: &str, since_ms: u64) -> Option<u64> {
        let before = self.at(since_ms.saturating_sub(1));
        let routed = before.iter().filter(|(_, devices)| devices.contains(device));
        routed
            .map(|(destination, _)| {
                self.effective_changes()
                    .filter(|c| c.at_ms >= since_ms && c.destination == *destination)
                    .find(|c| !c.devices.contains(device))
                    .map(|c| c.at_ms)
            })
            .collect::<Option<Vec<u64>>>()?
            .into_iter()
            .max()
    }

    /// How often the routes to `destinations` changed since `since_ms`. The result is the highest count of any single
    /// destination.
    pub fn changes_since(&self, destinations: &[String], since_ms: u64) -> u64 {
        let mut routes = self.at(since_ms.saturating_sub(1));
        let mut counts: BTreeMap<&String, u64> = BTreeMap::new();
        for change in self.effective_changes().filter(|c| c.at_ms >= since_ms) {
            let before = routes.insert(change.destination.clone(), change.devices.clone());
            if destinations.contains(&change.destination)
                && before.as_ref() != Some(&change.devices)
            {
                *counts.entry(&change.destination).or_default() += 1;
            }
        }
        counts.into_values().max().unwrap_or(0)
    }

    /// The first change of a route between two times.
    pub fn first_change(&self, from_ms: u64, until_ms: u64) -> Option<&Change> {
        let before = self.at(from_ms.saturating_sub(1));
        let mut changes = self.changes.iter().filter(|c| (from_ms..until_ms).contains(&c.at_ms));
        changes.find(|c| before.get(&c.destination) != Some(&c.devices))
    }

    /// Whether any of `destinations` is currently routed through `device`.
    pub fn serves(&self, device: &str, destinations: &[String]) -> bool {
        let now = self.now();
        destinations.iter().any(|d| now.get(d).is_some_and(|devices| devices.contains(device)))
    }

    /// The times of the first and last change since `since_ms` that added `device` to a route or removed it from one.
    pub fn span(&self, device: &str, since_ms: u64) -> Option<(u64, u64)> {
        let mut routes = self.at(since_ms.saturating_sub(1));
        let mut times =
            self.effective_changes().filter(|c| c.at_ms >= since_ms).filter_map(|change| {
                let before = routes.insert(change.destination.clone(), change.devices.clone());
                let had = before.is_some_and(|devices| devices.contains(device));
                (had != change.devices.contains(device)).then_some(change.at_ms)
            });
        let first = times.next()?;
        // Take the minimum and the maximum, because changes from different routers are not recorded in time order.
        Some(times.fold((first, first), |(first, last), at| (first.min(at), last.max(at))))
    }
}

/// Reads a line of `ip -o route show`: destination and interfaces.
fn parse_route(line: &str) -> Option<(String, Interfaces)> {
    // Skip routes outside the main table, because they lead to no VIP. `ip` prints a table name only for such routes.
    if !matches!(word_after(line, "proto"), Some("bird" | "bgp"))
        || word_after(line, "table").is_some()
    {
        return None;
    }
    let destination: IpAddr = line.split_whitespace().next()?.parse().ok()?;
    let is_loopback =
        MachineKind::Director.prefixes().iter().any(|prefix| prefix.contains(destination));
    (!is_loopback)
        .then(|| (destination.to_string(), line.split("nexthop").filter_map(next_hop).collect()))
}

/// Parses a line of `ip -ts -o monitor route` into the time in Unix microseconds, the destination and the interfaces.
fn parse_event(line: &str) -> Option<(i64, String, Interfaces)> {
    let (stamp, rest) = line.strip_prefix('[')?.split_once(']')?;
    let at = parse_utc_us(stamp)?;
    let rest = rest.trim_start();
    // With `-o`, some versions of `ip` print the object type in brackets after the timestamp.
    let rest = rest.trim_start_matches("[ROUTE]").trim_start_matches("[NEIGH]");
    let parse = |line| parse_route(line).or_else(|| neighbours::parse(line));
    match rest.strip_prefix("Deleted ") {
        Some(gone) => parse(gone).map(|(destination, _)| (at, destination, Interfaces::new())),
        None => parse(rest).map(|(destination, devices)| (at, destination, devices)),
    }
}

/// Receives notifications of route changes.
pub struct Watcher {
    history: Arc<Mutex<History>>,
    change_rx: watch::Receiver<()>,
    /// The number of changes that this watcher has already processed.
    processed: usize,
}

impl Watcher {
    /// Waits until routes to any of `destinations` have changed, and returns the affected destinations. Returns an
    /// empty set if the monitor has stopped.
    pub async fn changed(&mut self, destinations: &[String]) -> BTreeSet<String> {
        loop {
            let changed = self.take_changes(destinations);
            if !changed.is_empty() || self.change_rx.changed().await.is_err() {
                return changed;
            }
        }
    }

    /// Consumes the unprocessed changes, and returns those of `destinations` whose routes changed.
    fn take_changes(&mut self, destinations: &[String]) -> BTreeSet<String> {
        let history = self.history.lock().expect("the lock is not poisoned");
        let new = history.changes.get(self.processed..).unwrap_or_default();
        self.processed = history.changes.len();
        let affected = new.iter().map(|c| &c.destination).filter(|d| destinations.contains(d));
        affected.cloned().collect()
    }
}

/// A monitor that records a router's route changes. Dropping the monitor stops the recording.
pub struct Monitor {
    history: Arc<Mutex<History>>,
    change_rx: watch::Receiver<()>,
    // Dropping these handles kills the `ip monitor` processes.
    _children: Vec<Child>,
}

/// Starts `ip monitor`.
fn spawn_monitor(netns: &str, object: &str) -> Result<Child> {
    // Run `ip` at real-time priority. It timestamps each change only on reading it, so scheduling delays would distort
    // the timestamps.
    let real_time = "chrt -f -p 50 $$ 2>/dev/null; exec ip \"$@\"";
    command(&in_netns(netns, &["sh", "-c", real_time, "ip", "-ts", "-o", "monitor", object]))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .context("cannot start `ip monitor`")
}

impl Monitor {
    /// Starts recording the routes of `router` and its leaves.
    pub fn start(router: &Router) -> LocalBoxFuture<'_, Result<Monitor>> {
        Box::pin(Monitor::spawn(router))
    }

    async fn spawn(router: &Router) -> Result<Monitor> {
        let (mut children, mut outputs) = (Vec::new(), Vec::new());
        let (mut tables, mut first, is_gateway) =
            (Tables::default(), BTreeMap::new(), router.is_gateway);
        for name in &router.names {
            let netns = router.netns(name);
            let mut child = spawn_monitor(&netns, if is_gateway { "neigh" } else { "route" })?;
            outputs.push((
                name.clone(),
                child.stdout.take().context("the output of `ip monitor` is not piped")?,
            ));
            children.push(child);
            for family in ["-4", "-6"] {
                let output = run(&["ip", "-n", &netns, family, "-o", "route", "show"]).await?;
                for (destination, hops) in output.lines().filter_map(parse_route) {
                    first.insert(destination.clone(), tables.set(name, &destination, hops));
                }
            }
            if is_gateway {
                first = neighbours::table(&netns).await?;
            }
        }
        let history = Arc::new(Mutex::new(History { first, changes: Vec::new() }));
        let (tables, (change_tx, change_rx)) = (Arc::new(Mutex::new(tables)), watch::channel(()));
        for (name, output) in outputs {
            let (history, tables, change_tx) = (history.clone(), tables.clone(), change_tx.clone());
            tokio::spawn(async move {
                let (mut lines, mut last) = (BufReader::new(output).lines(), BTreeMap::new());
                while let Ok(Some(line)) = lines.next_line().await {
                    let Some((unix, destination, hops)) = parse_event(&line) else { continue };
                    // Most events of a neighbour entry change only its state.
                    if last.insert(destination.clone(), hops.clone()).as_ref() == Some(&hops)
                        && is_gateway
                    {
                        continue;
                    }
                    let mut history = history.lock().expect("the lock is not poisoned");
                    let devices = tables.lock().expect("the lock is not poisoned").set(
                        &name,
                        &destination,
                        hops,
                    );
                    history.changes.push(Change {
                        at_ms: unix_to_monotonic(unix),
                        destination,
                        devices,
                    });
                    change_tx.send(()).ok();
                }
            });
        }
        Ok(Monitor { history, change_rx, _children: children })
    }

    /// Creates a watcher for future changes.
    pub fn watcher(&self) -> Watcher {
        let processed = self.history.lock().expect("the lock is not poisoned").changes.len();
        Watcher { history: self.history.clone(), change_rx: self.change_rx.clone(), processed }
    }

    /// Returns a copy of the history recorded so far.
    pub fn history(&self) -> History {
        self.history.lock().expect("the lock is not poisoned").clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn devices(list: &[&str]) -> Interfaces {
        list.iter().map(|d| (*d).to_owned()).collect()
    }

    fn change(at_ms: u64, destination: &str, list: &[&str]) -> Change {
        Change { at_ms, destination: destination.into(), devices: devices(list) }
    }

    fn history() -> History {
        History {
            first: BTreeMap::from([
                ("vip".into(), devices(&["d1", "d2", "d3"])),
                ("lip1".into(), devices(&["d1"])),
                ("lip2".into(), devices(&["d2"])),
            ]),
            changes: vec![
                change(100, "vip", &["d2", "d3"]),
                change(130, "lip1", &["d2", "d3"]),
                change(900, "lip1", &["d1"]),
                change(950, "vip", &["d1", "d2", "d3"]),
            ],
        }
    }

    #[test]
    fn removal_time_is_when_last_route_leaves_device() {
        let h = history();
        assert_eq!(h.removal_time("d1", 90), Some(130));
        assert_eq!(h.removal_time("d2", 90), None, "d2 never lost a route");
        assert_eq!(h.removal_time("d4", 90), None, "d4 had no routes");
        assert_eq!(h.removal_time("d1", 951), None, "d1 lost no route after its routes came back");
        assert_eq!(h.span("d1", 800), Some((900, 950)));
        assert_eq!(h.span("d1", 0), Some((100, 950)));
        assert_eq!(h.span("d3", 0), Some((130, 900)));
        assert!(h.serves("d1", &["vip".into()]));
        assert_eq!(h.at(500)["lip1"], devices(&["d2", "d3"]));
        assert!(h.first_change(100, 101).is_some() && h.first_change(101, 130).is_none());
    }

    #[test]
    fn change_of_several_destinations_counts_once() {
        let mut h = history();
        h.first.insert("vip2".into(), devices(&["d1", "d2", "d3"]));
        h.changes.push(change(951, "vip2", &["d1", "d2", "d3"]));
        let both = ["vip".to_owned(), "vip2".to_owned()];
        assert_eq!(h.changes_since(&both, 100), 2, "a repeated route is not a change");
        assert_eq!(h.changes_since(&both, 101), 1);
        assert_eq!(h.changes_since(&both[1..], 0), 0);
    }

    #[test]
    fn replaced_route_does_not_count_as_deleted() {
        let mut h = history();
        h.changes.extend([change(2_000, "vip", &[]), change(2_001, "vip", &["d1", "d2"])]);
        assert_eq!(h.at(2_000)["vip"], devices(&["d1", "d2", "d3"]));
        assert_eq!(h.removal_time("d3", 1_000), Some(2_001));
        assert_eq!(h.removal_time("d1", 1_000), None, "the route still uses d1");
        assert_eq!(h.changes_since(&["vip".into()], 1_000), 1);
        h.changes.extend([change(3_000, "vip", &[]), change(3_020, "vip", &["d1"])]);
        assert_eq!(h.at(3_000)["vip"], devices(&[]));
    }

    #[tokio::test]
    async fn watcher_sees_each_relevant_change_once() {
        let history = Arc::new(Mutex::new(history()));
        let (change_tx, change_rx) = watch::channel(());
        let mut watcher = Watcher { history: history.clone(), change_rx, processed: 4 };
        let vip = ["vip".to_owned()];
        let soon = std::time::Duration::from_millis(50);
        let add = |change| {
            history.lock().unwrap().changes.push(change);
            change_tx.send(()).unwrap();
        };
        add(change(960, "lip1", &["d2"]));
        assert!(
            tokio::time::timeout(soon, watcher.changed(&vip)).await.is_err(),
            "a change to another destination does not wake the watcher"
        );
        add(change(970, "vip", &["d2"]));
        add(change(980, "vip", &["d3"]));
        assert_eq!(watcher.changed(&vip).await, BTreeSet::from(["vip".to_owned()]));
        assert!(
            tokio::time::timeout(soon, watcher.changed(&vip)).await.is_err(),
            "a processed change is not reported again"
        );
        drop(change_tx);
        assert!(watcher.changed(&vip).await.is_empty());
    }

    #[test]
    fn ip_monitor_lines_are_parsed() {
        let replaced = "[2026-11-21T11:45:10.093341] 203.0.113.10 proto bird metric 32 \\\tnexthop via \
                        10.71.1.2 dev d1 weight 1 \\\tnexthop via 10.71.3.2 dev d3 weight 1 ";
        let at = parse_utc_us("2026-11-21 11:45:10.093341").unwrap();
        let vip = "203.0.113.10".to_owned();
        assert_eq!(parse_event(replaced), Some((at, vip.clone(), devices(&["d1", "d3"]))));
        let single =
            "[2026-11-21T11:45:10.093341] 203.0.113.10 via 10.71.2.2 dev d2 proto bird metric 32 ";
        assert_eq!(parse_event(single), Some((at, vip.clone(), devices(&["d2"]))));
        let gone = "[2026-11-21T11:45:10.093341] Deleted 203.0.113.10 via 10.71.2.2 dev d2 proto bird metric 32 ";
        assert_eq!(parse_event(gone), Some((at, vip, devices(&[]))));
        let other = "[2026-11-21T11:45:10.093341] 10.71.4.0/24 dev d4 proto kernel scope link src 10.71.4.1 ";
        assert_eq!(parse_event(other), None, "a route that BIRD did not install is ignored");
        assert_eq!(parse_event("nonsense"), None);
    }
}
