//! Backends whose answers to clients do not arrive although their health checks are fine: those come from the director's
//! own address, and what clients get may take another way.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use holdfast_director::accounts::{Counted, Failure};
use holdfast_schema::cluster::{BackendId, ClusterState, Listener, ListenerId};
use holdfast_schema::config::HealthCheck;
use holdfast_schema::session::ForwardingMode;

use crate::node::Node;

/// Seconds between two looks.
const PERIOD_S: u32 = 30;

/// How many looks are compared: the first and the last are five minutes apart, as in the alert.
const LOOKS: usize = 11;

/// Fewer are no reason to look for one.
const FEWEST: u64 = 3;

/// So many looks after a backend has recovered, connections that met it dead may still be counted.
const LAG: usize = 2;

/// A backend as one listener uses it.
type Pair = (ListenerId, BackendId);

/// What was counted of a pair since the start.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Seen {
    opened: u64,
    unanswered: u64,
    /// Packets that came from the backend.
    answers: u64,
    /// Whether it has been unhealthy since the look before.
    ailed: bool,
}

/// The last looks.
#[derive(Default)]
struct Window(VecDeque<HashMap<Pair, Seen>>);

impl Window {
    /// Takes what was counted until now. Returns the pairs of which nothing but unanswered connections was seen, with
    /// how many.
    fn look(&mut self, now: HashMap<Pair, Seen>) -> HashMap<Pair, u64> {
        self.0.push_back(now);
        if self.0.len() > LOOKS + LAG {
            self.0.pop_front();
        }
        let pairs = self.0.back().into_iter().flatten();
        pairs.filter_map(|(pair, now)| Some((*pair, self.unanswered(pair, now)?))).collect()
    }

    fn unanswered(&self, pair: &Pair, now: &Seen) -> Option<u64> {
        let ailed = self.0.iter().rposition(|look| look.get(pair).is_some_and(|seen| seen.ailed));
        let oldest = self.0.len().saturating_sub(LOOKS);
        let first = self.0.get(ailed.map_or(oldest, |at| at + LAG))?;
        let before = first.get(pair).copied().unwrap_or_default();
        let unanswered = now.unanswered.saturating_sub(before.unanswered);
        // With `dnat` the answers may all pass another director. Then only a scanner's connections seem unanswered here.
        let most = 2 * unanswered > now.opened.saturating_sub(before.opened);
        (now.answers == before.answers && unanswered >= FEWEST && most).then_some(unanswered)
    }
}

fn seen(counted: &[Counted], ailing: &HashSet<BackendId>) -> HashMap<Pair, Seen> {
    let of = |one: &Counted| {
        let seen = Seen {
            opened: one.sums.opened(),
            unanswered: one.sums.failed(Failure::Unanswered),
            answers: one.sums.forwarded(true).0,
            ailed: ailing.contains(&one.backend?),
        };
        Some(((one.listener?, one.backend?), seen))
    };
    counted.iter().filter_map(of).collect()
}

/// One line for a listener, however many of its backends were found: they mostly have one cause.
fn say(cluster: &ClusterState, listener: &Listener, found: &HashMap<Pair, u64>) -> Option<String> {
    let spec = &listener.spec;
    let group = cluster.groups.get(&spec.group)?;
    let backends = group.backends.iter();
    let (names, unanswered): (Vec<&String>, Vec<u64>) =
        backends.filter_map(|(name, b)| Some((name, *found.get(&(listener.id, b.id))?))).unzip();
    let who = match &names[..] {
        [] => return None,
        [name] => format!("{}/{name}", spec.group),
        [name, others @ ..] => format!("{}/{name} and {} more", spec.group, others.len()),
    };
    let way = match spec.mode {
        ForwardingMode::FullNat => "do its answers to the LIPs reach the directors?",
        ForwardingMode::Dnat => "do the routers lead its answers to the directors?",
        // Nobody here would hear them.
        ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel => return None,
    };
    let health = match group.spec.health.check {
        HealthCheck::None => "and it has no health check: is it up, and",
        _ => "though it passes its health checks:",
    };
    Some(format!(
        "nothing comes back from backend {who} for clients of listener {} ({} connections within \
         five minutes), {health} {way}",
        spec.name,
        unanswered.iter().sum::<u64>()
    ))
}

