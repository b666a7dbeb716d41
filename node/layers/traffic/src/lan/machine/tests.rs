//! Runs several machines on a simulated LAN with a gateway, one millisecond at a time.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::lan::peers::DEAD_MS;

const GATEWAY: Mac = [2, 0, 0, 0, 9, 1];
const FOREIGN: Mac = [2, 0, 0, 0, 9, 2];

fn vip(n: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, n])
}

fn mac(director: usize) -> Mac {
    [2, 0, 0, 0, 0, director as u8]
}

enum Frame {
    Heartbeat(Heartbeat),
    Message(Message),
}

#[derive(Default)]
struct Director {
    machine: Machine,
    frozen: bool,
    /// Directors exchange frames only within one segment. Segments 0 and 1 have a gateway.
    segment: u8,
    deaf: bool,
    second_link_broken: bool,
    /// The times at which this director sent ARP frames on the first interface.
    arp_frames: Vec<u64>,
    inbox: Vec<(u64, Frame)>,
    due_ms: u64,
    view: View,
    last_heartbeat: Option<Heartbeat>,
}

struct Lan {
    now_ms: u64,
    vips: u8,
    directors: Vec<Director>,
    rng: SmallRng,
    loss: f64,
    /// The address for which a host outside the cluster answers.
    foreign: Option<IpAddr>,
    /// The director that last announced each address, which is where the hosts send.
    caches: BTreeMap<IpAddr, usize>,
    /// Whether the hosts receive the frames of all segments, as with port isolation.
    hosts_reach_all: bool,
    announcements: usize,
}

impl Lan {
    fn new(directors: usize, vips: u8, seed: u64) -> Lan {
        let mut lan = Lan {
            now_ms: 10_000,
            vips,
            directors: std::iter::repeat_with(Director::default).take(directors).collect(),
            rng: SmallRng::seed_from_u64(seed),
            loss: 0.0,
            foreign: None,
            caches: BTreeMap::new(),
            hosts_reach_all: false,
            announcements: 0,
        };
        (0..directors).for_each(|n| lan.restart(n));
        lan
    }

    fn settled(directors: usize, vips: u8) -> Lan {
        let mut lan = Lan::new(directors, vips, 0);
        lan.run(8_000);
        lan.assert_settled("start");
        lan
    }

    fn restart(&mut self, n: usize) {
        let ids = (0..self.directors.len() as u32).filter(|id| *id != n as u32).map(DirectorId);
        let others: BTreeSet<DirectorId> = ids.collect();
        let config = Config {
            own_lips: BTreeSet::new(),
            me: DirectorId(n as u32),
            incarnation: self.directors[n].machine.config.incarnation + 1,
            macs: vec![mac(n)],
            slack_ms: 0,
            linked: others.clone(),
            has_quorum: true,
            is_unconfirmed: false,
            others,
            addresses: (0..self.vips).map(|n| (vip(n), AddressKind::Vip)).collect(),
            carrier: true,
            has_neighbours: true,
            checks_second_link: true,
            peer_address: Some((vip(200 + n as u8), 7400).into()),
        };
        self.directors[n] = Director { segment: self.directors[n].segment, ..Director::default() };
        self.directors[n].machine.configure(config);
        self.offer(n, 100);
    }

    fn offer(&mut self, n: usize, metric: u32) {
        self.directors[n].machine.offer(0, &(0..self.vips).map(|n| (vip(n), metric)).collect());
    }

    fn reconfigure(&mut self, n: usize, change: impl Fn(&mut Config)) {
        let mut config = self.directors[n].machine.config.clone();
        change(&mut config);
        self.directors[n].machine.configure(config);
    }

    fn deliver(&mut self, to: usize, frame: Frame) {
        let director = &mut self.directors[to];
        if !director.deaf && !director.frozen && !self.rng.random_bool(self.loss) {
            let earliest_ms = director.inbox.last().map_or(0, |(at_ms, _)| *at_ms);
            let at_ms = earliest_ms.max(self.now_ms + self.rng.random_range(1..4u64));
            director.inbox.push((at_ms, frame));
        }
    }

