//! Measures a full-NAT listener during a SYN flood: the share of the forged SYNs that reach the backend, and the share
//! of real connections that are served within a second.
//!
//! ```text
//! floods [--rounds MIN-MAX] [--seconds N] [--rate N]      (as root)
//! ```
//!
//! By default, one thread sends as fast as it can. The floods alternate between `syn-cookies = "auto"` and `"always"`.
//! Each flood targets a new listener, so that `auto` must detect every flood from scratch.
//!
//! Half of the real clients have a round trip of 200 ms. The manual's figures are medians of three floods of 10 s.

mod distant;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use distant::{DistantClient, ROUND_TRIP};
use holdfast_tests::prelude::*;
use holdfast_tests::rounds::{Rounds, Summary, print_row};

/// The values of `syn-cookies`, each with the target for the share of forged SYNs that reach the backend.
const SETTINGS: [(&str, &str); 2] = [("auto", "under 1"), ("always", "0")];
/// The time limit for connecting and receiving the echo of one byte.
const LIMIT: Duration = Duration::from_secs(1);
/// The time between two connections of a client.
const INTERVAL: Duration = Duration::from_millis(20);
/// The MSS that identifies forged SYNs at the backend. No real client's SYN arrives with this MSS.
const FORGED_MSS: u16 = 1_440;

struct Arguments {
    rounds: Rounds,
    seconds: u32,
    rate: u32,
}

fn arguments() -> Result<Arguments> {
    let mut parsed = Arguments { rounds: Rounds { min: 5, max: 5 }, seconds: 10, rate: 2_000_000 };
    let mut args = std::env::args().skip(1);
    while let Some(option) = args.next() {
        let value = args.next().with_context(|| format!("{option} needs a value"))?;
        let number =
            || value.parse().with_context(|| format!("{option}: `{value}` is not a number"));
        match option.as_str() {
            "--rounds" => parsed.rounds = Rounds::parse(&value).map_err(anyhow::Error::msg)?,
            "--seconds" => parsed.seconds = number()?,
            "--rate" => parsed.rate = number()?,
            _ => bail!("unknown option {option}; known: --rounds, --seconds, --rate"),
        }
    }
    Ok(parsed)
}

/// The results of one flood.
struct Measurement {
    syns_per_second: f64,
    at_backend_percent: f64,
    /// The percentage of connections that were served, for the near client and for the distant client.
    served_percent: [f64; 2],
}

/// Returns the time that a new connection needs for its first echo.
fn request(netns: &str, vip: SocketAddr) -> Result<Duration> {
    in_netns(netns, || {
        let started = Instant::now();
        let mut stream = TcpStream::connect_timeout(&vip, LIMIT)?;
        stream.set_read_timeout(Some(LIMIT))?;
        stream.write_all(b"?")?;
        stream.read_exact(&mut [0])?;
        Ok(started.elapsed())
    })
}

fn add_listener(lab: &Lab, port: u16, setting: &str) -> Result<SocketAddr> {
    let (cluster, vip) = (Cluster::of(lab), lab.vips[0]);
    let (name, server) = (format!("port-{port}"), format!("{}:{port}", lab.backends[0].addr));
    Echo::start(lab.backend(), server.parse()?)?;
    cluster.holdfast(&format!("group add {name} --health none"))?;
    cluster.holdfast(&format!("backend add {name} b1 {server}"))?;
    cluster.holdfast(&format!(
        "listener add {name} --vip {vip} --port {port} --group {name} --syn-cookies {setting}"
    ))?;
    cluster.wait_until_applied(&[])?;
    Ok(SocketAddr::new(vip, port))
}

fn measure(
    lab: &Lab,
    clients: [&str; 2],
    vip: SocketAddr,
    args: &Arguments,
) -> Result<Measurement> {
    let took = eventually("both clients are served before the flood", TIMEOUT, || {
        request(clients[0], vip).and_then(|_| request(clients[1], vip))
    })?;
    ensure!(took >= 2 * ROUND_TRIP, "the distant client needed only {took:?}");
    let backend = lab.backend();
    let rule = format!("tcp dport {} tcp option maxseg size {FORGED_MSS} counter", vip.port());
    let forged = Filter::add(backend, &rule)?;
    let (output, served) = scope(|threads| {
        let deadline = Duration::from_secs(args.seconds.into()) + TIMEOUT;
        let flood =
            threads.spawn(move || run(&mut lab.syn_flood(vip, args.rate, args.seconds), deadline));
        let is_served = move |netns| request(netns, vip).is_ok_and(|took| took < LIMIT);
        let mut requests = Vec::new();
        while !flood.is_finished() {
            requests.push(clients.map(|netns| threads.spawn(move || is_served(netns))));
            sleep(INTERVAL);
        }
        let served =
            requests.into_iter().map(|pair| pair.map(|t| t.join().expect("a client panicked")));
        (flood.join().expect("the sender panicked"), Vec::from_iter(served))
    });
    let sent: f64 = output?.ok()?.split(' ').next().unwrap_or_default().parse()?;
    let counts = [0, 1].map(|client| served.iter().filter(|pair| pair[client]).count());
    let (at_backend, [near, distant], all) = (forged.packets()?, counts, served.len());
    println!(
        "{at_backend} of {sent} forged SYNs at the backend; {near} of {all} near and {distant} of {all} distant \
         connections served"
    );
    Ok(Measurement {
        syns_per_second: sent / f64::from(args.seconds),
        at_backend_percent: 100.0 * at_backend as f64 / sent,
        served_percent: counts.map(|count| 100.0 * count as f64 / all as f64),
    })
}

fn print((setting, target): (&str, &str), all: &[Measurement]) {
    let row = |what: &str, target, digits, value: fn(&Measurement) -> f64| {
        let what = format!("SYN flood with `{setting}`: {what}");
        print_row(&what, target, Summary::of(all.iter().map(value)), digits);
    };
    row("forged SYNs a second", "", 0, |m| m.syns_per_second);
    row("forged SYNs that reach the backend, %", target, 3, |m| m.at_backend_percent);
    row("connections served within a second, %", "99", 1, |m| m.served_percent[0]);
    row("the same with a round trip of 200 ms, %", "99", 1, |m| m.served_percent[1]);
}

fn main() -> Result<()> {
    let args = arguments()?;
    let lab = Lab::up(3, 1, 3)?;
    let (near, distant) = (&lab.clients[1].netns, &lab.clients[2].netns);
    let delay = DistantClient::connect(&lab, distant)?;
    let (mut results, mut ports) = (SETTINGS.map(|_| Vec::<Measurement>::new()), 9_000..);
    while args.rounds.continues(results[0].len(), || {
        results.iter().all(|all| Summary::of(all.iter().map(|m| m.served_percent[1])).is_narrow())
    }) {
        for (((setting, _), all), port) in SETTINGS.iter().zip(&mut results).zip(&mut ports) {
            let vip = add_listener(&lab, port, setting)?;
            print!("{setting}: ");
            all.push(measure(&lab, [near, distant], vip, &args)?);
        }
    }
    SETTINGS.into_iter().zip(&results).for_each(|(setting, all)| print(setting, all));
    drop(delay);
    lab.down()
}
