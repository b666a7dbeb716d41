//! Decides which ICMP probes to send through the routers, and what their loss means. The probes verify that the routers
//! deliver packets for the VIPs and the LIPs. Probes are sent once a second, in *rounds*. This module does no I/O.
//!
//! A lost probe alone proves nothing, because the network may filter ICMP. So every conclusion needs a *control*: a
//! similar probe that was answered in the same round. If real traffic arrives for an address, lost probes to that
//! address do not count as an outage.
//!
//! A router with an ICMP rate limit drops the last probes of a round. An answered control therefore counts only if it
//! was sent after the lost probe.
//!
//! A director probes through up to four routers. If its MTU is below 1500, it also tests the router's MTU. A mismatch
//! goes undetected if the router ignores fragmented echo requests, or if all directors share an MTU of 1500 or more on
//! a network with a larger MTU.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_admin::FindingKind;
use holdfast_node_cluster::text::list;
use holdfast_schema::prefix::Prefix;

use super::packet::Echo;
use super::report::Fault;

/// The maximum number of addresses that get their regular probe in one round. Probing 1,000 VIPs takes five rounds.
const ADDRESSES_PER_ROUND: usize = 200;

/// The maximum number of addresses that are probed again in a round because their last probe was lost.
const RETRIES_PER_ROUND: usize = 50;

/// The number of consecutive lost probes that count as an outage. A newly announced route reaches the routers in fewer
/// rounds, so it causes no false alarm.
pub(super) const OUTAGE_LOSSES: u32 = 6;

/// Real traffic counts as proof of delivery only after this many probes have been lost. Traffic that is observed
/// earlier may have arrived before the first loss.
const LOSSES_BEFORE_TRAFFIC: u32 = 4;

/// An ICMP filter is reported only if this many further probes are lost after real traffic has arrived. At the end of
/// an outage, real traffic can arrive before the next probe is answered, and that order must not cause a warning.
const LOSSES_AFTER_TRAFFIC: u32 = 2;

/// The MTU that clients and backends usually have.
const ETHERNET_MTU: u16 = 1_500;

/// A router for one address family on a data interface (an interface on which the director forwards traffic).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Router {
    /// The data interface.
    pub interface: String,
    /// The interface's MAC address.
    pub own_mac: [u8; 6],
    /// The router's MAC address.
    pub mac: [u8; 6],
    /// This director's address on the interface.
    pub source: IpAddr,
    /// A gateway's address on the interface.
    pub gateway: IpAddr,
    /// The interface's MTU.
    pub mtu: u16,
    /// Whether the router is a BGP peer and a default gateway, and so must deliver every address.
    pub is_uplink: bool,
    /// The prefixes that a policy withholds from the router.
    pub withheld: Vec<Prefix>,
}

impl Router {
    /// Whether the director announces an address to the router.
    pub fn receives(&self, address: &IpAddr) -> bool {
        family(self.source) == family(*address)
            && !self.withheld.iter().any(|prefix| prefix.contains(*address))
    }
}

impl std::fmt::Display for Router {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "router {} on {}", self.gateway, self.interface)
    }
}

/// The property that a probe tests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Test {
    /// The router delivers this VIP or LIP to a director.
    Address(IpAddr),
    /// The router forwards an echo request to this address, which belongs to a backend or to this director. This test
    /// is the control for `Address`.
    Control(IpAddr),
    /// The router forwards a packet back to this director although the packet has this LIP as its source address.
    Source(IpAddr),
    /// The gateway's echo reply of this length reaches the director. The echo request is sent in fragments.
    Length(u16),
    /// The router forwards an echo message back to this director. A stateful filter drops a reply without a request.
    Tracking {
        /// Whether the message is such a reply. The request is its control.
        is_reply: bool,
    },
}

/// One probe of a round.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Probe {
    /// The property that the probe tests.
    pub test: Test,
    /// The router that the probe is sent to.
    pub router: Router,
}

impl Probe {
    /// The message to send.
    pub fn echo(&self) -> Echo {
        let Router { source, gateway, .. } = self.router;
        let echo = Echo { src: source, dst: source, is_reply: false, padded_to: None };
        match self.test {
            Test::Address(dst) | Test::Control(dst) => Echo { dst, ..echo },
            Test::Source(src) => Echo { src, is_reply: true, ..echo },
            Test::Tracking { is_reply } => Echo { is_reply, ..echo },
            Test::Length(length) => Echo { dst: gateway, padded_to: Some(length), ..echo },
        }
    }