/// Keeps [`Node::unanswered`] true.
pub async fn watch(node: Arc<Node>) {
    let (mut window, mut ailing) = (Window::default(), HashSet::new());
    loop {
        if let (Some(forwarder), Some(cluster)) = (node.forwarder.get(), node.cluster()) {
            let found = window.look(seen(&forwarder.sessions().counted().0, &ailing));
            let said = cluster.listeners.values().filter_map(|l| say(&cluster, l, &found));
            *node.unanswered.lock() = said.collect();
        }
        ailing.clear();
        for _ in 0..PERIOD_S {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let health = node.health.current();
            ailing.extend(health.healthy.iter().filter(|(_, well)| !**well).map(|(id, _)| *id));
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{Backend, Group, GroupId};
    use holdfast_schema::config::{BackendSpec, GroupSpec, HealthSpec, ListenerSpec};
    use holdfast_schema::flow::Protocol;

    use super::*;
    use crate::announce::wish::tests::cluster;

    const PAIR: Pair = (ListenerId(1), BackendId(2));

    /// What each look (unanswered connections and packets from the backend, since the start) finds.
    fn found(looks: &[(u64, u64)]) -> Vec<Option<u64>> {
        let mut window = Window::default();
        let mut look = |&(unanswered, answers): &(u64, u64)| {
            let seen = Seen { unanswered, answers, ..Seen::default() };
            window.look([(PAIR, seen)].into()).get(&PAIR).copied()
        };
        looks.iter().map(&mut look).collect()
    }

    #[test]
    fn a_backend_of_which_nothing_is_heard_is_found() {
        assert_eq!(found(&[(90, 70), (92, 70), (97, 70)]), [None, None, Some(7)]);
        assert_eq!(found(&[(0, 0), (90, 1)]), [None, None], "the way back is there");
    }

    #[test]
    fn what_is_over_is_forgotten() {
        let mut looks = vec![(0, 0), (8, 0)];
        looks.resize(2 + LOOKS, (8, 0));
        let found = found(&looks);
        assert_eq!(found[1..LOOKS], [Some(8); LOOKS - 1]);
        assert_eq!(found[LOOKS..], [None; 2]);
    }

    #[test]
    fn connections_that_met_a_dead_backend_say_nothing_once_it_is_back() {
        let mut window = Window::default();
        let mut look = |unanswered, ailed| {
            let seen = Seen { unanswered, ailed, ..Seen::default() };
            window.look([(PAIR, seen)].into()).get(&PAIR).copied()
        };
        assert_eq!([look(0, false), look(5, true)], [None; 2]);
        assert!((0..2 * LOOKS).all(|_| look(9, false).is_none()));
        assert_eq!(look(13, false), Some(4));
    }

    #[test]
    fn scans_among_connections_that_are_answered_elsewhere_say_nothing() {
        let mut window = Window::default();
        window.look(HashMap::new());
        let seen = Seen { opened: 100, unanswered: 9, ..Seen::default() };
        assert!(window.look([(PAIR, seen)].into()).is_empty());
    }

    #[test]
    fn a_listener_has_one_line_that_says_where_to_look() {
        let said = |mode, check, many: u32| {
            let mut cluster = cluster();
            let vip = "203.0.113.10".parse().unwrap();
            let spec =
                ListenerSpec { mode, ..ListenerSpec::new("web", vip, 80, Protocol::Tcp, "g") };
            let listener = Listener { id: PAIR.0, spec };
            let backend = |n| {
                let (name, address) = (format!("b{n}"), "10.0.0.1:80".parse().unwrap());
                let spec = BackendSpec { name, address, weight: 100, draining: false };
                (spec.name.clone(), Backend { id: BackendId(n), spec })
            };
            let backends = (1..=4).map(backend).collect();
            let health = HealthSpec { check, ..HealthSpec::default() };
            let spec = GroupSpec { name: "g".to_owned(), health, backends: Vec::new() };
            cluster.groups.insert("g".to_owned(), Group { id: GroupId(3), spec, backends });
            say(&cluster, &listener, &(1..=many).map(|n| ((PAIR.0, BackendId(n)), 7)).collect())
        };
        const TCP: HealthCheck = HealthCheck::Tcp { port: None };
        let nat = said(ForwardingMode::FullNat, TCP, 1).unwrap();
        assert!(
            nat.contains("g/b1 for clients of listener web (7 ") && nat.contains("LIPs"),
            "{nat}"
        );
        let dnat = said(ForwardingMode::Dnat, TCP, 3).unwrap();
        assert!(dnat.contains("g/b1 and 2 more") && dnat.contains("routers"), "{dnat}");
        assert!(said(ForwardingMode::FullNat, HealthCheck::None, 1).unwrap().contains("is it up"));
        assert_eq!(said(ForwardingMode::FullNat, TCP, 0), None);
        assert_eq!(said(ForwardingMode::DsrTunnel, TCP, 1), None);
    }
}
