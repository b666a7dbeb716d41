//! Tests that a lab leaves nothing behind on the machine, whether its run succeeds, is interrupted with Ctrl-C, or
//! fails. Each test has its own processes, network, mounts and temporary files, so it sees no other lab.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_chaos::scenario::report::{Report, Verdict};
use holdfast_tests::traces::ResourceSnapshot;
use holdfast_tests::{Background, Lab, binary, eventually, run, script, temp_dir};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A script that runs the test named `$2` from the test program `$0`, with the binaries in `$1`. The script hides /tmp,
/// which may contain both paths, so it first mounts them under /run. The shell remains as PID 1 to reap orphaned
/// processes.
const ISOLATED: &str = r#"
while mountpoint -q /run/netns; do umount --lazy /run/netns; done
mount -t tmpfs tmpfs /run
mkdir /run/programs
mount --bind "$1" /run/programs
touch /run/e2e
mount --bind "$0" /run/e2e
for dir in /tmp /var/tmp /dev/shm /var/lib/nginx /var/log/nginx; do
    [ ! -d $dir ] || mount -t tmpfs tmpfs $dir
done
cd /tmp
TMPDIR=/tmp HOLDFAST_ISOLATED=1 HOLDFAST_BIN_DIR=/run/programs /run/e2e --exact "$2"
exit
"#;

/// Runs the calling test again in new namespaces, and returns `None` once that inner run has passed. In the inner run,
/// returns a snapshot of the resources instead.
fn isolate() -> Result<Option<ResourceSnapshot>> {
    if std::env::var_os("HOLDFAST_ISOLATED").is_some() {
        return ResourceSnapshot::snapshot().map(Some);
    }
    // Never retry this test after a failure, because a pause of the machine cannot make a lab leave resources behind.
    holdfast_tests::pauses::classify(false);
    let mut unshare = Command::new("unshare");
    unshare.args(["--net", "--pid", "--mount-proc", "--propagation=private", "--kill-child"]);
    unshare.args(["bash", "-ec", ISOLATED]);
    unshare.arg(std::env::current_exe()?).arg(binary("holdfast-chaos").with_file_name(""));
    let output = run(unshare.args(std::thread::current().name()), 5 * TIMEOUT)?.ok()?;
    ensure!(output.contains(" 1 passed"), "{output}");
    Ok(None)
}

fn expect_no_leftovers(before: &ResourceSnapshot) -> Result<()> {
    eventually("everything is gone", Duration::from_secs(15), || {
        let leftovers = ResourceSnapshot::snapshot()?.since(before);
        ensure!(leftovers.is_empty(), "left behind:\n{}", leftovers.join("\n"));
        Ok(())
    })
}

#[test]
fn lab_down_removes_all_resources() -> Result<()> {
    let Some(before) = isolate()? else { return Ok(()) };
    let lab = Lab::up(2, 1, 1)?;
    ensure!(
        !ResourceSnapshot::snapshot()?.since(&before).is_empty(),
        "a running lab was not detected"
    );
    lab.down()?;
    expect_no_leftovers(&before)
}

#[test]
fn interrupted_run_removes_all_resources() -> Result<()> {
    let Some(before) = isolate()? else { return Ok(()) };
    let chaos = binary("holdfast-chaos");
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(&chaos);
    command
        .args(["demo", "--verbose", "--steps", "kill-daemon", "--bin-dir"])
        .arg(chaos.parent().context("the binary's path has no parent")?)
        .arg("--report")
        .arg(dir.path().join("report.json"));
    let mut demo = Background::start(&mut command)?;
    eventually("the lab is starting", Duration::from_secs(60), || {
        let leftovers = ResourceSnapshot::snapshot()?.since(&before);
        ensure!(
            leftovers.iter().any(|t| t.starts_with("process: holdfastd")),
            "no daemon is running yet"
        );
        Ok(())
    })?;
    demo.signal("INT")?;
    let code = demo.wait(Duration::from_secs(60))?;
    drop(demo);
    drop(dir);
    assert_eq!(code, 130, "expected the exit code for Ctrl-C");
    expect_no_leftovers(&before)
}

