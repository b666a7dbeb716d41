//! Checks that a director's absence is a finding only if it was not planned.

use holdfast_admin::{FindingKind, Severity};
use holdfast_tests::prelude::*;

fn problems(director: &Director) -> Result<Vec<FindingKind>> {
    let findings = director.status()?.findings.into_iter();
    Ok(findings.filter(|f| f.severity == Severity::Problem).map(|f| f.kind).collect())
}

#[test]
fn crash_in_a_pair_is_a_finding_but_a_drain_is_not() -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &[])?;
    let mut cluster = Cluster::of(&lab);
    cluster.holdfast("node drain d2")?;
    let drained = cluster.stop("d2")?;
    eventually("d1 misses d2 and its copies", TIMEOUT, || {
        let steps = cluster.status()?.in_progress.join("\n");
        ensure_contains(steps, &["d2 is down while drained", "on d1 are unprotected"])
    })?;
    assert_eq!(problems(&cluster.live()[0])?, []);
    cluster.restart(drained)?;
    cluster.holdfast("node undrain d2")?;

    let voter = cluster.leader()?;
    let crashed = cluster.kill(&voter)?;
    eventually("the survivor reports the loss", TIMEOUT, || {
        let found = problems(&cluster.live()[0])?;
        let expected =
            [FindingKind::DirectorDown, FindingKind::NoMajority, FindingKind::Unprotected];
        ensure!(expected.iter().all(|kind| found.contains(kind)), "{found:?}");
        Ok(())
    })?;
    cluster.restart(crashed)?;
    let crash = format!("{voter}: its daemon has restarted after a crash");
    for director in cluster.live() {
        wait_for_text(&[&crash], TIMEOUT, || director.warnings())?;
        ensure!(director.node(&voter)?.version == Some(director.status()?.version));
    }
    lab.down()
}
