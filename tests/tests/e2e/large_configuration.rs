//! Runs a cluster with the largest permitted configuration: 1,000 listeners and 10,000 backends. The test checks that
//! the cluster applies it and keeps forwarding. Benchmarks limit the cost of an idle cluster and the cost of a change.

use std::fmt::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use holdfast_tests::load::median;
use holdfast_tests::prelude::*;

const LISTENERS: u16 = 1_000;
const BACKENDS_PER_GROUP: u16 = 10;
const FIRST_PORT: u16 = 10_000;
const DEADLINE: Duration = Duration::from_secs(120);

/// The time over which processor use is measured.
const SAMPLE: Duration = Duration::from_secs(5);

/// The maximum time for changing one weight, as a fraction of the time that release 0.3.0 needs.
const TARGET_RATIO: f64 = 0.3;

/// Applies a configuration in which the backends are divided among `groups` groups, each with its own listener.
fn apply_large(lab: &Lab, cli: &Path, groups: u16) -> Result<()> {
    let directors = &lab.directors;
    let (vip, server) = (lab.spare_vips[0], lab.backends[0].addr);
    let pool = &directors[0].holdfast("config show")?["spec"]["lip_pool"];
    let mut text = format!("kind = \"cluster\"\nlip-pool = {pool}\n");
    let per_group = LISTENERS * BACKENDS_PER_GROUP / groups;
    for n in 0..groups {
        let port = FIRST_PORT + n;
        writeln!(
            text,
            "[[listener]]\nname = \"l{n}\"\nvip = \"{vip}\"\nport = {port}\ngroup = \"g{n}\""
        )?;
        writeln!(text, "[[group]]\nname = \"g{n}\"\nhealth = {{ type = \"none\" }}")?;
        for b in 0..per_group {
            let port = FIRST_PORT + n * per_group + b;
            writeln!(text, "[[group.backend]]\nname = \"b{b}\"\naddress = \"{server}:{port}\"")?;
        }
    }
    let path = lab.write("large.toml", text)?;
    let apply = ["apply", "-f", &path, "--force", "replace the lab's listeners"];
    timed_change(cli, directors, &apply)?;
    directors[0].wait_until_serving()
}

/// The processor time that a daemon's threads have used.
fn processor_time(director: &Director) -> Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", director.daemon))?;
    let fields = stat.rsplit_once(") ").context("no fields")?.1.split(' ');
    // `utime` and `stime`, in hundredths of a second.
    let ticks: Result<Vec<u64>, _> = fields.skip(11).take(2).map(str::parse).collect();
    Ok(Duration::from_millis(ticks?.iter().sum::<u64>() * 10))
}

/// Measures the busiest daemon's share of one core, in percent.
fn idle_percent(directors: &[Director]) -> Result<f64> {
    let before: Vec<Duration> = directors.iter().map(processor_time).collect::<Result<_>>()?;
    let start = Instant::now();
    std::thread::sleep(SAMPLE);
    let mut most = Duration::ZERO;
    for (director, before) in directors.iter().zip(before) {
        most = most.max(processor_time(director)? - before);
    }
    Ok(100.0 * most.as_secs_f64() / start.elapsed().as_secs_f64())
}

/// Runs a command that changes the configuration, and returns the milliseconds until all directors forward with it.
fn timed_change(cli: &Path, directors: &[Director], args: &[&str]) -> Result<f64> {
    let start = Instant::now();
    // Avoid `run`, because it polls too slowly for this measurement. The command has its own time limit, so it does not
    // need the deadline that `run` sets.
    let socket = ["--socket", &directors[0].admin_socket, "--output", "json"];
    let output = Command::new(cli).args(socket).args(args).output()?;
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    let revision = serde_json::from_slice::<Value>(&output.stdout)?["revision"].take();
    let line = format!("forwarding with a new configuration revision={revision}\n");
    for director in directors {
        // `eventually` polls too slowly for this measurement.
        while !director.log()?.contains(&line) {
            ensure!(
                start.elapsed() < DEADLINE,
                "{} did not apply revision {revision}",
                director.id
            );
            std::thread::sleep(Duration::from_millis(3));
        }
    }
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

/// Changes one weight `count` times in direct succession, and returns the milliseconds that each change took.
fn weight_changes(cli: &Path, directors: &[Director], group: &str, count: u16) -> Result<Vec<f64>> {
    let change = |weight: u16| {
        let args = ["backend", "set", group, "b0", "--weight", &weight.to_string()];
        timed_change(cli, directors, &args)
    };
    (101..101 + count).map(change).collect()
}

#[test]
fn largest_configuration_is_applied_and_forwards() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let directors = &lab.directors;

    let cli = binary("holdfast");
    apply_large(&lab, &cli, LISTENERS)?;

    let last = LISTENERS - 1;
    for b in 0..BACKENDS_PER_GROUP {
        lab.echo(0, FIRST_PORT + last * BACKENDS_PER_GROUP + b)?;
    }
    let to = lab.front(FIRST_PORT + last);
    lab.exchange(to)?.finish()?;

    let group = format!("g{last}");
    weight_changes(&cli, directors, &group, 5)?;
    let stream = Exchange::tcp(lab.client(), to)?;
    timed_change(&cli, directors, &["backend", "set", &group, "b0", "--weight", "0"])?;
    stream.finish()?;
    lab.down()
}

#[test]
#[ignore = "make test-all: needs an idle machine"]
fn largest_configuration_at_most_doubles_idle_cost() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let small = idle_percent(&lab.directors)?;
    apply_large(&lab, &binary("holdfast"), LISTENERS)?;
    let large = idle_percent(&lab.directors)?;
    println!("idle: {large:.1} % of a core, and {small:.1} % with the lab's configuration");
    // One percentage point allows for the resolution of both samples.
    ensure!(large <= 2.0 * small + 1.0, "the idle cost rose from {small:.1} % to {large:.1} %");
    lab.down()
}

/// Compares the programs in `HOLDFAST_BIN_DIR` with those of release 0.3.0 in `HOLDFAST_BASELINE_BIN`.
#[test]
#[ignore = "a benchmark"]
fn changed_weight_is_faster_than_in_release_0_3_0() -> Result<()> {
    let Ok(older) = std::env::var("HOLDFAST_BASELINE_BIN") else {
        holdfast_test_support::skipped("the benchmark that needs HOLDFAST_BASELINE_BIN");
        return Ok(());
    };
    let current = binary("holdfast");
    let current = current.parent().context("the binary's path has no parent")?;
    let mut ratios = Vec::new();
    for groups in [LISTENERS, 1] {
        let measure = |programs: &Path, options: &[&str]| {
            let lab = Lab::up_with_guard(3, 1, 1, options, &programs.join("holdfast-guard"))?;
            let cli = programs.join("holdfast");
            apply_large(&lab, &cli, groups)?;
            let times = weight_changes(&cli, &lab.directors, "g0", 21)?;
            lab.down().map(|()| median(times))
        };
        let before = measure(Path::new(&older), &["--older-bin-dir", &older])?;
        let now = measure(current, &[])?;
        let ratio = now / before;
        println!(
            "groups: {groups}, median {now:.0} ms, release 0.3.0 {before:.0} ms, ratio {ratio:.2}"
        );
        ratios.push(ratio);
    }
    ensure!(ratios.iter().all(|ratio| *ratio <= TARGET_RATIO), "{ratios:.2?}");
    Ok(())
}