    /// Whether a received ICMP message that matches this probe counts as the answer. Normally the message must be an
    /// echo reply, but a probe to the director's own address comes back unchanged.
    pub fn accepts(&self, is_reply: bool) -> bool {
        is_reply || self.echo().dst == self.router.source
    }
}

/// The routers and addresses to probe.
#[derive(Clone, Debug, Default)]
pub struct Targets {
    /// The routers.
    pub routers: Vec<Router>,
    /// All VIPs.
    pub vips: Vec<IpAddr>,
    /// This director's LIPs.
    pub lips: Vec<IpAddr>,
    /// The LIPs of the other directors, limited to directors that are in service.
    pub other_lips: Vec<IpAddr>,
    /// Unused addresses of the LIP pool. They test the *standby routes*, with which directors announce each other's
    /// LIPs.
    pub standby: Vec<IpAddr>,
    /// Addresses of healthy backends.
    pub backends: Vec<IpAddr>,
}

/// Real traffic that arrived in the last round.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    /// VIPs for which any director forwarded a client's packet.
    pub vips: BTreeSet<IpAddr>,
    /// Whether this director forwarded a backend's reply to a LIP (full-NAT mode). Index 0 is IPv4, and 1 is IPv6.
    pub replies: [bool; 2],
}

#[derive(Clone, Copy, Debug, Default)]
struct Address {
    losses: u32,
    /// The index of the router for the next probe. The index advances after a loss.
    router: usize,
    /// The last round in which a probe to this address was answered.
    answered: usize,
    /// Set if real traffic arrived while probes were lost, which indicates an ICMP filter.
    filtered: Option<Filtered>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Filtered {
    /// The number of probes lost since real traffic first arrived.
    losses: u32,
    /// The last round in which real traffic arrived.
    traffic: usize,
}

/// Describes a number of rounds as an age. The age ranges are coarse, so that different directors produce the same
/// warning text, which is then shown only once.
fn age(rounds: usize) -> &'static str {
    match rounds {
        0..10 => "less than 10 s ago",
        10..60 => "more than 10 s ago",
        60..600 => "more than a minute ago",
        600..3_600 => "more than 10 minutes ago",
        _ => "more than an hour ago",
    }
}

/// The results of past rounds.
#[derive(Debug, Default)]
pub struct Delivery {
    round: usize,
    /// The last address that got its regular probe. The next round continues after this address.
    last_probed: Option<IpAddr>,
    addresses: BTreeMap<IpAddr, Address>,
    /// For each address family, the number of consecutive rounds in which both probes and their controls were lost.
    unverified_rounds: [u32; 2],
    /// For each router, the number of consecutive rounds in which it dropped a probe whose source address was another
    /// director's LIP.
    source_losses: BTreeMap<Router, u32>,
    /// For each router, the number of consecutive rounds in which its 1,500-byte reply was lost.
    length_losses: BTreeMap<Router, u32>,
    /// For each router, the number of consecutive rounds in which an echo reply without a request was lost.
    tracking_losses: BTreeMap<Router, u32>,
}

/// Returns the index of an address's family: 0 for IPv4, 1 for IPv6.
pub fn family(address: IpAddr) -> usize {
    usize::from(address.is_ipv6())
}

/// Selects the address at position `turn` among the addresses of one family, wrapping around at the end.
fn pick(addresses: &[IpAddr], family_index: usize, turn: usize) -> Option<IpAddr> {
    let all = || addresses.iter().copied().filter(|address| family(*address) == family_index);
    all().nth(turn.checked_rem(all().count())?)
}

