//! Runs a cluster with the largest permitted configuration: 1,000 listeners and 10,000 backends. The test checks that
//! the cluster applies it and keeps forwarding. A benchmark limits the cost of an idle cluster.
//!
//! The manual's figure for an idle daemon covers five seconds, and is 1.2 times its use with the lab's few listeners.
//! The time of a change is the median of 21, from the start of `holdfast backend set --weight` until all three
//! directors use the new weight. Only that item is replicated, but each director builds new forwarding tables that list
//! all backends.

use std::fmt::Write;
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;

const LISTENERS: u16 = 1_000;
const BACKENDS_PER_GROUP: u16 = 10;
const FIRST_PORT: u16 = 10_000;
const DEADLINE: Duration = Duration::from_secs(120);

/// The time over which processor use is measured.
const SAMPLE: Duration = Duration::from_secs(5);

/// Applies a configuration in which each listener has its own group.
fn apply_large(lab: &Lab) -> Result<()> {
    let directors = &lab.directors;
    let (vip, server) = (lab.spare_vips[0], lab.backends[0].addr);
    let pool = &directors[0].holdfast("config show")?["spec"]["lip_pool"];
    let mut text = format!("kind = \"cluster\"\nlip-pool = {pool}\n");
    for n in 0..LISTENERS {
        let port = FIRST_PORT + n;
        writeln!(
            text,
            "[[listener]]\nname = \"l{n}\"\nvip = \"{vip}\"\nport = {port}\ngroup = \"g{n}\""
        )?;
        writeln!(text, "[[group]]\nname = \"g{n}\"\nhealth = {{ type = \"none\" }}")?;
        for b in 0..BACKENDS_PER_GROUP {
            let port = FIRST_PORT + n * BACKENDS_PER_GROUP + b;
            writeln!(text, "[[group.backend]]\nname = \"b{b}\"\naddress = \"{server}:{port}\"")?;
        }
    }
    let path = lab.write("large.toml", text)?;
    change(directors, &format!("apply -f {path} --force replacement"))?;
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

/// Runs a command that changes the configuration, and waits until all directors forward with it.
fn change(directors: &[Director], line: &str) -> Result<()> {
    let revision = directors[0].holdfast(line)?["revision"].take();
    let line = format!("forwarding with a new configuration revision={revision}\n");
    for director in directors {
        let what = format!("{} applies revision {revision}", director.id);
        until(&what, DEADLINE, || Ok(director.log()?.contains(&line)))?;
    }
    Ok(())
}

#[test]
fn largest_configuration_is_applied_and_forwards() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &[])?;
    let directors = &lab.directors;

    apply_large(&lab)?;

    let last = LISTENERS - 1;
    for b in 0..BACKENDS_PER_GROUP {
        lab.echo(0, FIRST_PORT + last * BACKENDS_PER_GROUP + b)?;
    }
    let to = lab.front(FIRST_PORT + last);
    lab.exchange(to)?.finish()?;

    let group = format!("g{last}");
    for weight in 101..=105 {
        change(directors, &format!("backend set {group} b0 --weight {weight}"))?;
    }
    let stream = Exchange::tcp(lab.client(), to)?;
    change(directors, &format!("backend set {group} b0 --weight 0"))?;
    stream.finish()?;
    lab.down()
}

#[test]
#[ignore = "make test-all: needs an idle machine"]
fn largest_configuration_at_most_doubles_idle_cost() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let small = idle_percent(&lab.directors)?;
    apply_large(&lab)?;
    let large = idle_percent(&lab.directors)?;
    println!("idle: {large:.1} % of a core, and {small:.1} % with the lab's configuration");
    // One percentage point allows for the resolution of both samples.
    ensure!(large <= 2.0 * small + 1.0, "the idle cost rose from {small:.1} % to {large:.1} %");
    lab.down()
}
