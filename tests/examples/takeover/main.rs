//! Measures the latency of a failover. When a session moves to another director, this is the time that the session's
//! first packet takes through the new director.
//!
//! ```text
//! takeover [--rounds N] [--packets N]      (as root)
//! ```
//!
//! The lab has four otherwise idle directors with the real daemons. Sessions are opened through one director, and each
//! session's next packet is sent to another director, as a router does after its paths have changed. The kernel
//! timestamps that packet in both directions on the router's end of the director's link.
//!
//! A young session is a session that has not been replicated yet, and a witness is a director that keeps a copy of it
//! in memory until then. Two cases are measured:
//!
//! - *known*: the session was replicated long ago, so every director has it in its shared session table (L2).
//! - *queried*: the session is a few hundred milliseconds old and the director is not one of its witnesses, so the
//!   director must ask the witnesses for the session (a query).
//!
//! Each round also measures two baselines. *bare* is a packet's time through a bare AF_XDP forwarder (one process, no
//! lookups). *round trip* is a datagram's round trip between two threads on two directors' machines. All threads go to
//! sleep between packets, so the times include waking up.
//!
//! After an interrupted run, `holdfast-chaos lab down --stale` removes the lab.

mod baseline;
mod hop;
mod load;
mod segment;
mod sessions;
mod tap;

use std::process::Command;
use std::time::{Duration, Instant};

use baseline::BareForwarder;
use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::witness::WitnessTable;
use holdfast_tests::load::median;
use holdfast_tests::prelude::*;
use load::{Load, MAX_OTHER_LOAD};
use sessions::{Opener, Session};
use tap::Tap;

/// Number of directors: one that opens a session, the session's two witnesses, and one that does not have the session.
const DIRECTORS: usize = 4;
/// The number of young sessions per batch. It is small enough that the last session is still young when it is measured.
const YOUNG_SESSIONS_PER_BATCH: usize = 64;
/// The minimum age at which a young session is measured.
const YOUNG_AGE: Duration = Duration::from_millis(120);
/// The minimum age at which a replicated session is measured. It covers the `replicate-after` delay (3 s), plus the
/// time for all directors to apply the session.
const REPLICATED_AGE: Duration = Duration::from_secs(6);
/// The latency targets.
const KNOWN_P50_US: f64 = 50.0;
const QUERIED_P99_US: f64 = 2_000.0;

/// A director's link and metrics address.
struct Director {
    tap: Tap,
    metrics: String,
}

struct Bench {
    lab: Lab,
    router: String,
    directors: Vec<Director>,
    namespaces: Vec<String>,
    opener: Opener,
    bare: BareForwarder,
}

/// The measured times of one case, in nanoseconds, from one round or from all rounds.
struct Times(Vec<u64>);

impl Times {
    fn sorted(mut times: Vec<u64>) -> Times {
        times.sort_unstable();
        Times(times)
    }

    /// A quantile in microseconds.
    fn us(&self, fraction: f64) -> f64 {
        let last = self.0.len().saturating_sub(1) as f64;
        self.0.get((last * fraction) as usize).map_or(f64::NAN, |ns| *ns as f64 / 1e3)
    }
}

/// The results of one round.
struct Round {
    bare: Times,
    known: Times,
    round_trip: Times,
    queried: Times,
    /// The number of packets in the *known* case that caused a query although their sessions should have been known.
    unknown: u64,
    other_load: f64,
}

/// The hardware address of the machine in a namespace.
fn machine_mac(netns: &str) -> Result<[u8; 6]> {
    let mut ip = Command::new("ip");
    let argv = ["-n", netns, "-j", "link", "show", "data0"];
    let text = run(ip.args(argv), Duration::from_secs(10))?.ok()?;
    let links: serde_json::Value = serde_json::from_str(&text)?;
    let text = links[0]["address"].as_str().context("data0 has no address")?;
    let octets: Vec<u8> =
        text.split(':').map(|o| u8::from_str_radix(o, 16)).collect::<Result<_, _>>()?;
    octets.try_into().map_err(|_| anyhow::anyhow!("{text} is not a MAC address"))
}