impl Delivery {
    /// The probes of the next round.
    pub fn plan(&mut self, targets: &Targets) -> Vec<Probe> {
        self.round += 1;
        let routers =
            |family_index| targets.routers.iter().filter(move |r| family(r.source) == family_index);
        // Skip address families without a router. The director reports a missing router as a local problem instead.
        let all = targets.vips.iter().chain(&targets.lips).chain(&targets.standby);
        let all = all.filter(|address| routers(family(**address)).next().is_some());
        let state = |address| self.addresses.get(address).copied().unwrap_or_default();
        self.addresses = all.map(|address| (*address, state(address))).collect();

        let lost = || self.addresses.iter().filter(|(_, state)| state.losses > 0);
        let mut retries: Vec<_> = lost().filter(|(_, state)| state.filtered.is_none()).collect();
        retries.sort_by_key(|(_, state)| std::cmp::Reverse(state.losses.min(OUTAGE_LOSSES)));
        let (before, after): (Vec<_>, Vec<_>) =
            self.addresses.iter().partition(|(address, _)| Some(**address) <= self.last_probed);
        let sweep: Vec<_> = after.into_iter().chain(before).take(ADDRESSES_PER_ROUND).collect();
        self.last_probed = sweep.last().map(|(address, _)| **address);
        let due: BTreeMap<_, _> =
            retries.into_iter().take(RETRIES_PER_ROUND).chain(sweep).collect();
        // Addresses with lost probes go first and recently answered addresses last, so that a rate limit affects
        // different addresses in each round.
        let mut due = Vec::from_iter(due);
        due.sort_by_key(|(_, state)| (state.filtered.is_some(), state.losses == 0, state.answered));

        let mut probes = Vec::new();
        for (address, state) in due {
            let routers = || routers(family(*address));
            let router = routers().nth(state.router % routers().count()).cloned();
            probes.extend(router.map(|router| Probe { test: Test::Address(*address), router }));
        }
        for router in &targets.routers {
            let (family_index, mut tests) = (family(router.source), Vec::new());
            if lost().any(|(address, _)| family(*address) == family_index) {
                tests.push(Test::Control(router.source));
                tests.extend(pick(&targets.backends, family_index, self.round).map(Test::Control));
            }
            let lips = [&targets.lips, &targets.other_lips]
                .map(|lips| pick(lips, family_index, self.round));
            if let [Some(own), Some(other)] = lips {
                tests.extend([other, own].map(Test::Source));
            }
            if !targets.vips.is_empty() {
                tests.extend([true, false].map(|is_reply| Test::Tracking { is_reply }));
            }
            if router.mtu < ETHERNET_MTU && family(router.gateway) == family_index {
                tests.extend([ETHERNET_MTU, router.mtu].map(Test::Length));
            }
            probes.extend(tests.into_iter().map(|test| Probe { test, router: router.clone() }));
        }
        probes
    }

    /// Records the results of a round. `results` has each probe in the planned order, and whether it was answered.
    pub fn record(&mut self, targets: &Targets, results: &[(Probe, bool)], traffic: &Traffic) {
        for family_index in 0..2 {
            let results =
                results.iter().filter(|(probe, _)| family(probe.router.source) == family_index);
            self.record_addresses(family_index, targets, &results.collect::<Vec<_>>(), traffic);
        }
        // The `Source`, `Length` and `Tracking` tests each send a pair of probes: the actual probe, then its control.
        let losses = |before: &BTreeMap<Router, u32>, is_of_pair: fn(&Test) -> bool| {
            let pairs: Vec<_> = results.iter().filter(|(p, _)| is_of_pair(&p.test)).collect();
            let lost = pairs.as_chunks::<2>().0.iter().filter(|pair| !pair[0].1 && pair[1].1);
            let count = |router: &Router| before.get(router).map_or(1, |n| n.saturating_add(1));
            lost.map(|pair| (pair[0].0.router.clone(), count(&pair[0].0.router))).collect()
        };
        self.source_losses = losses(&self.source_losses, |test| matches!(test, Test::Source(_)));
        self.length_losses = losses(&self.length_losses, |test| matches!(test, Test::Length(_)));
        self.tracking_losses =
            losses(&self.tracking_losses, |test| matches!(test, Test::Tracking { .. }));
    }

    fn record_addresses(
        &mut self,
        family_index: usize,
        targets: &Targets,
        results: &[&(Probe, bool)],
        traffic: &Traffic,
    ) {
        let last_control = results.iter().rposition(|(probe, answered)| {
            *answered && matches!(probe.test, Test::Address(_) | Test::Control(_))
        });
        let mut lost = false;
        for (index, (probe, answered)) in results.iter().enumerate() {
            let Test::Address(address) = probe.test else { continue };
            let Some(state) = self.addresses.get_mut(&address) else { continue };
            if *answered {
                *state =
                    Address { router: state.router, answered: self.round, ..Address::default() };
            } else {
                if let Some(filtered) = &mut state.filtered {
                    filtered.losses = filtered.losses.saturating_add(1);
                }
                let control = last_control > Some(index);
                state.losses = if control { state.losses.saturating_add(1) } else { 1 };
                state.router = state.router.wrapping_add(1);
                lost = true;
            }
        }
        self.unverified_rounds[family_index] = if lost && last_control.is_none() {
            self.unverified_rounds[family_index].saturating_add(1)
        } else {
            0
        };
        // Replies from backends are not counted per LIP. They count as proof of delivery only if the probes to all LIPs
        // of the family are being lost. If some LIP still works, the replies could all have gone to that LIP.
        let mut lips = targets.lips.iter().filter(|lip| family(**lip) == family_index);
        let replies = traffic.replies[family_index]
            && lips.all(|lip| self.addresses.get(lip).is_some_and(|state| state.losses > 0));
        for (address, state) in &mut self.addresses {
            let suspect = state.losses >= LOSSES_BEFORE_TRAFFIC || state.filtered.is_some();
            if family(*address) == family_index
                && suspect
                && (traffic.vips.contains(address) || replies && targets.lips.contains(address))
            {
                state.filtered.get_or_insert_default().traffic = self.round;
            }
        }
    }

