//! Tests that a director recovers when its guard temporarily cannot start.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Lab, eventually, run, script, temp_dir};

/// Imitates an overloaded machine, on which the guard starts too slowly. The daemon stops waiting for the guard after
/// three seconds, and must then try to start the guard again.
#[test]
fn director_recovers_after_slow_guard_start() -> Result<()> {
    let dir = temp_dir()?;
    let (guard, slow) = (dir.path().join("guard"), dir.path().join("slow"));
    let real = holdfast_tests::binary("holdfast-guard");
    let text = format!(
        "#!/bin/sh\n[ ! -e {} ] || exec sleep 10\nexec {} \"$@\"\n",
        slow.display(),
        real.display()
    );
    script(&guard, &text)?;
    // Use two directors, because a single director keeps serving without its guard.
    let lab = Lab::up_with_guard(2, 1, 1, &[], &guard)?;
    let director = &lab.directors[0];
    let not_ready =
        || -> Result<String> { Ok(director.holdfast("status")?["not_ready"].to_string()) };
    ensure!(not_ready()? == "[]", "the director is not ready: {}", not_ready()?);

    std::fs::write(&slow, "")?;
    let guard = director.pids.guard.context("the lab lists no process ID for the guard")?;
    run(
        std::process::Command::new("kill").args(["-9", &guard.to_string()]),
        Duration::from_secs(5),
    )?
    .ok()?;
    eventually("the daemon gives up on its guard", Duration::from_secs(60), || {
        let reasons = not_ready()?;
        ensure!(reasons.contains("did not hold its device"), "{reasons}");
        Ok(())
    })?;
    std::fs::remove_file(&slow)?;
    eventually("the director serves again", Duration::from_secs(60), || {
        let reasons = not_ready()?;
        ensure!(reasons == "[]", "{reasons}");
        Ok(())
    })
}