impl Bench {
    fn start() -> Result<Bench> {
        let lab = Lab::up(DIRECTORS as u32, 3, 1)?;
        let router = lab.router().to_owned();
        let mut ip = Command::new("ip");
        // Discard replies to the synthetic clients. The taps (raw sockets on the router's links) capture the replies
        // before they are routed.
        let argv = ["-n", &router, "route", "add", "blackhole", "10.90.0.0/16"];
        run(ip.args(argv), Duration::from_secs(10))?.ok()?;
        let (mut directors, mut namespaces) = (Vec::new(), Vec::new());
        for director in &lab.directors {
            let mac = machine_mac(&director.netns)?;
            let tap = holdfast_tests::in_netns(&router, || Tap::open(&director.id, mac))?;
            directors.push(Director { tap, metrics: director.metrics.clone() });
            namespaces.push(director.netns.clone());
        }
        let opener = Opener::new(format!("{}:{ECHO_PORT}", lab.vips[0]).parse()?);
        let bare = BareForwarder::start(&lab, &router)?;
        Ok(Bench { lab, router, directors, namespaces, opener, bare })
    }

    /// The total number of queries that the directors have sent.
    fn queries(&self) -> Result<u64> {
        let mut sum = 0;
        for director in &self.directors {
            let mut curl = command_in(&self.router, "curl");
            curl.args(["-sS", "--fail", &director.metrics]);
            let text = run(&mut curl, Duration::from_secs(10))?.ok()?;
            let mut values =
                text.lines().filter_map(|l| l.strip_prefix(QUERIES_METRIC)?.trim().parse().ok());
            sum += values.next().unwrap_or(0u64);
        }
        Ok(sum)
    }

    /// Sends each session's next packet to another director that is not one of the session's witnesses, and then resets
    /// the session. Returns the packets' forwarding times in nanoseconds.
    fn measure_moved(&self, from: usize, sessions: &[Session]) -> Result<Vec<u64>> {
        let id = |n: usize| DirectorId(n as u32 + 1);
        let witnesses = WitnessTable::from_directors((0..DIRECTORS).map(id));
        let mut times = Vec::with_capacity(sessions.len());
        for (to, director) in self.directors.iter().enumerate().filter(|(to, _)| *to != from) {
            let is_not_witness = |session: &&Session| {
                let bucket = Bucket::of_local_port(session.local_port());
                witnesses.witnesses(bucket, id(from)).all(|witness| witness != id(to))
            };
            let sessions: Vec<&Session> = sessions.iter().filter(is_not_witness).collect();
            let probes: Vec<_> = sessions.iter().map(|s| s.probe(&director.tap)).collect();
            times.extend(hop::measure(&director.tap, &probes)?);
            for session in sessions {
                session.reset(&director.tap)?;
                session.reset(&self.directors[from].tap)?;
            }
        }
        Ok(times)
    }

    fn round(&mut self, number: usize, packets: usize) -> Result<Round> {
        let load = Load::now();
        let from = number % DIRECTORS;
        let opened = Instant::now();
        let replicated = self.opener.open(&self.directors[from].tap, packets)?;
        let bare = self.bare.measure(packets)?;
        let round_trip = baseline::round_trips(&self.namespaces[0], &self.namespaces[1], packets)?;
        let mut queried = Vec::with_capacity(packets);
        let before = self.queries()?;
        while queried.len() < packets {
            let young = self.opener.open(&self.directors[from].tap, YOUNG_SESSIONS_PER_BATCH)?;
            std::thread::sleep(YOUNG_AGE);
            let times = self.measure_moved(from, &young)?;
            ensure!(!times.is_empty(), "the other directors forwarded no packets");
            queried.extend(times);
        }
        let queries = self.queries()? - before;
        ensure!(
            queries * 100 >= 99 * queried.len() as u64,
            "only {queries} of {} young sessions caused a query",
            queried.len()
        );
        std::thread::sleep(REPLICATED_AGE.saturating_sub(opened.elapsed()));
        let before = self.queries()?;
        let known = self.measure_moved(from, &replicated)?;
        let unknown = self.queries()? - before;
        ensure!(
            known.len() * 100 > packets * 99,
            "only {} of {packets} packets were forwarded",
            known.len()
        );
        Ok(Round {
            bare: Times::sorted(bare),
            known: Times::sorted(known),
            round_trip: Times::sorted(round_trip),
            queried: Times::sorted(queried),
            unknown,
            other_load: load.other_load(),
        })
    }
}

