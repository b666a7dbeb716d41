//! Tests a rolling upgrade from an older release of Holdfast to the current release, and the downgrade back. The
//! command `holdfast-chaos demo` performs both steps under client traffic and reports any lost connections.

use anyhow::Result;
use holdfast_chaos::scenario::report::Verdict;
use holdfast_tests::{older_release, previous_release};

use crate::scenario::expect;

#[test]
#[ignore = "make test-all: builds and upgrades the first release"]
fn upgrade_and_downgrade_lose_no_connection() -> Result<()> {
    check_steps(&older_release()?, "upgrade,downgrade", &[])
}

/// The steps cover both mixes of releases: old proxies with new directors, and new proxies with old directors.
#[test]
fn previous_release_with_all_modes_loses_no_connection() -> Result<()> {
    let options = ["--modes", "--proxies", "--families", "both"];
    check_steps(&previous_release()?, "upgrade,upgrade-proxies,downgrade", &options)
}

#[test]
fn previous_release_on_a_lan_loses_no_connection() -> Result<()> {
    check_steps(&previous_release()?, "upgrade,downgrade", &["--lan"])
}

#[test]
#[ignore = "make test-all: needs an idle machine"]
fn mixed_cluster_survives_a_crash_of_either_release() -> Result<()> {
    let command = "demo --steps upgrade-one,kill-daemon,kill-daemon --modes --seed 2";
    let report = expect(Verdict::Pass, command, &["--older-bin-dir", &previous_release()?])?;
    let hits_upgraded = report.steps.iter().map(|step| step.director == report.steps[0].director);
    assert!(hits_upgraded.eq([true, true, false]));
    let ages = report.steps.iter().flat_map(|step| &step.ages);
    assert_eq!(ages.map(|age| age.lost + age.wrong_backend).sum::<u64>(), 0);
    Ok(())
}

fn check_steps(older: &str, steps: &str, options: &[&str]) -> Result<()> {
    let arguments = [&["--steps", steps, "--older-bin-dir", older], options].concat();
    let report = expect(Verdict::Pass, "demo --young 280 --seed 31", &arguments)?;
    assert!(report.steps.iter().map(|step| step.name.name()).eq(steps.split(',')));
    for step in report.steps.iter().filter(|step| step.name.changes_release()) {
        assert!(step.eligible_taken_over >= 40, "{step:#?}");
        assert!(step.ages.iter().all(|age| age.lost + age.wrong_backend == 0), "{step:#?}");
    }
    Ok(())
}
