//! Tests the announcement state machine against a simulated cluster, BIRD and guard.
//!
//! A *level* is the preference with which routes are announced. The lowest preference, `Level::Draining`, makes a
//! director the routers' *last resort*.

use super::*;
use holdfast_schema::cluster::DirectorId;

const FULL: DesiredLevels = DesiredLevels { vips: Level::Normal, lips: Level::Normal };

/// The state machine and its simulated environment. The cluster, BIRD and the guard carry out requests immediately.
struct World {
    machine: Machine,
    inputs: Inputs,
    /// Whether the routers stop sending traffic as soon as the VIPs are announced with the lowest preference.
    routers_honour_preference: bool,
    requests: Vec<ClusterRequest>,
    level_history: Vec<DesiredLevels>,
}

impl World {
    fn new(state: MemberState) -> World {
        let inputs = Inputs {
            now_ms: 1_000,
            state: Some(state),
            planned: Vec::new(),
            others_drain_first: false,
            quorum: true,
            majority: false,
            is_isolated: false,
            caught_up: Ok(()),
            local_problems: Vec::new(),
            guard: true,
            prepared: None,
            exported: Some(DesiredLevels::default()),
            votes: 0,
            votes_movable: true,
            quiet_clients_ms: 0,
            quiet_all_ms: 0,
            quiet_new_ms: 0,
            unreplicated: 0,
            others_serve: Ok(()),
            is_stopping: false,
            handover: Handover::Complete,
        };
        let machine = Machine::new(1_000);
        World {
            machine,
            inputs,
            routers_honour_preference: true,
            requests: vec![],
            level_history: vec![],
        }
    }

    fn tick(&mut self) -> Outputs {
        self.inputs.now_ms += 20;
        let quiet =
            self.routers_honour_preference && self.machine.last_desired.vips <= Level::Draining;
        for quiet_ms in [
            &mut self.inputs.quiet_clients_ms,
            &mut self.inputs.quiet_new_ms,
            &mut self.inputs.quiet_all_ms,
        ] {
            *quiet_ms = if quiet { *quiet_ms + 20 } else { 0 };
        }
        let out = self.machine.step(&self.inputs);
        for request in &out.requests {
            match request {
                ClusterRequest::Begin(kind) if self.inputs.quorum => {
                    let id = 7 + self.requests.len() as u64;
                    self.inputs.planned.push(PlannedChange {
                        id,
                        director: DirectorId(1),
                        kind: *kind,
                    });
                }
                ClusterRequest::End(id) => self.inputs.planned.retain(|p| p.id != *id),
                ClusterRequest::Active | ClusterRequest::CancelDrain => {
                    self.inputs.state = Some(MemberState::Active)
                }
                ClusterRequest::Drained => self.inputs.state = Some(MemberState::Drained),
                ClusterRequest::Begin(_) => {}
            }
        }
        self.inputs.prepared = out.prepare.filter(|_| self.inputs.quorum);
        self.inputs.exported = self.inputs.exported.map(|_| out.desired);
        self.requests.extend(&out.requests);
        if self.level_history.last() != Some(&out.desired) {
            self.level_history.push(out.desired);
        }
        out
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 20 {
            self.tick();
        }
    }

    fn serving() -> World {
        let mut world = World::new(MemberState::Active);
        world.run(1_000);
        assert_eq!(world.machine.stage(), &Stage::Serving);
        world
    }
}

#[test]
fn join_ends_although_its_preparation_does_not() {
    let mut world = World::new(MemberState::Active);
    while !world.tick().desired.any() {
        world.inputs.prepared = None;
        assert!(world.inputs.now_ms < 2 * PREPARATION_TIMEOUT_MS);
    }
    assert!(world.inputs.now_ms > PREPARATION_TIMEOUT_MS);
}

#[test]
fn join_announces_lips_then_vips_then_ends_planned_change() {
    let mut world = World::new(MemberState::Joining);
    world.run(1_000);
    assert!(world.machine.ready());
    let lips_first = DesiredLevels { vips: Level::Nothing, lips: Level::Normal };
    assert_eq!(world.level_history, [DesiredLevels::default(), lips_first, FULL]);
    assert_eq!(world.requests, [ClusterRequest::Begin(PlannedKind::Join), ClusterRequest::Active]);
    world.run(8_500);
    assert_eq!(world.requests.len(), 2, "the planned change must last for ten seconds");
    world.run(2_000);
    assert_eq!(world.requests.last(), Some(&ClusterRequest::End(7)));
    assert!(world.inputs.planned.is_empty());
}

