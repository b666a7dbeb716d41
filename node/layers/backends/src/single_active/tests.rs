//! Tests the leases for `single-active` under partitions, delays, pauses, restarts and conflicting leaders.

use holdfast_director::tables::Leases;

use super::grantor::Grantor;
use super::lessee::Lessee;
use super::*;

const GROUP: GroupId = GroupId(1);
const STEP_MS: u64 = 100;

struct Director {
    view: View,
    lessee: Lessee,
    grantor: Grantor,
    boot_count: u64,
    /// The leases that are installed in the forwarding tables.
    installed: Leases,
    paused: bool,
}

struct Message {
    due_ms: u64,
    lessee: usize,
    grantor: usize,
    request: (Claims, u64),
    response: Option<BTreeSet<GroupId>>,
}

#[derive(Default)]
struct World {
    directors: Vec<Director>,
    messages: Vec<Message>,
    /// The pairs of lessee and grantor that cannot communicate.
    cut: BTreeSet<(usize, usize)>,
    max_delay_ms: u64,
    now_ms: u64,
    random: u64,
}

impl World {
    /// A cluster that forwards to backend 1.
    fn new(size: u32) -> World {
        let view = View { members: (0..size).map(DirectorId).collect(), ..View::default() };
        let director = |_| Director {
            view: view.clone(),
            lessee: Lessee::default(),
            grantor: Grantor::new(0),
            boot_count: 1,
            installed: Leases::new(),
            paused: false,
        };
        let mut world = World { directors: (0..size).map(director).collect(), ..World::default() };
        world.select(0..size as usize, 1);
        assert_eq!(world.run(5_000), vec![1; size as usize]);
        world
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % below
    }

    fn select(&mut self, directors: std::ops::Range<usize>, backend: u32) {
        for director in &mut self.directors[directors] {
            director.view.selected.insert(GROUP, BackendId(backend));
        }
    }

    fn isolate(&mut self, one: usize) {
        let others = (0..self.directors.len()).filter(|other| *other != one);
        self.cut.extend(others.flat_map(|other| [(one, other), (other, one)]));
    }

    fn restart(&mut self, index: usize) {
        let director = &mut self.directors[index];
        (director.lessee, director.installed) = Default::default();
        director.grantor = Grantor::new(self.now_ms);
        director.boot_count += 1;
    }

    /// Returns the ID of the backend that each director forwards to, or 0 for none. Forwarding in the fast lane counts
    /// too.
    fn forwarding(&self) -> Vec<u32> {
        let backend = |director: &Director| {
            let in_fast_lane = self.now_ms < director.lessee.fast_lane_limit_ms();
            let lease =
                director.installed.get(&GROUP).filter(|l| in_fast_lane || l.is_valid(self.now_ms));
            lease.map_or(0, |lease| lease.backend.0)
        };
        self.directors.iter().map(backend).collect()
    }

    /// Advances the time, and asserts that two different backends are never in use at once.
    fn run(&mut self, duration_ms: u64) -> Vec<u32> {
        for _ in 0..duration_ms / STEP_MS {
            self.now_ms += STEP_MS;
            (0..self.directors.len()).for_each(|index| self.step(index));
            for message in std::mem::take(&mut self.messages) {
                self.deliver(message);
            }
            let used: BTreeSet<u32> = self.forwarding().into_iter().filter(|b| *b > 0).collect();
            assert!(used.len() <= 1, "{used:?} are in use at {} ms", self.now_ms);
        }
        self.forwarding()
    }

    fn step(&mut self, index: usize) {
        let installs = self.draw(self.max_delay_ms / STEP_MS + 1) == 0;
        let Director { view, lessee, installed, boot_count, paused: false, .. } =
            &mut self.directors[index]
        else {
            return;
        };
        lessee.step(view, self.now_ms);
        if installs {
            (lessee.installed, *installed) = (lessee.version, lessee.leases());
        }
        let request = (lessee.request(view, *boot_count), self.now_ms);
        for grantor in 0..self.directors.len() {
            self.send(Message {
                due_ms: 0,
                lessee: index,
                grantor,
                request: request.clone(),
                response: None,
            });
        }
    }

    fn send(&mut self, message: Message) {
        let due_ms = self.now_ms + self.draw(self.max_delay_ms + 1);
        if !self.cut.contains(&(message.lessee, message.grantor)) {
            self.messages.push(Message { due_ms, ..message });
        }
    }

    fn deliver(&mut self, message: Message) {
        let (from, to) = match message.response {
            Some(_) => (message.grantor, message.lessee),
            None => (message.lessee, message.grantor),
        };
        let (from, to, (claims, sent_ms)) =
            (DirectorId(from as u32), &mut self.directors[to], &message.request);
        match &message.response {
            _ if to.paused || self.now_ms < message.due_ms => self.messages.push(message),
            Some(_) if claims.serial.0 != to.boot_count => {}
            Some(granted) => to.lessee.record(from, (claims, *sent_ms), granted),
            None => {
                let response = Some(to.grantor.respond(&to.view, from, claims, self.now_ms));
                self.send(Message { response, ..message });
            }
        }
    }
}