    /// Whether the path through a router has a stateful filter.
    pub fn has_stateful_path(&self) -> bool {
        self.tracking_losses.values().any(|losses| *losses >= OUTAGE_LOSSES)
    }

    /// Whether real traffic has arrived for an address whose probes are lost.
    pub fn is_filtered(&self, address: &IpAddr) -> bool {
        self.addresses.get(address).is_some_and(|state| state.filtered.is_some())
    }

    /// Whether the routers deliver packets for `address`, or `None` if the probes are inconclusive.
    pub fn delivers(&self, address: &IpAddr) -> Option<bool> {
        let state = self.addresses.get(address)?;
        let is_answered = state.losses == 0 && state.answered > 0;
        (is_answered || state.losses >= OUTAGE_LOSSES).then_some(is_answered)
    }

    /// Whether neither probes nor real traffic arrive for an address.
    pub fn is_lost(&self, address: &IpAddr) -> bool {
        self.delivers(address) == Some(false) && !self.is_filtered(address)
    }

    /// The outages that the probes have shown.
    pub fn findings(&self, targets: &Targets) -> Vec<Fault> {
        let mut findings = Vec::new();
        for (kind, noun, addresses) in [
            (FindingKind::VipUndelivered, "VIP", &targets.vips),
            (FindingKind::LipUndelivered, "LIP", &targets.lips),
        ] {
            let lost = Vec::from_iter(addresses.iter().filter(|address| self.is_lost(address)));
            if !lost.is_empty() {
                let lost = list(&lost);
                findings.push(Fault::new(
                    kind,
                    format!("the routers do not deliver {noun} {lost}: probes sent through them reach no director"),
                    format!(
                        "check that no policy withholds the address, that the routers accept and install the directors' routes (FRR needs an inbound \
                         policy), and that no filter drops traffic or ICMP echo to the {noun}s"
                    ),
                ));
            }
        }
        let persistent = |losses: &BTreeMap<Router, u32>| -> BTreeSet<(String, u16)> {
            let routers = losses.iter().filter(|(_, losses)| **losses >= OUTAGE_LOSSES);
            routers.map(|(router, _)| (router.interface.clone(), router.mtu)).collect()
        };
        for (interface, mtu) in persistent(&self.length_losses) {
            findings.push(Fault::new(
                FindingKind::Mtu,
                format!(
                    "{interface} has MTU {mtu}, but the router sends it packets of {ETHERNET_MTU} bytes, which are \
                     lost: large transfers hang"
                ),
                format!(
                    "give both ends of the link the same MTU (`ip link set {interface} mtu {ETHERNET_MTU}`)"
                ),
            ));
        }
        for (interface, _) in persistent(&self.source_losses) {
            findings.push(Fault::new(
                FindingKind::SourceFilter,
                format!(
                    "the router on {interface} drops packets whose source is another director's LIP: connections \
                     will break at a failover"
                ),
                "turn off strict reverse-path filtering and source filters on the router's links to directors \
                 (Linux: `rp_filter` 0, or 2 on a link with an IPv4 address)",
            ));
        }
        findings
    }

