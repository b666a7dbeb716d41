//! Finds the most frequent reason for dropped packets, and decides whether the drops amount to an outage. The counters
//! are sampled once a second, and each sample is one *round*.

use std::collections::{BTreeMap, VecDeque};

use holdfast_admin::{FindingKind, LeadingDrop};
use holdfast_director::core::{Count, DropReason};
use holdfast_director::director::CounterSnapshot;

use super::report::Fault;

/// The length of the *window*, which is the number of recent rounds that are evaluated.
const WINDOW_ROUNDS: usize = 10;

/// Drops count as an outage only if they occur in at least this many rounds of the window. When a director takes over
/// another director's traffic, it drops packets in only one or two rounds.
const MIN_ROUNDS_WITH_DROPS: usize = 4;

/// The minimum number of drops in the window for a reason in [`HARMFUL`] to count as an outage.
const MIN_HARMFUL_DROPS: u64 = 100;

/// The minimum number of drops in one round that counts as a flood. This threshold applies to the drop reasons that
/// are in neither [`FAULTS`] nor [`HARMFUL`]. Any sender can cause such drops without harming clients. Port scanners,
/// for example, cause them even on an idle director.
const FLOOD_DROPS_PER_ROUND: u64 = 1_000;

/// The drop reasons that indicate a fault of the director or its network even when they are rare. Each reason is
/// paired with its remedy.
const FAULTS: [(&str, &str); 9] = [
    (
        "transport_checksum",
        "set `xdp-mode = \"tc\"` in the node file if clients or backends share a host with the director",
    ),
    (
        "no_route",
        "give the director a route to its clients and backends, and check that the next hop answers ARP or NDP",
    ),
    ("no_lip", "add LIPs of the backends' address family to `lip-pool`"),
    (
        "no_free_port",
        "add LIPs (`lips-per-director`) or backends, or set `udp-replies` on a listener for UDP queries",
    ),
    (
        "ports_unknown",
        "start or remove the directors that are down, and check this director's disk",
    ),
    ("session_table_full", "raise `max-sessions`"),
    ("too_big", "raise the MTU on the route to the backends, or set the listener's `mss`"),
    ("xdp_no_socket", "see the director's log for the reason why a receive queue has no socket"),
    (
        "xdp_vlan",
        "deliver VIP and LIP traffic untagged, or name the VLAN's interface in the node file",
    ),
];

/// The drop reasons that mean that clients' packets are lost, but that also occur briefly in normal operation. Each
/// group of reasons is paired with its remedy.
const HARMFUL: [(&[&str], &str); 7] = [
    (
        &["commit_queue_full", "commit_timeout"],
        "check the network between the directors, and the load of the other directors; an isolated director holds \
         new connections until its `isolation-pause` has passed",
    ),
    (&["cookie_handshake"], "check the backends of the listeners that use SYN cookies"),
    (
        &["no_backend"],
        "repair, undrain or add a backend, or a proxy for an HTTP listener; see `holdfast backend list` and `holdfast \
         proxy list`",
    ),
    (
        &["half_open_full"],
        "raise `max-sessions`, and check for a SYN flood or a backend that does not answer",
    ),
    (
        &["ask_budget", "waiting_room_full", "miss_timeout", "miss_unknown"],
        "check the network between the directors, and look for a flood with `holdfast capture`",
    ),
    (
        &[
            "contended",
            "overload",
            "xdp_overload",
            "tx_ring_full",
            "no_free_chunk",
            "stale",
            "pair_full",
            "relay_full",
            "xsk_rx_ring_full",
            "xsk_rx_dropped",
        ],
        "give the director more CPU or `workers`, or add directors",
    ),
    (
        &["direct_reply", "unsupported_mode", "internal", "bad_length", "xdp_unsent"],
        "see the director's log; docs/metrics.md explains each drop reason",
    ),
];

/// The drop reasons of *backscatter*: the resets and ICMP errors with which forged addresses answer SYN-ACKs.
const BACKSCATTER: [&str; 7] = [
    "miss_unknown",
    "miss_timeout",
    "denied_once",
    "ask_budget",
    "ask_budget_prefix",
    "session_denied",
    "icmp_denied",
];

/// The remedy for a reason in `FAULTS` or `HARMFUL`.
pub fn remedy(reason: &str) -> Option<&'static str> {
    let fault = FAULTS.iter().find(|(fault, _)| *fault == reason).map(|(_, remedy)| *remedy);
    fault.or_else(|| Some(HARMFUL.iter().find(|(reasons, _)| reasons.contains(&reason))?.1))
}