/// Invariant: A director that is not ready does not attract traffic. Also checked by `join_waits_for_its_preparation`.
#[test]
fn unmet_precondition_prevents_announcement() {
    type Fault = fn(&mut Inputs);
    let faults: [(&str, Fault); 5] = [
        ("quorum", |i| i.quorum = false),
        ("catching up", |i| i.caught_up = Err("shard-3 lags".to_owned())),
        ("local", |i| i.local_problems = vec!["no rule".to_owned()]),
        ("guard", |i| i.guard = false),
        ("member", |i| i.state = None),
    ];
    for (name, inject_fault) in faults {
        let mut world = World::new(MemberState::Active);
        inject_fault(&mut world.inputs);
        world.run(5_000);
        assert_eq!(world.level_history, [DesiredLevels::default()], "{name}");
        assert!(!world.machine.not_ready().is_empty(), "{name}");
    }
}

#[test]
fn join_waits_for_its_preparation() {
    let mut world = World::new(MemberState::Active);
    for _ in 0..200 {
        world.tick();
        world.inputs.prepared = None;
    }
    assert!(matches!(world.machine.stage(), Stage::Preparing(_)));
    assert_eq!(world.level_history, [DesiredLevels::default()]);
}

#[test]
fn change_of_earlier_join_is_not_reused() {
    let mut world = World::new(MemberState::Active);
    // The previous daemon process began a planned change and exited before ending it.
    let (director, kind) = (DirectorId(1), PlannedKind::Join);
    world.inputs.planned.push(PlannedChange { id: 3, director, kind });
    world.run(2_000);
    assert_eq!(world.machine.stage(), &Stage::Serving);
    assert_eq!(
        world.requests[..2],
        [ClusterRequest::End(3), ClusterRequest::Begin(PlannedKind::Join)]
    );
}

#[test]
fn start_without_quorum_announces_low_preference_until_quorum_returns() {
    let mut world = World::new(MemberState::Active);
    world.inputs.quorum = false;
    world.run(9_000);
    assert_eq!(world.level_history, [DesiredLevels::default()]);
    world.run(2_000);
    let worse = DesiredLevels { vips: Level::Worse, lips: Level::Worse };
    assert_eq!(world.level_history, [DesiredLevels::default(), worse]);
    world.inputs.quorum = true;
    world.tick();
    assert_eq!(
        world.machine.stage(),
        &Stage::Down,
        "the director must wait until the quorum is stable"
    );
    world.run(2_000);
    assert_eq!(world.machine.stage(), &Stage::Serving);
    assert!(
        world.level_history[1..].iter().all(|w| w.vips >= Level::Worse),
        "{:?}",
        world.level_history
    );
}

#[test]
fn only_long_quorum_loss_lowers_vip_preference() {
    let mut world = World::serving();
    world.inputs.quorum = false;
    world.run(3_000);
    world.inputs.quorum = true;
    world.run(3_000);
    assert_eq!(world.level_history.last(), Some(&FULL));
    world.inputs.quorum = false;
    world.run(5_000);
    assert_eq!(
        world.level_history.last(),
        Some(&DesiredLevels { vips: Level::Worse, lips: Level::Normal })
    );
    world.inputs.quorum = true;
    world.run(3_000);
    assert_eq!(world.level_history.last(), Some(&FULL));
}

const OFFERED: DesiredLevels = DesiredLevels { vips: Level::Worse, lips: Level::Offered };

/// Returns a world whose serving director has just become isolated.
fn isolated() -> World {
    let mut world = World::serving();
    (world.machine.isolation_pause_ms, world.inputs.is_isolated) = (500, true);
    world.level_history.clear();
    world
}

#[test]
fn isolated_director_reclaims_lips_only_for_late_clients() {
    let mut world = isolated();
    world.run(500);
    assert_eq!(world.level_history, [OFFERED]);
    let mut after_a_minute = |quiet_clients_ms| {
        world.inputs.now_ms += 60_000;
        world.inputs.quiet_clients_ms = quiet_clients_ms;
        world.machine.step(&world.inputs).desired.lips
    };
    assert_eq!(after_a_minute(60_000), Level::Offered);
    assert_eq!(after_a_minute(0), Level::Reclaimed);
    assert_eq!(after_a_minute(60_000), Level::Reclaimed, "idle sessions need their replies too");
    world.inputs.is_isolated = false;
    assert_eq!(world.tick().desired, FULL);
}