    fn broadcast(&mut self, from: usize, frame: impl Fn() -> Frame) {
        for to in 0..self.directors.len() {
            if to != from && self.directors[to].segment == self.directors[from].segment {
                self.deliver(to, frame());
            }
        }
    }

    fn send(&mut self, from: usize, output: Output) {
        let claim =
            |mac, address| Frame::Message(Message { mac, sender: Some(address), target: None });
        let frames = match output {
            Output::Announce(..) | Output::Probe(_) => 1,
            Output::CheckLink { urgent } => 1 + 2 * usize::from(urgent),
            Output::Heartbeat(_) | Output::CheckSecondLink { .. } => 0,
        };
        self.directors[from].arp_frames.extend(std::iter::repeat_n(self.now_ms, frames));
        match output {
            Output::Heartbeat(heartbeat) => {
                self.broadcast(from, || Frame::Heartbeat(heartbeat.clone()));
                self.directors[from].last_heartbeat = Some(heartbeat);
            }
            Output::Announce(address, _) => {
                self.broadcast(from, || claim(mac(from), address));
                self.announcements += 1;
                if self.hosts_reach_all || self.directors[from].segment == 0 {
                    self.caches.insert(address, from);
                }
            }
            Output::Probe(address) if self.foreign == Some(address) => {
                self.deliver(from, claim(FOREIGN, address));
            }
            Output::CheckLink { .. } if self.directors[from].segment < 2 => {
                self.deliver(from, claim(GATEWAY, vip(254)));
            }
            Output::CheckSecondLink { .. } if !self.directors[from].second_link_broken => {
                let reply = Message { mac: GATEWAY, sender: Some(vip(253)), target: None };
                self.directors[from].machine.on_message(&reply, Arrival::Second, self.now_ms);
            }
            Output::Probe(_) | Output::CheckLink { .. } | Output::CheckSecondLink { .. } => {}
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now_ms += 1;
            for n in 0..self.directors.len() {
                let (now_ms, director) = (self.now_ms, &mut self.directors[n]);
                let arrived = director.inbox.partition_point(|(at_ms, _)| *at_ms <= now_ms);
                if director.frozen || (arrived == 0 && now_ms < director.due_ms) {
                    continue;
                }
                for (_, frame) in director.inbox.drain(..arrived) {
                    match frame {
                        Frame::Heartbeat(h) => _ = director.machine.on_heartbeat(h, now_ms),
                        Frame::Message(m) => {
                            director.machine.on_message(&m, Arrival::First, now_ms)
                        }
                    }
                }
                let outputs = director.machine.step(now_ms);
                director.due_ms = now_ms + director.machine.pause_ms(now_ms);
                if let Some(view) = director.machine.take_view() {
                    director.view = view;
                }
                for output in outputs {
                    self.send(n, output);
                }
            }
        }
    }

    fn holders(&self, n: u8) -> Vec<usize> {
        let holds =
            |d: &usize| !self.directors[*d].frozen && self.directors[*d].machine.holds(vip(n));
        (0..self.directors.len()).filter(holds).collect()
    }

    fn all_holders(&self) -> Vec<Vec<usize>> {
        (0..self.vips).map(|n| self.holders(n)).collect()
    }

    fn assert_settled(&self, case: &str) {
        let mut loads = vec![0usize; self.directors.len()];
        for n in 0..self.vips {
            let announcer = self.caches.get(&vip(n)).copied();
            assert_eq!(self.holders(n), Vec::from_iter(announcer), "{case}: VIP {n}");
            loads[announcer.unwrap()] += 1;
        }
        let spread = loads.iter().max().unwrap() - loads.iter().min().unwrap();
        assert!(spread <= 1, "{case}: {loads:?}");
    }
}

#[test]
fn addresses_are_probed_before_their_first_use() {
    let mut lan = Lan::new(2, 2, 0);
    lan.run(1_200);
    assert!(lan.caches.is_empty());
    lan.run(400);
    lan.assert_settled("after the probes");
}