/// A snapshot of the packet counters.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The number of packets received for VIPs and for LIPs. Answered echo requests and SYNs that got a cookie are not
    /// counted.
    pub packets: u64,
    /// Dropped packets by reason.
    pub dropped: BTreeMap<&'static str, u64>,
    /// Whether any director is using a stateless defence against a SYN flood. If so, drops with a `BACKSCATTER` reason
    /// do not count towards an outage.
    pub expects_backscatter: bool,
    /// The number of workers.
    pub workers: usize,
    /// The number of processors that the daemon may use.
    pub processors: usize,
}

impl Sample {
    /// Reads the forwarder's counters.
    pub fn from_counters(counted: &CounterSnapshot) -> Sample {
        let core = &counted.packets;
        // These two reasons are not real drops: they count replies that the director requested and consumed.
        let consumed = [DropReason::ReachAnswer, DropReason::EndAtRest];
        // The operator has asked for the drops of denied clients, so their packets are ignored altogether.
        let ignored =
            |reason: &DropReason| consumed.contains(reason) || *reason == DropReason::ClientDenied;
        let reasons = DropReason::ALL.iter().filter(|reason| !ignored(reason));
        let mut dropped: BTreeMap<_, _> = reasons.map(|r| (r.label(), core.dropped(*r))).collect();
        let mut packets = core
            .count(Count::ReceivedPackets)
            .saturating_sub(core.dropped(DropReason::ClientDenied));
        for (reason, count) in holdfast_node_traffic::forward::dropped_outside_the_core(counted) {
            match reason {
                // This reason counts failed attempts to get a receive buffer, not packets. The packets that are lost as
                // a result are counted in `xsk_rx_dropped`.
                "xsk_fill_ring_empty" => continue,
                "xdp_client_denied" => continue,
                // The XDP program has already counted these packets as received.
                "xdp_unsent" => {}
                _ => packets += count,
            }
            dropped.insert(reason, count);
        }
        let answered = core.count(Count::AnsweredEcho) + core.count(Count::AnsweredCookie);
        let workers = counted.by_worker.len();
        Sample { packets: packets.saturating_sub(answered), dropped, workers, ..Sample::default() }
    }

    /// The remedy for overloaded workers. A further worker helps only if there is a processor for it.
    fn overload_remedy(&self) -> String {
        let Sample { workers, processors, .. } = self;
        if workers < processors {
            format!(
                "raise `workers` in the node file, which is {workers} on {processors} processors, and restart holdfastd"
            )
        } else {
            "add processors or directors; more workers cannot help, because each processor has one"
                .to_owned()
        }
    }

    fn since(&self, earlier: &Sample, reason: &str) -> u64 {
        let count = |sample: &Sample| sample.dropped.get(reason).copied().unwrap_or(0);
        count(self).saturating_sub(count(earlier))
    }
}

/// The samples of the last rounds.
#[derive(Debug, Default)]
pub struct Drops(VecDeque<Sample>);

impl Drops {
    /// Records the sample of one round.
    pub fn record(&mut self, sample: Sample) {
        self.0.push_back(sample);
        if self.0.len() > WINDOW_ROUNDS + 1 {
            self.0.pop_front();
        }
    }

    /// The reason with the most drops in the window.
    pub fn leading(&self) -> Option<LeadingDrop> {
        self.leading_without(&[])
    }

    /// Returns the most frequent drop reason. Packets dropped for an `ignored` reason are left out, even from the
    /// total.
    fn leading_without(&self, ignored: &[&str]) -> Option<LeadingDrop> {
        let (first, last) = (self.0.front()?, self.0.back()?);
        let omitted: u64 = ignored.iter().map(|reason| last.since(first, reason)).sum();
        let reasons = last.dropped.keys().filter(|reason| !ignored.contains(reason));
        let counts = reasons.map(|reason| (last.since(first, reason), *reason));
        let (packets, reason) = counts.max().filter(|(packets, _)| *packets > 0)?;
        Some(LeadingDrop {
            reason: reason.to_owned(),
            packets,
            of_packets: last.packets.saturating_sub(first.packets + omitted).max(packets),
            seconds: self.0.len() as u32 - 1,
        })
    }

    /// The number of packets that were dropped for a reason in the last round.
    pub fn latest(&self, reason: &str) -> u64 {
        let mut samples = self.0.iter().rev();
        samples.next().zip(samples.next()).map_or(0, |(last, before)| last.since(before, reason))
    }

    /// Whether several rounds had at least `in_round` drops with this reason.
    fn persists(&self, reason: &str, in_round: u64) -> bool {
        let rounds = self.0.iter().zip(self.0.iter().skip(1));
        let rounds = rounds.filter(|(earlier, later)| later.since(earlier, reason) >= in_round);
        rounds.count() >= MIN_ROUNDS_WITH_DROPS
    }