#[test]
fn routed_vips_yield_before_and_after_isolation() {
    let mut world = isolated();
    world.machine.is_routed = true;
    world.run(200);
    world.inputs.is_isolated = false;
    world.inputs.planned.clear();
    world.tick();
    assert!(!world.machine.is_idle(&world.inputs));
    world.run(QUIET_MS);
    let yielding = |levels| DesiredLevels { vips: Level::Yielding, ..levels };
    assert_eq!(world.level_history, [yielding(OFFERED), OFFERED, yielding(FULL), FULL]);
}

#[test]
fn isolation_lowers_routes_of_waiting_drain() {
    let mut world = isolated();
    (world.inputs.state, world.inputs.others_drain_first) = (Some(MemberState::Draining), true);
    world.run(200);
    world.inputs.is_isolated = false;
    world.tick();
    assert_eq!(world.level_history, [OFFERED, FULL]);
}

#[test]
fn join_announces_no_vips_while_isolated() {
    let mut world = World::new(MemberState::Joining);
    world.inputs.is_isolated = true;
    world.run(2_000);
    assert!(world.level_history.iter().all(|levels| levels.vips == Level::Nothing));
    world.inputs.is_isolated = false;
    world.run(1_000);
    assert_eq!(world.level_history.last(), Some(&FULL));
}

#[test]
fn majority_keeps_its_preference_while_a_shard_has_no_leader() {
    let mut world = World::serving();
    (world.inputs.quorum, world.inputs.majority) = (false, true);
    world.run(10_000);
    assert_eq!(world.level_history.last(), Some(&FULL));
    world.inputs.majority = false;
    world.run(5_000);
    assert_eq!(world.level_history.last().map(|levels| levels.vips), Some(Level::Worse));
}

#[test]
fn start_names_the_shards_if_only_they_lack_a_leader() {
    let mut world = World::new(MemberState::Active);
    (world.inputs.quorum, world.inputs.majority) = (false, true);
    world.tick();
    assert_eq!(world.machine.not_ready(), ["some session groups have no leader"]);
}

#[test]
fn local_fault_while_serving_does_not_withdraw_routes() {
    let mut world = World::serving();
    world.inputs.local_problems = vec!["the router does not answer ARP".to_owned()];
    world.run(2_000);
    assert_eq!(world.level_history.last(), Some(&FULL), "the router's BFD detects such faults");
}

#[test]
fn director_rejoins_after_guard_withdraws_routes() {
    let mut world = World::serving();
    world.requests.clear();
    world.inputs.planned.clear();
    world.machine.on_routes_lost(world.inputs.now_ms, "the guard released the routes");
    assert!(!world.machine.ready());
    world.run(2_000);
    assert_eq!(world.machine.stage(), &Stage::Serving);
    assert_eq!(world.requests, [ClusterRequest::Begin(PlannedKind::Join)]);
}

#[test]
fn interrupted_director_rejoins_as_a_last_resort() {
    for stalled in [true, false] {
        let mut world = World::serving();
        world.level_history.clear();
        if stalled {
            world.machine.on_stall(world.inputs.now_ms);
        } else {
            world.machine.on_routes_lost(world.inputs.now_ms, "the guard released the routes");
        }
        world.run(3_000);
        let lips_first = DesiredLevels { vips: Level::Worse, lips: Level::Normal };
        assert_eq!(world.level_history, [super::LAST_RESORT, lips_first, FULL], "{stalled}");
    }
}