#[test]
fn silent_director_is_replaced_without_probing() {
    let mut lan = Lan::settled(2, 2);
    lan.directors[0].frozen = true;
    lan.run(70);
    assert_eq!(lan.all_holders().concat(), [1]);
    lan.run(45);
    assert_eq!(lan.all_holders(), [[1], [1]]);
    lan.run(10_000);
    assert_eq!(lan.all_holders(), [[1], [1]], "the gateway's replies keep the survivor attached");
}

#[test]
fn director_that_has_paused_takes_nothing_from_its_peer() {
    for pause_ms in [80, 150, 280] {
        let mut lan = Lan::settled(2, 2);
        lan.directors[0].frozen = true;
        lan.run(pause_ms);
        lan.directors[0].frozen = false;
        for _ in 0..20 {
            lan.run(1);
            assert!(lan.directors[0].view.alive.contains(&DirectorId(1)), "{pause_ms} ms");
        }
        lan.run(2_000);
        lan.assert_settled(&format!("{pause_ms} ms"));
    }
}

#[test]
fn arp_proxy_is_no_conflict() {
    let mut lan = Lan::new(2, 2, 0);
    lan.foreign = Some(vip(0));
    lan.run(3_000);
    assert!(lan.directors[0].machine.is_in_conflict(vip(0)));
    lan.directors.iter_mut().for_each(|director| director.machine.on_proxy(FOREIGN));
    lan.run(10_000);
    lan.assert_settled("behind a proxy");
}

#[test]
fn slack_delays_the_failover() {
    let mut lan = Lan::settled(2, 2);
    lan.reconfigure(1, |config| config.slack_ms = 2_000);
    lan.directors[0].frozen = true;
    lan.run(2_070);
    assert_eq!(lan.all_holders().concat(), [1]);
    lan.run(45);
    assert_eq!(lan.all_holders(), [[1], [1]]);
}

#[test]
fn farewell_moves_addresses_at_once_and_ends_replays() {
    let mut lan = Lan::settled(2, 2);
    let farewell = lan.directors[0].machine.farewell();
    lan.directors[0].frozen = true;
    lan.deliver(1, Frame::Heartbeat(farewell.clone()));
    lan.run(5);
    assert_eq!(lan.all_holders(), [[1], [1]]);
    let recorded = lan.directors[0].last_heartbeat.clone().unwrap();
    assert!(!lan.directors[1].machine.on_heartbeat(recorded, lan.now_ms));

    lan.directors[0].frozen = false;
    lan.directors[0].machine.offer(1, &[(vip(0), 100), (vip(1), 100)].into());
    lan.run(2_000);
    lan.assert_settled("the next term");
    assert!(!lan.directors[1].machine.on_heartbeat(farewell, lan.now_ms));
}

#[test]
fn recording_does_not_deceive_restarted_director() {
    let mut lan = Lan::settled(2, 2);
    let mut recorded = lan.directors[0].last_heartbeat.clone().unwrap();
    lan.directors[0].frozen = true;
    lan.restart(1);
    for _ in 0..20 {
        recorded.stamp.sequence += 1;
        lan.deliver(1, Frame::Heartbeat(recorded.clone()));
        lan.run(100);
    }
    assert_eq!(lan.all_holders(), [[1], [1]]);
}

#[test]
fn resumed_director_drops_its_addresses_first() {
    let mut lan = Lan::settled(2, 2);
    lan.directors[0].frozen = true;
    lan.run(600);
    lan.directors[0].frozen = false;
    lan.run(1);
    assert_eq!(lan.all_holders(), [[1], [1]]);
}

#[test]
fn planned_move_leaves_no_gap() {
    let mut lan = Lan::settled(3, 70);
    for metric in [900, 100] {
        lan.offer(0, metric);
        for _ in 0..300 {
            lan.run(1);
            assert!(lan.all_holders().iter().all(|holders| !holders.is_empty()));
        }
        assert_eq!(lan.all_holders().concat().contains(&0), metric == 100);
    }
    lan.assert_settled("undrained");
}