    /// Returns warnings about addresses whose delivery cannot be verified because ICMP is filtered.
    pub fn warnings(&self) -> Vec<Fault> {
        let unverified_rounds = ["IPv4", "IPv6"]
            .into_iter()
            .zip(self.unverified_rounds)
            .filter(|(_, n)| *n >= OUTAGE_LOSSES);
        let mut warnings: Vec<String> = unverified_rounds
            .map(|(family, _)| {
                format!(
                    "delivery of {family} VIPs and LIPs is not verified: the routers forward no ICMP echo from the \
                     director"
                )
            })
            .collect();
        let mut by_age: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
        for (address, state) in &self.addresses {
            if let Some(filtered) = state.filtered.filter(|f| f.losses >= LOSSES_AFTER_TRAFFIC) {
                by_age.entry(age(self.round - filtered.traffic)).or_default().push(*address);
            }
        }
        warnings.extend(by_age.into_iter().map(|(age, addresses)| {
            format!(
                "delivery of {} is not verified: ICMP echo from the director does not arrive, and traffic last \
                 arrived {age}",
                list(&addresses)
            )
        }));
        let remedy = "allow ICMP echo from the directors to the VIPs and LIPs";
        warnings.into_iter().map(|text| Fault::new(FindingKind::Routes, text, remedy)).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    pub fn router(mac: u8, source: &str, gateway: &str) -> Router {
        let (source, gateway) = (ip(source), ip(gateway));
        Router {
            interface: "eth0".into(),
            own_mac: [2; 6],
            mac: [mac; 6],
            source,
            gateway,
            mtu: 1500,
            is_uplink: true,
            withheld: Vec::new(),
        }
    }

    pub fn targets() -> Targets {
        Targets {
            routers: vec![router(4, "192.0.2.2", "192.0.2.1"), router(4, "2001:db8::2", "fe80::1")],
            vips: vec![ip("203.0.113.10"), ip("2001:db8:1::10")],
            lips: vec![ip("198.51.100.0"), ip("198.51.100.1")],
            other_lips: vec![ip("198.51.100.2")],
            standby: Vec::new(),
            backends: vec![ip("10.0.0.1")],
        }
    }

    /// Runs `rounds` rounds in a network that loses each probe for which `loses` returns true. Returns the kinds of
    /// outage that were found.
    fn run(
        delivery: &mut Delivery,
        (targets, traffic): (&Targets, &Traffic),
        rounds: u32,
        loses: impl Fn(&Probe) -> bool,
    ) -> Vec<&'static str> {
        for _ in 0..rounds {
            let probes = delivery.plan(targets);
            assert!(
                probes.len() <= ADDRESSES_PER_ROUND + RETRIES_PER_ROUND + 6 * targets.routers.len()
            );
            let results: Vec<_> = probes.into_iter().map(|p| (p.clone(), !loses(&p))).collect();
            delivery.record(targets, &results, traffic);
        }
        delivery.findings(targets).into_iter().map(|finding| finding.kind.label()).collect()
    }

    fn any_address(probe: &Probe) -> bool {
        matches!(probe.test, Test::Address(_))
    }

    #[test]
    fn missing_routes_are_reported_until_repaired() {
        let (mut delivery, idle) = (Delivery::default(), (&targets(), &Traffic::default()));
        assert_eq!(run(&mut delivery, idle, 20, |_| false), [""; 0]);
        assert_eq!(run(&mut delivery, idle, OUTAGE_LOSSES - 1, any_address), [""; 0]);
        assert_eq!(
            run(&mut delivery, idle, 1, any_address),
            ["vip_undelivered", "lip_undelivered"]
        );
        let vips = &delivery.findings(idle.0)[0].message;
        assert!(vips.contains("VIP 203.0.113.10, 2001:db8:1::10:"), "{vips}");
        assert_eq!(run(&mut delivery, idle, 1, |_| false), [""; 0]);
    }

    #[test]
    fn network_without_icmp_gives_only_warnings() {
        let (mut delivery, idle) = (Delivery::default(), (&targets(), &Traffic::default()));
        assert_eq!(run(&mut delivery, idle, 20, |_| true), [""; 0]);
        assert_eq!(delivery.warnings().len(), 2);
    }

    #[test]
    fn lost_probes_are_no_outage_if_real_traffic_arrives() {
        let (mut delivery, targets) = (Delivery::default(), targets());
        let busy = Traffic { vips: targets.vips.iter().copied().collect(), replies: [true, false] };
        assert_eq!(run(&mut delivery, (&targets, &busy), OUTAGE_LOSSES, any_address), [""; 0]);
        assert_eq!(run(&mut delivery, (&targets, &Traffic::default()), 20, any_address), [""; 0]);
        assert_eq!(delivery.warnings().len(), 1);
        let one_lip = |probe: &Probe| probe.test == Test::Address(targets.lips[0]);
        let found = run(&mut Delivery::default(), (&targets, &busy), OUTAGE_LOSSES, one_lip);
        assert_eq!(
            found,
            ["lip_undelivered"],
            "the backends' replies may have gone to the other LIP"
        );
    }