#[test]
fn failed_run_removes_all_resources() -> Result<()> {
    let Some(before) = isolate()? else { return Ok(()) };
    let broken = temp_dir()?;
    for name in ["holdfastd", "holdfast-guard", "holdfast"] {
        std::os::unix::fs::symlink(binary(name), broken.path().join(name))?;
    }
    // Replace the daemon with a script that fails, so that the lab starts only up to the point where it runs its
    // daemons.
    let daemon = broken.path().join("holdfastd");
    std::fs::remove_file(&daemon)?;
    script(&daemon, "#!/bin/sh\necho this daemon ends at once >&2\nexit 1\n")?;
    let path = broken.path().join("report.json");
    std::fs::write(&path, "an old report")?;
    let finished = run(
        Command::new(binary("holdfast-chaos"))
            .args(["demo", "--verbose", "--steps", "kill-daemon", "--bin-dir"])
            .arg(broken.path())
            .arg("--report")
            .arg(&path),
        Duration::from_secs(120),
    )?;
    assert_eq!(
        finished.code, 2,
        "expected the exit code for the verdict `unknown`: {}",
        finished.stderr
    );
    assert!(
        finished.stdout.contains("cluster init on d1"),
        "the lab should start partially: {}",
        finished.stdout
    );
    assert!(finished.stderr.contains("this daemon ends at once"), "{}", finished.stderr);
    let report: Report = serde_json::from_str(&std::fs::read_to_string(&path)?)?;
    assert_eq!(report.verdict, Verdict::Unknown);
    drop(broken);
    expect_no_leftovers(&before)
}

#[test]
fn run_without_binaries_leaves_no_resources() -> Result<()> {
    let Some(before) = isolate()? else { return Ok(()) };
    let empty = temp_dir()?;
    let path = empty.path().join("report.json");
    std::fs::write(&path, "an old report")?;
    let mut command = Command::new(binary("holdfast-chaos"));
    command.arg("demo").arg("--bin-dir").arg(empty.path()).arg("--report").arg(&path);
    let finished = run(&mut command, Duration::from_secs(60))?;
    assert_eq!(
        finished.code, 3,
        "expected the exit code of a run that cannot start: {}",
        finished.stderr
    );
    assert!(finished.stderr.contains("holdfastd is not in"), "{}", finished.stderr);
    assert!(!path.exists(), "the old report was not removed");
    drop(empty);
    expect_no_leftovers(&before)
}

#[test]
fn lab_is_removed_as_stale_only_after_its_owning_process_dies() -> Result<()> {
    let Some(before) = isolate()? else { return Ok(()) };
    let dir = temp_dir()?;
    let chaos = binary("holdfast-chaos");
    let mut owner = Background::start(Command::new("sleep").arg("600"))?;
    let mut up = Command::new(&chaos);
    up.args(["lab", "up", "--no-cluster", "--directors", "1", "--owner", &owner.pid().to_string()]);
    // `--modes` also loads BPF programs and mounts their file system on the backends.
    up.args(["--modes", "--bin-dir"])
        .arg(chaos.parent().context("the binary's path has no parent")?);
    run(up.arg("--lab").arg(dir.path().join("lab.json")), Duration::from_secs(60))?.ok()?;
    let stale = || run(Command::new(&chaos).args(["lab", "down", "--stale"]), TIMEOUT)?.ok();
    stale()?;
    let namespace = |t: &String| t.starts_with("namespace: hf-x");
    ensure!(
        ResourceSnapshot::snapshot()?.since(&before).iter().any(namespace),
        "the lab was removed while its owning process was alive"
    );
    owner.signal("KILL")?;
    owner.wait(TIMEOUT)?;
    stale()?;
    drop(dir);
    expect_no_leftovers(&before)
}