#[test]
fn director_without_lan_takes_nothing_and_releases() {
    let faults: [fn(&mut Lan); 3] = [
        |lan| lan.directors[0].segment = 2,
        |lan| lan.directors[0].deaf = true,
        |lan| lan.reconfigure(0, |config| config.carrier = false),
    ];
    for fault in faults {
        let mut lan = Lan::settled(2, 2);
        let others = (0..2).find(|n| lan.holders(*n) == [1]).unwrap();
        fault(&mut lan);
        for _ in 0..1_500 {
            lan.run(1);
            assert_eq!(lan.holders(others), [1]);
        }
        assert_eq!(lan.all_holders(), [[1], [1]]);
    }
}

#[test]
fn survivor_on_lan_without_other_hosts_takes_over() {
    let mut lan = Lan::settled(2, 2);
    lan.reconfigure(1, |config| config.has_neighbours = false);
    lan.directors[1].segment = 2;
    lan.run(5_000);
    assert!(lan.all_holders().iter().all(|holders| holders.contains(&1)));
}

#[test]
fn healed_partition_keeps_both_holders_until_sessions_can_move() {
    let mut lan = Lan::settled(2, 2);
    lan.directors[1].segment = 1;
    (0..2).for_each(|n| lan.reconfigure(n, |config| config.linked.clear()));
    lan.run(8_000);
    lan.directors[1].segment = 0;
    lan.run(3_000);
    assert_eq!(lan.all_holders(), [[0, 1], [0, 1]]);
    (0..2).for_each(|n| lan.reconfigure(n, |config| config.linked = config.others.clone()));
    lan.run(200);
    lan.assert_settled("linked");
}

#[test]
fn director_without_store_returns_the_addresses_after_a_pause_of_its_partner() {
    for pause_ms in [150, 600] {
        let mut lan = Lan::new(2, 2, 0);
        for (n, metric) in [(0, METRIC_OFFLINE), (1, METRIC_WORSE)] {
            lan.reconfigure(n, |config| (config.linked, config.has_quorum) = Default::default());
            lan.offer(n, metric);
        }
        lan.run(2_000);
        lan.directors[1].frozen = true;
        lan.run(pause_ms);
        assert_eq!(lan.all_holders(), [[0], [0]]);
        lan.directors[1].frozen = false;
        lan.run(LISTEN_MS + 100);
        assert_eq!(lan.all_holders(), [[1], [1]], "{pause_ms} ms");
        assert!(lan.caches.values().all(|holder| *holder == 1));
    }
}

#[test]
fn vip_leaves_isolated_holder_during_an_election() {
    let mut lan = Lan::new(2, 2, 0);
    lan.run(UNLINKED_MS / 2);
    (0..2).for_each(|n| {
        lan.reconfigure(n, |config| (config.linked, config.has_quorum) = Default::default())
    });
    lan.offer(1, METRIC_WORSE);
    lan.run(400);
    assert_eq!(lan.all_holders(), [[0], [0]]);
    assert!(lan.caches.values().all(|holder| *holder == 0));
}

#[test]
fn nothing_moves_if_all_directors_become_isolated() {
    let mut lan = Lan::settled(3, 3);
    let before = lan.all_holders();
    for (n, ms) in [(0, 60), (1, 60), (2, 2_000)] {
        lan.offer(n, METRIC_WORSE);
        lan.run(ms);
        assert_eq!(lan.all_holders(), before);
    }
}

#[test]
fn dead_or_drained_peer_is_no_successor() {
    let faults: [fn(&mut Director); 2] =
        [|peer| peer.frozen = true, |peer| peer.machine.offer(0, &DesiredRoutes::new())];
    for fault in faults {
        let mut lan = Lan::settled(2, 1);
        assert!(lan.directors[0].view.has_successor);
        fault(&mut lan.directors[1]);
        lan.run(DEAD_MS + URGENT_MS);
        assert!(!lan.directors[0].view.has_successor);
    }
}