    #[test]
    fn filter_warning_states_when_traffic_last_arrived() {
        let (mut delivery, targets) = (Delivery::default(), targets());
        let busy = Traffic { vips: targets.vips.iter().copied().collect(), replies: [true; 2] };
        run(&mut delivery, (&targets, &busy), 20, any_address);
        assert!(delivery.warnings()[0].message.ends_with("less than 10 s ago"));
        run(&mut delivery, (&targets, &Traffic::default()), 10, any_address);
        assert!(delivery.warnings()[0].message.ends_with("more than 10 s ago"));
    }

    #[test]
    fn end_of_an_outage_under_load_gives_no_warning() {
        let (mut delivery, targets) = (Delivery::default(), targets());
        let busy = Traffic { vips: targets.vips.iter().copied().collect(), replies: [true; 2] };
        run(&mut delivery, (&targets, &Traffic::default()), 20, any_address);
        for lost in [true, true, false] {
            assert_eq!(
                run(&mut delivery, (&targets, &busy), 1, |p| lost && any_address(p)),
                [""; 0]
            );
            assert_eq!(delivery.warnings(), []);
        }
    }

    #[test]
    fn icmp_rate_limit_neither_causes_nor_hides_outage_report() {
        let vips = (0..40u32).map(|n| IpAddr::from((0xc612_0000 + n).to_be_bytes())).collect();
        let mut targets = Targets { vips, ..targets() };
        targets.routers[0].mtu = 1400;
        for limit in 2..60 {
            let mut delivery = Delivery::default();
            let mut round = |dead: Option<IpAddr>| {
                let sent = std::cell::Cell::new(0);
                run(&mut delivery, (&targets, &Traffic::default()), 1, |probe| {
                    sent.replace(sent.get() + 1) >= limit
                        || Some(probe.test) == dead.map(Test::Address)
                })
            };
            assert!((0..30).all(|_| round(None).is_empty()), "limit {limit}");
            if limit >= 10 {
                let found = (0..12).map(|_| round(Some(targets.vips[39]))).collect::<Vec<_>>();
                assert_eq!(found[11], ["vip_undelivered"], "limit {limit}");
            }
        }
    }

    #[test]
    fn traffic_during_first_probe_losses_does_not_hide_outage() {
        let (mut delivery, targets) = (Delivery::default(), targets());
        let busy = Traffic { vips: targets.vips.iter().copied().collect(), replies: [true; 2] };
        run(&mut delivery, (&targets, &busy), LOSSES_BEFORE_TRAFFIC - 1, any_address);
        assert_eq!(run(&mut delivery, (&targets, &Traffic::default()), 3, any_address).len(), 2);
    }

    #[test]
    fn thousand_vips_are_checked_within_eleven_rounds() {
        let vips = (0..1_000u32).map(|n| IpAddr::from((0xc612_0000 + n).to_be_bytes())).collect();
        let idle = (&Targets { vips, ..targets() }, &Traffic::default());
        for vip in [idle.0.vips[0], idle.0.vips[199], idle.0.vips[999]] {
            let mut delivery = Delivery::default();
            run(&mut delivery, idle, 1, |_| false);
            let found = run(&mut delivery, idle, 11, |probe| probe.test == Test::Address(vip));
            assert_eq!(found, ["vip_undelivered"], "{vip}");
        }
        assert_eq!(run(&mut Delivery::default(), idle, 11, any_address)[0], "vip_undelivered");
    }

    #[test]
    fn no_outage_is_reported_if_one_router_delivers() {
        let mut targets = targets();
        targets.routers.push(router(6, "192.0.3.2", "192.0.3.1"));
        let first = |probe: &Probe| any_address(probe) && probe.router == targets.routers[0];
        let found = run(&mut Delivery::default(), (&targets, &Traffic::default()), 20, first);
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn mtu_and_source_filter_outages_require_answered_control_probe() {
        let mut targets = targets();
        targets.routers.iter_mut().for_each(|router| router.mtu = 1400);
        let found = |loses: &dyn Fn(Test) -> bool| {
            let idle = (&targets, &Traffic::default());
            run(&mut Delivery::default(), idle, OUTAGE_LOSSES, |probe| loses(probe.test))
        };
        assert_eq!(found(&|test| test == Test::Length(1500)), ["mtu"]);
        assert_eq!(found(&|test| matches!(test, Test::Length(_))), [""; 0]);
        assert_eq!(found(&|test| test == Test::Source(targets.other_lips[0])), ["source_filter"]);
        assert_eq!(found(&|test| matches!(test, Test::Source(_))), [""; 0]);
    }
}