#[test]
fn drain_withdraws_routes_in_steps_and_undrain_restores_them() {
    let mut world = World::serving();
    world.run(12_000);
    world.requests.clear();
    world.level_history.clear();
    world.inputs.state = Some(MemberState::Draining);
    world.run(6_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
    let worse = |lips| DesiredLevels { vips: Level::Draining, lips };
    assert_eq!(
        world.level_history,
        [FULL, worse(Level::Normal), worse(Level::Draining), DesiredLevels::default()]
    );
    assert_eq!(
        world.requests,
        [ClusterRequest::Begin(PlannedKind::Drain), ClusterRequest::Drained]
    );
    world.run(12_000);
    assert!(
        world.inputs.planned.is_empty(),
        "the planned change ends ten seconds after the withdrawal"
    );
    world.inputs.state = Some(MemberState::Active);
    world.run(2_000);
    assert!(world.requests.contains(&ClusterRequest::Begin(PlannedKind::Undrain)));
    assert_eq!(world.machine.stage(), &Stage::Serving);
}

#[test]
fn drain_withdraws_vips_if_routers_ignore_lowered_preference() {
    let mut world = World::serving();
    world.routers_honour_preference = false;
    world.inputs.state = Some(MemberState::Draining);
    world.run(4_000);
    assert_eq!(
        world.level_history.last(),
        Some(&DesiredLevels { vips: Level::Nothing, lips: Level::Normal })
    );
    let Stage::Draining(drain) = world.machine.stage() else {
        panic!("{:?}", world.machine.stage())
    };
    assert!(drain.notes().iter().any(|n| n.contains("ignores")));
    world.routers_honour_preference = true;
    world.run(6_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
}

#[test]
fn drain_waits_for_earlier_drain_and_unreplicated_sessions() {
    let mut world = World::serving();
    world.inputs.state = Some(MemberState::Draining);
    world.inputs.others_drain_first = true;
    world.run(3_000);
    assert_eq!(world.level_history.last(), Some(&FULL));
    world.inputs.others_drain_first = false;
    world.inputs.unreplicated = 5;
    world.run(4_000);
    assert_eq!(
        world.level_history.last(),
        Some(&DesiredLevels { vips: Level::Draining, lips: Level::Normal })
    );
    world.inputs.unreplicated = 0;
    world.run(3_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
}

#[test]
fn drain_waits_for_voter_replacement_only_if_possible() {
    let mut world = World::serving();
    world.inputs.votes = 17;
    world.inputs.state = Some(MemberState::Draining);
    world.run(3_000);
    assert_eq!(
        world.level_history.last(),
        Some(&FULL),
        "the director must first be replaced as a Raft voter"
    );
    world.inputs.votes_movable = false;
    world.run(4_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
}

#[test]
fn drain_interrupted_by_restart_finishes_without_announcing_routes() {
    let mut world = World::new(MemberState::Draining);
    world.run(10_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
    assert_eq!(world.level_history, [DesiredLevels::default()]);
}

#[test]
fn routes_lost_during_drain_are_not_announced_again() {
    let mut world = World::serving();
    world.inputs.state = Some(MemberState::Draining);
    world.run(500);
    world.level_history.clear();
    world.machine.on_routes_lost(world.inputs.now_ms, "the guard released the routes");
    world.run(8_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
    assert_eq!(world.level_history, [DesiredLevels::default()]);
}

#[test]
fn undrain_during_drain_never_withdraws_routes() {
    let mut world = World::serving();
    world.level_history.clear();
    world.inputs.state = Some(MemberState::Draining);
    world.run(500);
    world.inputs.state = Some(MemberState::Active);
    world.run(3_000);
    assert_eq!(world.machine.stage(), &Stage::Serving);
    assert_eq!(world.level_history.last(), Some(&FULL));
    assert!(world.level_history.iter().all(DesiredLevels::any), "{:?}", world.level_history);
}

/// The current drain step and its notes.
fn drain_of(world: &World) -> (DrainStep, String) {
    match world.machine.stage() {
        Stage::Draining(drain) => (drain.current_step(), drain.notes().join("; ")),
        other => panic!("{other:?}"),
    }
}

const LAST_RESORT: DesiredLevels = DesiredLevels { vips: Level::Draining, lips: Level::Normal };

#[test]
fn drain_keeps_routes_while_no_other_director_serves() {
    let mut world = World::serving();
    world.inputs.state = Some(MemberState::Draining);
    world.run(200);
    assert_eq!(drain_of(&world).0, DrainStep::VipsWorse);
    // The only other director dies, so the router sends all traffic to the draining director.
    world.inputs.others_serve = Err("d2 is down".to_owned());
    world.routers_honour_preference = false;
    world.run(60_000);
    assert_eq!(world.level_history.last(), Some(&LAST_RESORT));
    let (step, notes) = drain_of(&world);
    assert_eq!(step, DrainStep::VipsWorse);
    assert!(notes.contains("d2 is down") && !notes.contains("ignores"), "{notes}");
    world.inputs.others_serve = Ok(());
    world.routers_honour_preference = true;
    world.run(6_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
}

#[test]
fn draining_director_announces_again_when_other_directors_die() {
    let final_levels = DesiredLevels { vips: Level::Draining, lips: Level::Draining };
    for withdrawn in [false, true] {
        let mut world = World::serving();
        world.routers_honour_preference = !withdrawn;
        world.inputs.state = Some(MemberState::Draining);
        let expected_step = if withdrawn { DrainStep::VipsWorse } else { DrainStep::Quiet };
        for _ in 0..1_000 {
            world.tick();
            let (step, notes) = drain_of(&world);
            if step == expected_step && notes.contains("ignores") == withdrawn {
                break;
            }
        }
        assert_eq!(drain_of(&world).0, expected_step);
        world.inputs.others_serve = Err("d2 is down".to_owned());
        world.run(2_000);
        let desired = world.level_history.last();
        assert_eq!(desired, Some(if withdrawn { &LAST_RESORT } else { &final_levels }));
        world.inputs.others_serve = Ok(());
        world.routers_honour_preference = true;
        world.run(8_000);
        assert_eq!(world.machine.stage(), &Stage::Drained);
    }
}

#[test]
fn blocked_drain_flushes_again_after_its_planned_change_expires() {
    let mut world = World::serving();
    world.inputs.state = Some(MemberState::Draining);
    world.run(200);
    world.inputs.others_serve = Err("d2 is down".to_owned());
    world.run(1_000);
    world.inputs.planned.clear();
    world.requests.clear();
    world.run(1_000);
    assert_eq!(world.requests, [], "a blocked drain needs no planned change");
    world.inputs.others_serve = Ok(());
    world.tick();
    assert_eq!(world.requests, [ClusterRequest::Begin(PlannedKind::Drain)]);
    let out = world.tick();
    assert_eq!(out.prepare, world.inputs.planned.first().map(|p| p.id));
    assert_eq!(out.desired, LAST_RESORT);
    world.run(6_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
}

#[test]
fn drain_blocks_on_unreplicated_sessions() {
    let mut world = World::serving();
    world.inputs.state = Some(MemberState::Draining);
    world.run(200);
    world.inputs.unreplicated = 5;
    world.inputs.quorum = false;
    world.run(60_000);
    assert_eq!(world.level_history.last(), Some(&LAST_RESORT));
    let (step, notes) = drain_of(&world);
    assert_eq!(step, DrainStep::VipsWorse);
    assert!(notes.contains("5 sessions"), "{notes}");
    world.inputs.quorum = true;
    world.run(20_000);
    assert_eq!(
        drain_of(&world).0,
        DrainStep::VipsWorse,
        "the sessions are still unreplicated although the quorum is back"
    );
    world.inputs.unreplicated = 0;
    world.run(3_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
}

#[test]
fn drain_finishes_despite_continuous_new_sessions() {
    let mut world = World::serving();
    world.routers_honour_preference = false;
    world.inputs.state = Some(MemberState::Draining);
    world.inputs.unreplicated = 1;
    world.run(40_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
}

#[test]
fn drain_never_raises_lowered_preference() {
    let mut world = World::new(MemberState::Active);
    world.inputs.quorum = false;
    world.run(12_000);
    let worse = DesiredLevels { vips: Level::Worse, lips: Level::Worse };
    assert_eq!(world.level_history.last(), Some(&worse));
    world.level_history.clear();
    world.inputs.state = Some(MemberState::Draining);
    world.inputs.quorum = true;
    world.run(8_000);
    assert_eq!(world.machine.stage(), &Stage::Drained);
    let final_levels = DesiredLevels { vips: Level::Draining, lips: Level::Draining };
    let first = DesiredLevels { vips: Level::Draining, lips: Level::Worse };
    assert_eq!(world.level_history, [worse, first, final_levels, DesiredLevels::default()]);
}

mod any_order {
    use super::*;
    use proptest::prelude::*;

    #[derive(Clone, Copy, Debug)]
    enum Event {
        Quorum(bool),
        CaughtUp(bool),
        Local(bool),
        RoutesLost,
        State(u8),
        Others(bool),
        Unreplicated(bool),
        Obedient(bool),
        Wait(u16),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            any::<bool>().prop_map(Event::Quorum),
            any::<bool>().prop_map(Event::CaughtUp),
            any::<bool>().prop_map(Event::Local),
            Just(Event::RoutesLost),
            (0u8..3).prop_map(Event::State),
            any::<bool>().prop_map(Event::Others),
            any::<bool>().prop_map(Event::Unreplicated),
            any::<bool>().prop_map(Event::Obedient),
            (1u16..3_000).prop_map(Event::Wait),
        ]
    }

    /// Runs one tick and checks two rules of a drain. While another director serves, the drain never raises the
    /// preference of a route. While no other director serves, the drain withdraws no route, and it may raise a
    /// preference to `Level::Draining` at most.
    fn tick_and_check_drain(world: &mut World) -> Result<Outputs, TestCaseError> {
        let before = world.machine.last_desired;
        let out = world.tick();
        if matches!(world.machine.stage(), Stage::Draining(_)) {
            let alone = world.inputs.others_serve.is_err();
            for (before, now) in [(before.vips, out.desired.vips), (before.lips, out.desired.lips)]
            {
                let last_resort = alone && now == Level::Draining;
                prop_assert!(now <= before || last_resort, "{before:?} -> {now:?}");
                prop_assert!(now == before || !alone || now != Level::Nothing);
            }
        }
        Ok(out)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        /// For any sequence of events, VIPs reach the normal level only after preparing for a planned change. Once
        /// all faults are cleared, the director reaches the state that its operator has set.
        ///
        /// Invariant: A drain never raises the preference of a route. It withdraws nothing while no other director
        /// serves, or while the other directors lack some of the draining director's sessions. Also checked by
        /// `drain_keeps_routes_while_no_other_director_serves` and `drain_blocks_on_unreplicated_sessions`.
        #[test]
        fn director_converges_to_requested_state(events in proptest::collection::vec(event(), 0..40)) {
            let mut world = World::new(MemberState::Active);
            for event in events {
                match event {
                    Event::Quorum(q) => world.inputs.quorum = q,
                    Event::CaughtUp(true) => world.inputs.caught_up = Ok(()),
                    Event::CaughtUp(false) => world.inputs.caught_up = Err("lags".to_owned()),
                    Event::Local(true) => world.inputs.local_problems.clear(),
                    Event::Local(false) => world.inputs.local_problems = vec!["fault".to_owned()],
                    Event::RoutesLost => {
                        let now = world.inputs.now_ms;
                        world.machine.on_routes_lost(now, "test");
                    }
                    Event::State(0) => world.inputs.state = Some(MemberState::Active),
                    Event::State(1) => world.inputs.state = Some(MemberState::Draining),
                    Event::State(_) => world.inputs.state = None,
                    Event::Others(true) => world.inputs.others_serve = Ok(()),
                    Event::Others(false) => world.inputs.others_serve = Err("down".to_owned()),
                    Event::Unreplicated(u) => world.inputs.unreplicated = u64::from(u),
                    Event::Obedient(o) => world.routers_honour_preference = o,
                    Event::Wait(ms) => {
                        for _ in 0..ms / 20 {
                            tick_and_check_drain(&mut world)?;
                        }
                    }
                }
                let before = world.machine.last_desired;
                let out = tick_and_check_drain(&mut world)?;
                if out.desired.vips == Level::Normal && before.vips != Level::Normal {
                    prop_assert!(!matches!(world.machine.stage(), Stage::Down | Stage::Planning | Stage::Preparing(_)));
                }
            }
            world.inputs.quorum = true;
            world.inputs.caught_up = Ok(());
            world.inputs.local_problems.clear();
            world.inputs.others_serve = Ok(());
            world.inputs.unreplicated = 0;
            world.routers_honour_preference = true;
            if world.inputs.state.is_none() {
                world.inputs.state = Some(MemberState::Active);
            }
            world.run(40_000);
            let end = match world.inputs.state {
                Some(MemberState::Active) => Stage::Serving,
                _ => Stage::Drained,
            };
            prop_assert_eq!(world.machine.stage(), &end);
            prop_assert!(world.inputs.planned.is_empty());
        }
    }
}

const LOWEST: DesiredLevels = DesiredLevels { vips: Level::Draining, lips: Level::Draining };

/// Returns a world whose drain is waiting, because the routers still deliver the LIP probes only to the draining
/// director.
fn waiting_drain() -> World {
    let mut world = World::serving();
    (world.machine.convergence_ms, world.inputs.state) = (90_000, Some(MemberState::Draining));
    for (handover, expected) in [
        (Handover::Starting, FULL),
        (Handover::Vips("a VIP".into()), DesiredLevels { vips: Level::Draining, ..FULL }),
        (Handover::Lips("a LIP".into()), LOWEST),
    ] {
        // The VIPs yield for half of the convergence time, because clients still arrive.
        let ms = if matches!(handover, Handover::Vips(_)) { 50_000 } else { 30_000 };
        world.inputs.handover = handover;
        world.run(ms);
        assert_eq!(world.tick().desired, expected);
    }
    world
}

#[test]
fn drain_withdraws_after_probes_or_convergence_time() {
    for (handover, ms) in [(Handover::Complete, 1_000), (Handover::Lips("a LIP".into()), 40_000)] {
        let mut world = waiting_drain();
        world.inputs.handover = handover;
        world.run(ms);
        assert_eq!(world.machine.stage(), &Stage::Drained);
    }
}

#[test]
fn lost_probes_restore_routes_and_cancel_drain() {
    let mut world = waiting_drain();
    (world.inputs.handover, world.level_history) = (Handover::Lost("a cause".into()), vec![]);
    world.run(1_000);
    assert_eq!((world.machine.stage(), &world.level_history[..]), (&Stage::Serving, &[FULL][..]));
    assert!(world.machine.drain_failure.unwrap().ends_with("because a cause"));
}

#[test]
fn stop_lowers_routes_until_probes_reach_others() {
    let mut world = World::serving();
    world.inputs.is_stopping = true;
    for (handover, expected) in [
        (Handover::Starting, (FULL, false)),
        (Handover::Lips("a LIP".into()), (LOWEST, false)),
        (Handover::Complete, (LOWEST, false)),
    ] {
        world.inputs.handover = handover;
        let out = world.tick();
        assert_eq!((out.desired, out.may_stop), expected);
    }
    world.run(QUIET_MS);
    assert!(world.tick().may_stop, "the traffic has ended");
    (world.inputs.handover, world.inputs.others_serve) = (Handover::Starting, Err("down".into()));
    assert!(world.tick().may_stop);
}

#[test]
fn lips_stay_while_withdrawn_vips_reach_no_other_director() {
    let mut world = World::serving();
    (world.machine.convergence_ms, world.inputs.state) = (1_000, Some(MemberState::Draining));
    world.inputs.handover = Handover::Vips("a VIP".into());
    world.run(7_000);
    assert_eq!(world.tick().desired, DesiredLevels { vips: Level::Nothing, ..FULL });
}

#[test]
fn vips_yield_before_they_become_the_last_resort() {
    for is_stopping in [false, true] {
        let mut world = World::serving();
        (world.inputs.is_stopping, world.inputs.handover) =
            (is_stopping, Handover::Vips("a VIP".into()));
        if !is_stopping {
            world.inputs.state = Some(MemberState::Draining);
        }
        world.run(ROUTER_REACTION_TIMEOUT_MS / 2);
        assert_eq!(world.tick().desired.vips, Level::Yielding);
        world.run(ROUTER_REACTION_TIMEOUT_MS);
        assert_eq!(world.tick().desired.vips, Level::Draining);
    }
}

#[test]
fn stop_yields_while_clients_arrive_and_after_lost_probes() {
    let mut world = World::serving();
    world.machine.convergence_ms = 90_000;
    (world.inputs.is_stopping, world.inputs.handover) = (true, Handover::Vips("a VIP".into()));
    world.run(40_000);
    assert_eq!(world.tick().desired.vips, Level::Yielding);
    world.run(10_000);
    assert_eq!(world.tick().desired.vips, Level::Draining);
    world.inputs.handover = Handover::Lost("a loop".into());
    world.run(10_000);
    let out = world.tick();
    assert_eq!((out.desired.vips, out.may_stop), (Level::Yielding, false));
}

#[test]
fn vips_yield_before_they_enter_service() {
    let mut world = World::new(MemberState::Active);
    world.machine.is_routed = true;
    world.run(1_000);
    assert!(
        world.level_history.ends_with(&[DesiredLevels { vips: Level::Yielding, ..FULL }, FULL])
    );
}