#[test]
fn foreign_address_is_taken_only_after_its_host_has_gone() {
    let mut lan = Lan::new(2, 2, 0);
    lan.foreign = Some(vip(0));
    lan.run(10_000);
    assert_eq!((lan.caches.get(&vip(0)), lan.holders(1).len()), (None, 1));
    assert!(lan.directors.iter().all(|d| d.view.addresses[&vip(0)].foreign == Some(FOREIGN)));
    lan.foreign = None;
    lan.run(2_200);
    lan.assert_settled("the host has gone");
}

#[test]
fn unconfirmed_director_leaves_an_address_to_a_silent_member() {
    for is_unconfirmed in [true, false] {
        let mut lan = Lan::settled(2, 1);
        let (holder, other) = (lan.holders(0)[0], 1 - lan.holders(0)[0]);
        // The holder ignores the heartbeats of a removed director, and answers for the address.
        lan.reconfigure(holder, |config| config.others.clear());
        lan.restart(other);
        lan.reconfigure(other, |config| config.is_unconfirmed = is_unconfirmed);
        for _ in 0..500 {
            let claim = Message { mac: mac(holder), sender: Some(vip(0)), target: None };
            lan.deliver(other, Frame::Message(claim));
            lan.run(20);
        }
        assert_eq!(lan.holders(0).contains(&other), !is_unconfirmed);
    }
}

#[test]
fn later_conflict_is_reported_and_address_kept() {
    let mut lan = Lan::settled(2, 2);
    let before = lan.all_holders();
    lan.foreign = Some(vip(0));
    lan.run(5_100);
    assert!(lan.directors.iter().all(|d| d.view.addresses[&vip(0)].foreign == Some(FOREIGN)));
    lan.foreign = None;
    lan.run(2_200);
    assert!(lan.directors.iter().all(|d| d.view.addresses[&vip(0)].foreign.is_none()));
    assert_eq!(lan.all_holders(), before);
}

#[test]
fn random_faults_end_with_one_announced_holder_each() {
    for seed in 0..60 {
        let directors = 2 + seed as usize % 3;
        let mut lan = Lan::new(directors, [1, 2, 7, 40][seed as usize % 4], seed);
        let mut all_were_away = false;
        for _ in 0..12 {
            let n = lan.rng.random_range(0..directors);
            match lan.rng.random_range(0..6) {
                0 => lan.directors[n].segment = lan.rng.random_range(0..3),
                1 => lan.directors[n].frozen ^= true,
                2 => lan.directors[n].deaf ^= true,
                3 => lan.restart(n),
                4 => lan.loss = lan.rng.random_range(0.0..0.6),
                _ => {
                    let metric = [100, 300, 900][lan.rng.random_range(0..3usize)];
                    lan.offer(n, metric);
                }
            }
            let ms = lan.rng.random_range(10..1_500);
            lan.run(ms);
            all_were_away |= lan.directors.iter().all(|director| director.segment != 0);
        }
        lan.loss = 0.0;
        for n in 0..directors {
            let director = &mut lan.directors[n];
            (director.segment, director.frozen, director.deaf) = (0, false, false);
            lan.offer(n, 100);
        }
        // Directors that were all cut off from the hosts cannot detect the repair, so only the refresh reaches the hosts.
        lan.run(if all_were_away { 8_500 + 6 * WATCH_MS } else { 8_500 });
        lan.assert_settled(&format!("seed {seed}"));
        let announcements = lan.announcements;
        lan.run(1_000);
        assert!(
            lan.announcements <= announcements + usize::from(lan.vips),
            "seed {seed}: flapping"
        );
    }
}

#[test]
fn new_mac_address_is_announced_at_once() {
    let mut lan = Lan::settled(2, 2);
    lan.caches.clear();
    (0..2).for_each(|n| lan.reconfigure(n, |config| config.macs.push(mac(n + 10))));
    lan.run(URGENT_MS);
    lan.assert_settled("after the change");
}

