//! Tests the fault matrix (`holdfast-chaos chaos`). One lab goes through the most important faults, with every
//! forwarding mode, both address families and proxies. The tests check time limits, so no other lab may run meanwhile.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use holdfast_chaos::scenario::report::{Age, StepReport, Verdict};
use holdfast_chaos::scenario::steps::StepName::{self, *};
use holdfast_tests::{binary, run};

use crate::scenario::expect;

/// The faults to inject. Their order and the test's seed are chosen so that successive crashes hit different directors.
/// This saves time, because the lab waits up to a minute before it crashes the same director again.
const FAULTS: [StepName; 9] = [
    Reconfigure,
    UpgradeProxies,
    Reshuffle,
    KillAll,
    HangDaemon,
    KillDaemon,
    LoseMachine,
    DamageLog,
    DrainNode,
];

const MODES: [&str; 8] =
    ["full-nat", "dnat", "dsr-l2", "dsr-ipip", "dsr-gre", "dsr-gue", "toa", "proxy-v2"];

/// Invariant: Planned changes and single faults lose no protected connection of any age. Also checked by
/// `single_fault_permits_no_loss_at_any_age`.
#[test]
fn connections_survive_faults_within_bounds() -> Result<()> {
    // Lower `--young`, because a busy machine cannot open the default number of connections within three seconds.
    let command = "chaos --one-lab --seed 9 --young 420 --faults";
    let report = expect(Verdict::Pass, command, &[&FAULTS.map(StepName::name).join(",")])?;
    assert!(report.steps.iter().map(|step| step.name).eq(FAULTS));
    report.steps.iter().for_each(check_step);
    for listener in &MODES[1..] {
        assert!(report.fast_lane[*listener].fast_lane > 0, "{listener}");
    }
    Ok(())
}

/// This test floods only the full-NAT listener. `make chaos` floods four forwarding modes while the proxies also carry
/// traffic, but that load needs an otherwise idle machine.
#[test]
fn connections_survive_crash_in_syn_flood() -> Result<()> {
    let report =
        expect(Verdict::Pass, "demo --steps kill-in-syn-flood --young 420 --seed 11", &[])?;
    assert!(report.steps[0].notes.iter().any(|note| note.contains("the flood had")));
    Ok(())
}

/// The two labs have little traffic, and run at the same time.
#[test]
fn connections_survive_the_loss_of_a_router_and_of_a_rack() -> Result<()> {
    let demo = |arguments: &[&str]| {
        let report = expect(Verdict::Pass, "demo --families both --young 420 --steps", arguments)?;
        assert!(report.steps[0].eligible_taken_over >= 40 && report.steps[0].stall_bound.is_some());
        Ok(())
    };
    std::thread::scope(|scope| {
        // Name the thread after the test, because pauses of the machine are attributed to tests by thread name.
        let name = std::thread::current().name().unwrap_or_default().to_owned();
        let router = std::thread::Builder::new()
            .name(name)
            .spawn_scoped(scope, || demo(&["lose-router"]))?;
        demo(&["lose-rack", "--topology", "leaf-spine"])
            .and(router.join().expect("the demo's check failed"))
    })
}

fn check_step(step: &StepReport) {
    println!("checking {}", step.name.name());
    let [long, young] = [Age::Long, Age::Young].map(|age| &step.ages[age as usize]);
    assert!(long.eligible >= 200 && long.lost + long.wrong_backend + long.corrupt == 0);
    assert!(!step.name.is_crash() || step.eligible_taken_over >= 40 && young.moved >= 300);
    assert!(step.name == KillAll || step.ages.iter().all(|age| age.lost == 0));
    assert_eq!(step.stall_bound.is_some(), step.name != KillAll);
    assert_eq!(step.web.len(), 5);
    let may_lose_requests = matches!(step.name, KillAll | LoseMachine);
    for web in &step.web {
        assert!(web.succeeded >= 20 && web.failed == 0, "{web:?}");
        assert!(web.permitted == 0 || may_lose_requests, "{web:?}");
    }
    match step.name {
        UpgradeProxies => {
            assert!(step.web.iter().all(|web| web.at_deadline == 0), "a stream has ended")
        }
        // Most connections move while all directors are up, so the directors must query each other.
        Reshuffle => {
            assert!(long.moved >= 100 && young.moved >= 50 && young.lost == 0);
            assert!(step.modes.iter().map(|mode| mode.mode.as_str()).eq(MODES));
            assert!(step.modes.iter().all(|mode| mode.taken_over > 0 && mode.lost == 0));
        }
        _ => {}
    }
}

#[test]
fn invalid_arguments_are_refused_before_test_cluster_starts() -> Result<()> {
    for (arguments, word) in [
        (&["--faults", "flood"][..], "possible values"),
        (&["--faults", "undrain-node"], "put drain-node before it"),
        (&["--seed", "1", "--seeds", "2"], "cannot be used with"),
        (&["--one-lab", "--faults", "disk-full"], "a lab of its own"),
        (&["--seeds", "0"], "--seeds"),
        (&["--faults", "lose-rack"], "needs --topology"),
        (&["--topology", "two-sites", "--faults", "kill-all"], "add --one-lab"),
        (&["--young", "9000"], "9000"),
    ] {
        let mut chaos = Command::new(binary("holdfast-chaos"));
        let finished = run(chaos.arg("chaos").args(arguments), Duration::from_secs(60))?;
        assert_eq!(finished.code, 3, "{arguments:?}: {}", finished.stderr);
        assert!(finished.stderr.contains(word), "{arguments:?}: {}", finished.stderr);
    }
    Ok(())
}