#[test]
fn reachable_directors_change_before_leases_expire() {
    let mut world = World::new(3);
    world.select(0..3, 2);
    assert_eq!(world.run(1_000), [2, 2, 2]);
}

#[test]
fn change_waits_for_lease_of_isolated_director() {
    let mut world = World::new(3);
    world.isolate(2);
    world.select(0..2, 2);
    assert_eq!(world.run(2_500), [0, 0, 1]);
    assert_eq!(world.run(1_500), [2, 2, 0]);
}

#[test]
fn restarted_majority_honours_its_forgotten_grants() {
    let mut world = World::new(3);
    world.isolate(2);
    (0..2).for_each(|index| world.restart(index));
    world.select(0..2, 2);
    assert_eq!(world.run(4_000), [2, 2, 0]);
}

#[test]
fn split_pair_keeps_backend_until_removal() {
    let mut world = World::new(2);
    world.isolate(1);
    assert_eq!(world.run(60_000), [1, 1]);
    world.select(0..1, 2);
    assert_eq!(world.run(60_000), [0, 1]);
    world.restart(1);
    world.directors[0].view.members.remove(&DirectorId(1));
    assert_eq!(world.run(500), [2, 0]);
}

/// Directors 1 and 2 of three run, and a fourth joins. Returns whether director 1 has held its lease throughout.
fn keeps_lease_during_join(responds_ms: u64) -> bool {
    use holdfast_node_fixture::{member, with_proxies};
    use holdfast_schema::cluster::{Member, MemberState};

    let mut cluster = with_proxies();
    cluster.members = (1..=3).map(|n| (DirectorId(n), member(n, n == 3))).collect();
    let group = cluster.groups.get_mut("web").unwrap();
    group.spec.single_active = true;
    let active = BTreeMap::from([(group.id, group.backends.values().next().unwrap().id)]);
    let mut running = BTreeMap::from([1, 2].map(|n| (DirectorId(n), Participant::new(0))));
    let (join_ms, newcomer) = (10_000, DirectorId(4));
    (1..300).map(|step| step * STEP_MS).all(|now_ms| {
        let has_started = now_ms >= join_ms + responds_ms;
        if now_ms >= join_ms {
            let state = if has_started { MemberState::Active } else { MemberState::Joining };
            cluster.members.insert(newcomer, Member { state, ..member(4, false) });
        }
        if has_started {
            running.entry(newcomer).or_insert(Participant::new(now_ms));
        }
        for me in Vec::from_iter(running.keys().copied()) {
            let known = Knowledge { cluster: &cluster, me, incarnation: 1, active: Some(&active) };
            for (to, claims) in running.get_mut(&me).unwrap().step(&known, now_ms) {
                let Some(grantor) = running.get_mut(&to) else { continue };
                let granted = grantor.respond(me, &claims, now_ms);
                running.get_mut(&me).unwrap().record(to, (&claims, now_ms), &granted);
            }
        }
        let leases = running[&DirectorId(1)].leases().1;
        now_ms < join_ms || leases.values().any(|lease| lease.is_valid(now_ms))
    })
}

#[test]
fn join_beside_a_lost_director_interrupts_no_lease() {
    assert!(keeps_lease_during_join(0) && keeps_lease_during_join(10_000));
}

#[test]
fn random_faults_never_activate_two_backends() {
    for seed in 0..100 {
        let size = 2 + seed as usize % 4;
        let mut world = World { random: seed, ..World::new(size as u32) };
        for _ in 0..60 {
            let [one, other] = [(); 2].map(|()| world.draw(size as u64) as usize);
            let backend = 1 + world.draw(2) as u32;
            match world.draw(9) {
                0 => world.select(0..size, backend),
                1 => world.select(one..size, backend),
                2 => world.isolate(one),
                3 => _ = world.cut.insert((one, other)),
                4 => world.restart(one),
                5 => world.directors[one].paused = true,
                6 => world.max_delay_ms = world.draw(2_000),
                _ => {
                    world.cut.clear();
                    world.directors.iter_mut().for_each(|director| director.paused = false);
                }
            }
            let duration_ms = world.draw(3_000);
            world.run(duration_ms);
        }
        (world.cut, world.max_delay_ms) = Default::default();
        world.directors.iter_mut().for_each(|director| director.paused = false);
        world.select(0..size, 3);
        assert_eq!(world.run(7_000), vec![3; size], "seed {seed}");
    }
}