#[test]
fn silent_second_link_moves_the_addresses_unless_all_are_silent() {
    let mut lan = Lan::settled(2, 2);
    // Disconnect the directors' stores too, because their connection may use the second link.
    (0..2).for_each(|n| {
        lan.reconfigure(n, |config| (config.linked, config.has_quorum) = Default::default())
    });
    lan.directors[0].second_link_broken = true;
    lan.run(1_200);
    assert_eq!(lan.all_holders(), [[1], [1]]);
    assert!(lan.directors[0].view.second_link_silent && !lan.directors[1].view.second_link_silent);
    lan.directors[1].second_link_broken = true;
    lan.run(3_000);
    assert_eq!(lan.all_holders(), [[1], [1]]);
    lan.directors[0].second_link_broken = false;
    lan.run(400);
    assert_eq!(lan.all_holders(), [[0], [0]]);
}

#[test]
fn addresses_are_held_again_soon_after_a_pause_of_all_directors() {
    for pause_ms in [500, 5_000] {
        let mut lan = Lan::settled(2, 2);
        for (frozen, ms) in [(true, pause_ms), (false, LISTEN_MS + 2 * URGENT_MS)] {
            lan.directors.iter_mut().for_each(|director| director.frozen = frozen);
            lan.run(ms);
        }
        lan.assert_settled(&format!("after {pause_ms} ms"));
    }
}

#[test]
fn last_director_keeps_its_addresses_after_a_pause() {
    for other_is_dead in [true, false] {
        let mut lan = Lan::settled(2, 1);
        if other_is_dead {
            lan.directors[1].frozen = true
        } else {
            lan.directors[1].machine.offer(0, &DesiredRoutes::new())
        }
        lan.run(3_000);
        for pause_ms in [350, 350, 5_000] {
            for (frozen, ms) in [(true, pause_ms), (false, HEARTBEAT_MS)] {
                lan.directors[0].frozen = frozen;
                lan.run(ms);
            }
            assert_eq!(lan.holders(0), [0], "after {pause_ms} ms, dead: {other_is_dead}");
        }
    }
}

#[test]
fn small_site_stays_below_the_rate_of_arp_inspection() {
    for vips in 1..=MAX_LIMITED_ADDRESSES as u8 {
        let mut lan = Lan::settled(2, vips);
        for frozen in [true, false] {
            lan.directors[0].frozen = frozen;
            lan.run(20_000);
        }
        lan.assert_settled("after the return");
        for director in &lan.directors {
            let burst = director.arp_frames.windows(16).find(|times| times[15] < times[0] + 1_000);
            assert_eq!(burst, None, "{vips} addresses");
        }
    }
}

#[test]
fn peer_address_is_published_while_the_store_lacks_the_director() {
    let mut lan = Lan::settled(2, 2);
    assert_eq!(lan.directors[0].last_heartbeat.as_ref().unwrap().peer_address, None);
    let moved = (vip(99), 7400).into();
    lan.reconfigure(0, |config| (config.linked, config.peer_address) = ([].into(), Some(moved)));
    lan.run(500);
    assert_eq!(lan.directors[1].view.peer_addresses, [(DirectorId(0), moved)].into());
}

#[test]
fn holder_that_remains_after_a_pause_counts_a_reclaim() {
    let mut lan = Lan::settled(2, 1);
    lan.offer(1, 200);
    lan.run(1_000);
    let reclaims = |lan: &Lan| lan.directors[0].view.addresses[&vip(0)].reclaims;
    let takes = |lan: &Lan| lan.directors[0].machine.addresses[&vip(0)].takes();
    let before = reclaims(&lan) + takes(&lan);
    for (frozen, holder) in [(true, 1), (false, 0)] {
        lan.directors[0].frozen = frozen;
        lan.run(3_000);
        assert_eq!(lan.holders(0), [holder]);
    }
    assert_eq!(reclaims(&lan) + takes(&lan), before + 1, "either count causes a notification");
}

