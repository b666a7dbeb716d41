//! Runs a cluster with the largest permitted configuration: 1,000 listeners and 10,000 backends. The test checks that
//! the cluster applies it and keeps forwarding, and prints the cost of idling and of a change.

use std::fmt::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::load::median;
use holdfast_tests::{Director, Lab, eventually};

const LISTENERS: u16 = 1_000;
const BACKENDS_PER_GROUP: u16 = 10;
const FIRST_PORT: u16 = 10_000;
const DEADLINE: Duration = Duration::from_secs(120);

/// The time over which processor use is measured.
const SAMPLE: Duration = Duration::from_secs(5);

/// A cluster file in which each listener has its own group.
fn cluster_file(pool: &str, vip: &str, server: &str) -> Result<String> {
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
    Ok(text)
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
fn timed_change(lab: &Lab, directors: &[Director], args: &[&str]) -> Result<f64> {
    let start = Instant::now();
    let revision = lab.query(&directors[0], args)?["revision"].clone();
    let line = format!("forwarding with a new configuration revision={revision}\n");
    for director in directors {
        let log = Path::new(&director.admin_socket).with_file_name("holdfastd.log");
        // `eventually` polls too slowly for this measurement.
        while !std::fs::read_to_string(&log)?.contains(&line) {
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

#[test]
fn largest_configuration_is_applied_and_forwards() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let directors = lab.directors()?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, server) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let small_idle = idle_percent(&directors)?;

    let pool = lab.query(&directors[0], &["config", "show"])?["spec"]["lip_pool"].to_string();
    let file = lab.dir().join("large.toml");
    std::fs::write(&file, cluster_file(&pool, &vip, &server)?)?;
    let path = file.to_str().context("the path is not UTF-8")?;
    timed_change(
        &lab,
        &directors,
        &["apply", "-f", path, "--force", "replace the lab's listeners"],
    )?;
    lab.wait_until_settled(&directors[0], DEADLINE)?;

    let last = LISTENERS - 1;
    for b in 0..BACKENDS_PER_GROUP {
        let port = FIRST_PORT + last * BACKENDS_PER_GROUP + b;
        Echo::start(&backend, SocketAddr::new(server.parse()?, port))?;
    }
    let to = SocketAddr::new(vip.parse()?, FIRST_PORT + last);
    eventually("the last listener forwards", DEADLINE, || Exchange::tcp(&client, to)?.finish())?;
    let large_idle = idle_percent(&directors)?;

    let group = format!("g{last}");
    let mut times = Vec::new();
    for weight in ["101", "102", "103", "104", "105"] {
        times.push(timed_change(
            &lab,
            &directors,
            &["backend", "set", &group, "b0", "--weight", weight],
        )?);
    }
    let stream = Exchange::tcp(&client, to)?;
    timed_change(&lab, &directors, &["backend", "set", &group, "b0", "--weight", "0"])?;
    stream.finish()?;
    println!(
        "idle: {large_idle:.1} % of a core, {:.1} times the {small_idle:.1} % with the lab's configuration",
        large_idle / small_idle
    );
    println!("one changed weight: median {:.0} ms of {times:.0?}", median(times.clone()));
    lab.down()
}