    /// Returns the outage that the drops amount to, if any.
    pub fn finding(&self) -> Option<Fault> {
        self.shedding().or_else(|| self.most_dropped())
    }

    /// Returns an outage if new connections are shed in several rounds. Their share of the packets is irrelevant,
    /// because a shed connection has only one packet.
    fn shedding(&self) -> Option<Fault> {
        let overload = holdfast_node_traffic::forward::KernelDrop::Overload.label();
        let causes = [
            (overload, "the workers are overloaded"),
            (DropReason::CommitQueueFull.label(), "second copies are acknowledged too slowly"),
            (DropReason::CommitTimeout.label(), "second copies are not acknowledged"),
        ];
        let (reason, cause) = causes.into_iter().find(|(reason, _)| self.persists(reason, 1))?;
        let message = format!("{cause}, so new connections are dropped as `{reason}`");
        let remedy = if reason == overload {
            self.0.back()?.overload_remedy()
        } else {
            remedy(reason)?.to_owned()
        };
        Some(Fault::new(FindingKind::Drops, message, remedy))
    }

    /// Returns an outage if the most frequent drop reason accounts for more than half of all packets, and the drops
    /// persist for several rounds.
    fn most_dropped(&self) -> Option<Fault> {
        let expects_backscatter = self.0.iter().any(|sample| sample.expects_backscatter);
        let ignored: &[&str] = if expects_backscatter { &BACKSCATTER } else { &[] };
        let LeadingDrop { reason, packets, of_packets, .. } = self.leading_without(ignored)?;
        let is_fault = FAULTS.iter().any(|(fault, _)| *fault == reason);
        let (kind, in_round, in_window, remedy) = match remedy(&reason) {
            Some(remedy) if is_fault => (FindingKind::Drops, 1, 1, remedy),
            // The query budget runs out either because queries time out or because packets without sessions flood the
            // director. Report a flood if there are no persistent timeouts.
            Some(remedy) if reason == "ask_budget" && !self.persists("miss_timeout", 1) => {
                (FindingKind::Flood, 1, MIN_HARMFUL_DROPS, remedy)
            }
            Some(remedy) => (FindingKind::Drops, 1, MIN_HARMFUL_DROPS, remedy),
            None => (
                FindingKind::Flood,
                FLOOD_DROPS_PER_ROUND,
                FLOOD_DROPS_PER_ROUND,
                "find the sender with `holdfast capture`; docs/metrics.md explains each drop reason",
            ),
        };
        if 2 * packets <= of_packets || !self.persists(&reason, in_round) || packets < in_window {
            return None;
        }
        let help = DropReason::ALL.iter().find(|known| known.label() == reason);
        let help = help.map_or_else(String::new, |known| format!(". {}", known.help()));
        Some(Fault::new(
            kind,
            format!("most packets are dropped as `{reason}`{}", help.trim_end_matches('.')),
            remedy,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the `Drops` that result from a series of rounds. Each item of `rounds` holds the number of packets
    /// received in one round and the number of those packets that were dropped.
    fn drops_after(reason: &'static str, rounds: &[(u64, u64)]) -> Drops {
        let (mut drops, mut sample) = (Drops::default(), Sample::default());
        drops.record(sample.clone());
        for (packets, dropped) in rounds {
            sample.packets += packets;
            *sample.dropped.entry(reason).or_default() += dropped;
            drops.record(sample.clone());
        }
        drops
    }

    #[test]
    fn one_client_with_bad_checksums_is_reported() {
        let retransmissions = [1, 1, 0, 1, 0, 0, 0, 1].map(|n| (n, n));
        let finding = drops_after("transport_checksum", &retransmissions).finding().unwrap();
        assert!(
            finding.message.contains("`transport_checksum`") && finding.remedy.contains("xdp-mode")
        );
        let over = [&retransmissions[..], &[(0, 0); WINDOW_ROUNDS]].concat();
        assert_eq!(drops_after("transport_checksum", &over).leading(), None);
    }

    #[test]
    fn brief_harmless_or_infrequent_drops_are_not_outages() {
        for (reason, rounds) in [
            ("no_route", &[(900, 900), (90, 90), (1, 0), (1, 0)][..]),
            ("no_listener", &[(50, 50); 20]),
            ("no_listener", &[(999, 999); 20]),
            ("no_backend", &[(3, 3); 20]),
            ("no_route", &[(1_000, 500); 20]),
        ] {
            let drops = drops_after(reason, rounds);
            assert_eq!((drops.finding(), drops.leading().unwrap().reason), (None, reason.into()));
        }
    }

    #[test]
    fn shed_connections_are_reported_among_many_packets() {
        let mut rounds = vec![(100_000, 10); MIN_ROUNDS_WITH_DROPS];
        let finding = drops_after("xdp_overload", &rounds).finding().unwrap();
        assert!(finding.message.contains("new connections") && finding.remedy.contains("workers"));
        rounds.extend([(100_000, 0); WINDOW_ROUNDS]);
        assert_eq!(drops_after("xdp_overload", &rounds).finding(), None);
    }

    #[test]
    fn more_workers_are_advised_only_for_spare_processors() {
        for (processors, advice) in [(16, "raise `workers`"), (2, "add processors")] {
            let mut drops = drops_after("xdp_overload", &[(100_000, 10); MIN_ROUNDS_WITH_DROPS]);
            drops.record(Sample { workers: 2, processors, ..drops.0.back().unwrap().clone() });
            assert!(drops.finding().unwrap().remedy.starts_with(advice), "{processors}");
        }
    }

    #[test]
    fn commit_drops_are_an_outage_only_if_they_last() {
        for reason in ["commit_queue_full", "commit_timeout"] {
            assert_eq!(drops_after(reason, &[(2_000, 2_000); 2]).finding(), None);
            let finding =
                drops_after(reason, &[(100_000, 10); MIN_ROUNDS_WITH_DROPS]).finding().unwrap();
            assert!(finding.kind == FindingKind::Drops && finding.message.contains(reason));
        }
    }

    #[test]
    fn many_harmless_drops_are_reported_as_flood() {
        let finding =
            drops_after("no_listener", &[(1_500, FLOOD_DROPS_PER_ROUND); MIN_ROUNDS_WITH_DROPS])
                .finding()
                .unwrap();
        assert!(finding.kind == FindingKind::Flood && finding.remedy.contains("holdfast capture"));
    }

    #[test]
    fn exhausted_query_budget_is_a_flood_unless_queries_time_out() {
        for (timeouts, kind) in [(0, FindingKind::Flood), (9, FindingKind::Drops)] {
            let mut drops = Drops::default();
            for round in 0..10 {
                let dropped =
                    [("ask_budget", round * 5_000), ("miss_timeout", round * timeouts)].into();
                drops.record(Sample { packets: round * 5_010, dropped, ..Sample::default() });
            }
            assert_eq!(drops.finding().unwrap().kind, kind);
        }
    }

    #[test]
    fn flood_from_denied_clients_is_not_reported() {
        let (mut drops, mut counted) = (Drops::default(), CounterSnapshot::default());
        for _ in 0..WINDOW_ROUNDS {
            counted.steer.dropped_denied += 100 * FLOOD_DROPS_PER_ROUND;
            let sample = Sample::from_counters(&counted);
            assert!(sample.packets == 0 && !sample.dropped.contains_key("client_denied"));
            drops.record(sample);
        }
        assert!(drops.leading().is_none() && drops.finding().is_none());
    }

    #[test]
    fn backscatter_is_no_outage_and_hides_no_fault() {
        let finding = |expects_backscatter, faults: u64| {
            let mut drops = Drops::default();
            for round in 0..10 {
                let dropped = [("ask_budget", round * 5_000), ("no_route", round * faults)].into();
                drops.record(Sample {
                    packets: round * 5_010,
                    dropped,
                    expects_backscatter,
                    ..Sample::default()
                });
            }
            drops.finding().map(|finding| finding.message)
        };
        assert!(finding(false, 0).unwrap().contains("`ask_budget`"));
        assert_eq!(finding(true, 0), None);
        assert!(finding(true, 9).unwrap().contains("`no_route`"));
    }

    #[test]
    fn no_backend_drops_are_reported_below_flood_threshold() {
        let finding =
            drops_after("no_backend", &[(50, 30); MIN_ROUNDS_WITH_DROPS]).finding().unwrap();
        assert!(
            finding.kind == FindingKind::Drops && finding.remedy.contains("holdfast backend list")
        );
    }

    #[test]
    fn remedy_tables_use_only_existing_drop_reasons() {
        let is_core_reason = |reason| DropReason::ALL.iter().any(|known| known.label() == reason);
        let kernel_drops = holdfast_node_traffic::forward::KernelDrop::ALL;
        let exists = |reason| {
            is_core_reason(reason) || kernel_drops.iter().any(|known| known.label() == reason)
        };
        assert!(FAULTS.iter().all(|(reason, _)| exists(*reason)));
        assert!(BACKSCATTER.into_iter().all(is_core_reason));
        let mut harmful = HARMFUL.iter().flat_map(|(reasons, _)| *reasons);
        assert!(harmful.all(|reason| exists(*reason)));
    }
}