#[test]
fn director_that_can_only_send_loses_its_addresses_for_good() {
    for delay_ms in (0..3_000).step_by(100) {
        let mut lan = Lan::settled(2, 4);
        // Start a series of announcements, as a change of the MAC address would.
        lan.directors[0].machine.addresses.values_mut().for_each(Address::announce_now);
        lan.run(delay_ms);
        lan.directors[0].deaf = true;
        lan.run(800);
        for _ in 0..20 {
            assert!(lan.caches.values().all(|holder| *holder == 1), "{delay_ms}: {:?}", lan.caches);
            lan.run(20);
        }
    }
}

#[test]
fn announcement_of_a_silent_director_is_corrected_at_once() {
    let mut lan = Lan::settled(2, 4);
    let address = (0..4).map(vip).find(|address| lan.caches[address] == 0).unwrap();
    lan.directors[0].frozen = true;
    lan.run(600);
    lan.send(0, Output::Announce(address, Form::Request));
    lan.run(10);
    assert_eq!(lan.caches[&address], 1);
}

#[test]
fn owner_regains_its_lip_from_a_director_that_it_cannot_reach() {
    let mut lan = Lan::settled(2, 2);
    lan.reconfigure(0, |config| config.own_lips = [vip(0)].into());
    lan.directors[1].segment = 1;
    lan.run(10_000);
    lan.caches = [(vip(0), 1), (vip(1), 1)].into();
    lan.run(OWN_LIP_MS + URGENT_MS);
    assert_eq!(lan.caches, [(vip(0), 0), (vip(1), 1)].into());
}

#[test]
fn isolated_directors_lose_their_lips_only_briefly() {
    for seed in 0..20 {
        let mut lan = Lan::new(2, 5, seed);
        let lips = [(vip(1), 0), (vip(2), 0), (vip(3), 1), (vip(4), 1)];
        lan.run(seed * 37);
        lan.restart(1);
        for (lip, n) in lips {
            lan.reconfigure(n, |config| _ = config.own_lips.insert(lip));
        }
        for (n, director) in lan.directors[..2].iter_mut().enumerate() {
            let metrics = lips.map(|(lip, owner)| (lip, if owner == n { 100 } else { 200 }));
            director.machine.offer(0, &metrics.into_iter().chain([(vip(0), 100)]).collect());
        }
        lan.run(15_000 + seed * 263);
        (lan.hosts_reach_all, lan.directors[1].segment) = (true, 1);
        let mut lost_ms = [0; 4];
        for _ in 0..30_000 {
            lan.run(1);
            for (ms, (lip, owner)) in lost_ms.iter_mut().zip(lips) {
                *ms += u64::from(lan.caches[&lip] != owner);
            }
        }
        assert!(lost_ms.iter().all(|ms| *ms < 3_000), "seed {seed}: {lost_ms:?}");
        for director in &lan.directors {
            assert!(director.arp_frames.windows(16).all(|times| times[15] >= times[0] + 1_000));
        }
    }
}

#[test]
fn boot_count_of_a_clone_is_forgotten() {
    let mut lan = Lan::settled(2, 2);
    let mut clone = lan.directors[1].last_heartbeat.clone().unwrap();
    clone.stamp.incarnation += 1;
    lan.deliver(0, Frame::Heartbeat(clone));
    lan.run(5_000);
    lan.assert_settled("after the clone");
}

#[test]
fn survivor_announces_when_a_separated_holder_dies() {
    let mut lan = Lan::settled(2, 1);
    (lan.hosts_reach_all, lan.directors[1].segment) = (true, 1);
    lan.run(12_000);
    assert_eq!(lan.holders(0), [0, 1]);
    let used = lan.caches[&vip(0)];
    lan.directors[used].frozen = true;
    lan.reconfigure(1 - used, |config| config.linked.clear());
    lan.run(100);
    assert_eq!(lan.caches[&vip(0)], 1 - used);
}