/// Port of the lab's echo listener.
const ECHO_PORT: u16 = 7001;
/// The metric that counts queries.
const QUERIES_METRIC: &str = "holdfast_misses_total{result=\"asked\"}";

fn options() -> Result<(usize, usize)> {
    let (mut rounds, mut packets) = (5, 2_000);
    let mut args = std::env::args().skip(1);
    while let Some(option) = args.next() {
        let value = args.next().with_context(|| format!("{option} needs a value"))?;
        let number =
            || value.parse().with_context(|| format!("{option}: `{value}` is not a number"));
        match option.as_str() {
            "--rounds" => rounds = number()?,
            "--packets" => packets = number()?,
            _ => bail!("unknown option {option}; known: --rounds, --packets"),
        }
    }
    ensure!(rounds > 0 && (1..=5_000).contains(&packets), "--packets: 1 to 5000 per round");
    Ok((rounds, packets))
}

/// Selects the times of one case from a round.
type Case = fn(&Round) -> &Times;
const BARE: Case = |round| &round.bare;
const KNOWN: Case = |round| &round.known;
const ROUND_TRIP: Case = |round| &round.round_trip;
const QUERIED: Case = |round| &round.queried;

/// Prints three quantiles of each case.
fn print(label: &str, quantile: impl Fn(Case, f64) -> f64) {
    let columns = [BARE, KNOWN, ROUND_TRIP, QUERIED].map(|case| {
        format!(
            "{:>7.1} {:>7.1} {:>7.1}",
            quantile(case, 0.5),
            quantile(case, 0.9),
            quantile(case, 0.99)
        )
    });
    println!("{label:<6} {}", columns.join("   "));
}

fn main() -> Result<()> {
    let (rounds, packets) = options()?;
    let mut bench = Bench::start()?;
    println!(
        "{DIRECTORS} directors, {packets} packets per case and round, microseconds: p50 p90 p99"
    );
    println!(
        "round          bare                  known (L2)          round trip                 queried"
    );
    let mut done: Vec<Round> = Vec::new();
    for number in 1..=rounds {
        let round = bench.round(number, packets)?;
        print(&number.to_string(), |case, fraction| case(&round).us(fraction));
        if round.unknown > 0 {
            println!("       {} of {packets} replicated sessions caused a query", round.unknown);
        }
        done.push(round);
    }
    let median_of =
        |case: Case, fraction: f64| median(done.iter().map(|r| case(r).us(fraction)).collect());
    print("median", median_of);
    let (known, queried) = (median_of(KNOWN, 0.5), median_of(QUERIED, 0.99));
    println!(
        "known: {known:.1} us, {:.2} times the bare hop (target: p50 under {KNOWN_P50_US:.0} us); \
         queried: {queried:.0} us, {:.1} times the round trip (target: p99 under {QUERIED_P99_US:.0} us)",
        known / median_of(BARE, 0.5),
        queried / median_of(ROUND_TRIP, 0.99),
    );
    let other_load = median(done.iter().map(|r| r.other_load).collect());
    if other_load > MAX_OTHER_LOAD {
        println!("unreliable: other processes used {:.0}% of the CPU time", other_load * 100.0);
    }
    bench.lab.down()
}
