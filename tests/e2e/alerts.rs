//! Tests the shipped alert rules in a real Prometheus against the clients' own count. If over 5 % of the clients fail,
//! exactly one critical alert fires. Otherwise none fires, except for a lost majority or lost protection.

use std::net::TcpStream;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;

use crate::prometheus::Prometheus;

const PORT: u16 = 9000;
const CHECK_PORT: u16 = 9001;
const LIP_POOL: &str = "198.51.100.0/26";
/// The time within which failing clients must raise an alert.
const PAGE_DEADLINE: Duration = Duration::from_secs(60);
/// How long a fault is watched. The slowest critical alert needs a minute after the fault's detection.
const WATCH: Duration = Duration::from_secs(90);

const FAILING: &[&str] = &["HoldfastClientsFailing"];

/// A lab with a listener in front of three backends. The health checks use a port of their own.
struct Site<'l> {
    lab: &'l Lab,
    cluster: Cluster<'l>,
    prometheus: Prometheus,
    /// The connections that clients keep open.
    held: Vec<TcpStream>,
}

impl<'l> Site<'l> {
    fn new(lab: &'l Lab) -> Result<Site<'l>> {
        let mut backends = Vec::new();
        for index in 0..3 {
            backends.push(lab.echo(index, PORT)?);
            lab.echo(index, CHECK_PORT)?;
        }
        lab.add_group("pages", &format!("--health-port {CHECK_PORT}"), &backends)?;
        lab.add_listener("pages", lab.front(PORT), "")?;
        let (cluster, prometheus) = (Cluster::of(lab), Prometheus::of(lab)?);
        cluster.wait_until_served()?;
        lab.settle()?;
        until("all directors report the listener as served", TIMEOUT, || {
            let served = prometheus.query("holdfast_served{listener='pages'} == 1")?;
            Ok(served.len() == lab.directors.len())
        })?;
        Ok(Site { lab, cluster, prometheus, held: Vec::new() })
    }

    /// The names of the matching alerts that have ever fired, with an entry for each set of labels.
    fn fired(&self, matchers: &str) -> Result<Vec<String>> {
        let query = format!("max_over_time(ALERTS{{alertstate='firing',{matchers}}}[1h])");
        let name = |(labels, _): (Value, f64)| labels["alertname"].as_str().map(str::to_owned);
        Ok(self.prometheus.query(&query)?.into_iter().filter_map(name).collect())
    }

    fn pages(&self) -> Result<Vec<String>> {
        self.fired("severity='critical'")
    }

    fn wait_for_page(&self) -> Result<()> {
        until("a critical alert fires", PAGE_DEADLINE, || Ok(!self.pages()?.is_empty()))
    }

    /// Rejects the packets for a port on the first `backends` backends.
    fn close_port(&self, backends: usize, port: u16) -> Result<()> {
        let rule = format!("tcp dport {port} reject with tcp reset");
        self.lab.backends[..backends].iter().try_for_each(|b| net::filter(&b.netns, "input", &rule))
    }

    fn refuse_a_third(&mut self) -> Result<()> {
        self.lab.holdfast("listener set pages --retries 0")?;
        self.close_port(1, PORT)
    }

    fn close_all_backends(&mut self) -> Result<()> {
        self.close_port(3, CHECK_PORT)
    }

    fn kill(&mut self, names: &[&str]) -> Result<()> {
        names.iter().try_for_each(|name| self.cluster.kill(name).map(drop))
    }

    fn edit_router(&self, right: &str, wrong: &str) -> Result<()> {
        let before = self.lab.configure_router(|text| text.replace(right, wrong))?;
        ensure_contains(before, &[right])
    }
}

/// Opens 20 connections a second while `action` runs. Returns the share of them that got no echo within 3 s.
fn failed_share(lab: &Lab, action: impl FnOnce() -> Result<()>) -> Result<f64> {
    let (client, front) = (lab.client(), lab.front(PORT));
    let (running, stop) = channel::<()>();
    std::thread::scope(|scope| {
        let clients = scope.spawn(move || {
            let attempt = move || net::connect_echo(client, front, Duration::from_secs(3)).is_err();
            let mut attempts = Vec::new();
            while stop.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout) {
                attempts.push(scope.spawn(attempt));
            }
            let total = attempts.len() as f64;
            let results = attempts.into_iter().map(|attempt| attempt.join().unwrap_or(true));
            results.filter(|has_failed| *has_failed).count() as f64 / total
        });
        let result = action();
        drop(running);
        result.map(|()| clients.join().expect("the clients' thread panicked"))
    })
}

#[test]
fn crash_only_warns_and_refused_clients_page_once() -> Result<()> {
    let lab = Lab::serving(3, 3, 1, &["--prometheus"])?;
    let mut site = Site::new(&lab)?;
    let share = failed_share(&lab, || {
        site.kill(&["d3"])?;
        until("the crash raises one warning", 2 * PAGE_DEADLINE, || {
            Ok(site.fired("severity='warning',kind='director_down',subject='d3'")?.len() == 1)
        })
    })?;
    let pages = site.pages()?;
    ensure!(share <= 0.05 && pages.is_empty(), "{share} failed, and {pages:?} fired");

    site.refuse_a_third()?;
    let share = failed_share(&lab, || site.wait_for_page())?;
    let pages = site.pages()?;
    ensure!(share > 0.05 && pages == FAILING, "{share} failed, and {pages:?} fired");
    drop(site);
    lab.down()
}

/// A fault or a planned change.
struct Case {
    name: &'static str,
    /// The critical alerts that must fire.
    pages: &'static [&'static str],
    inject: fn(&mut Site<'_>) -> Result<()>,
}

impl Case {
    fn run(&self, fails_clients: bool) -> Result<()> {
        let lab = Lab::serving(3, 3, 1, &["--prometheus"])?;
        let mut site = Site::new(&lab)?;
        let share = failed_share(&lab, || {
            (self.inject)(&mut site)?;
            let started = Instant::now();
            if fails_clients {
                site.wait_for_page()?;
                println!("{}: paged after {:.0?}", self.name, started.elapsed());
            }
            until("the fault has been watched", 2 * WATCH, || Ok(started.elapsed() >= WATCH))
        })?;
        let pages = site.pages()?;
        let warnings = site.prometheus.query("ALERTS{alertstate='firing',severity='warning'}")?;
        let describe =
            |(labels, _): &(Value, f64)| format!("{} {}", labels["kind"], labels["subject"]);
        let warnings = Vec::from_iter(warnings.iter().map(describe)).join(", ");
        let result = format!("{share:.3} failed, and {pages:?} fired; warnings: {warnings}");
        println!("{}: {result}", self.name);
        ensure!((share > 0.05) == fails_clients && pages == self.pages, "{result}");
        ensure!(!self.name.starts_with("planned") || site.fired("")?.is_empty(), "{result}");
        drop(site);
        lab.down()
    }
}

/// Runs each case in a lab of its own, and three labs at a time.
fn run_all(cases: &[Case], fails_clients: bool) -> Result<()> {
    let mut errors = Vec::new();
    for cases in cases.chunks(3) {
        let results = concurrently(cases, |case| Ok(case.run(fails_clients).context(case.name)))?;
        errors.extend(results.into_iter().filter_map(Result::err).map(|e| format!("{e:#}")));
    }
    ensure!(errors.is_empty(), "{errors:#?}");
    Ok(())
}

#[test]
#[ignore = "make test-all: watches each fault for 90 s"]
fn failing_clients_page_exactly_once() -> Result<()> {
    let case = |name, inject| Case { name, pages: FAILING, inject };
    let cases = [
        case("one backend refuses, but passes its check", |site| site.refuse_a_third()),
        case("all backends are unhealthy", |site| site.close_all_backends()),
        case("all backends are full", |site| {
            let front = site.lab.front(PORT);
            while site.held.len() < 60 {
                site.held.push(net::connect_echo(site.lab.client(), front, TIMEOUT)?);
            }
            let limit =
                |n| site.lab.holdfast(&format!("backend set pages b{n} --max-connections 1"));
            (1..=3).try_for_each(|n| limit(n).map(drop))
        }),
        case("all BGP sessions are down", |site| site.edit_router(".2 as 65100", ".2 as 65199")),
        case("the router rejects the routes", |site| {
            site.edit_router("import filter from_directors;", "import none;")
        }),
        case("the router drops the backends' replies", |site| {
            net::filter(site.lab.router(), "forward", &format!("ip daddr {LIP_POOL} drop"))
        }),
        case("the backends and the majority are lost", |site| {
            site.close_port(3, PORT)?;
            site.kill(&["d2", "d3"])
        }),
        Case {
            name: "all directors crash",
            pages: &["HoldfastNotScraped"],
            inject: |site| site.kill(&["d1", "d2", "d3"]),
        },
    ];
    run_all(&cases, true)
}

#[test]
#[ignore = "make test-all: watches each fault for 90 s"]
fn served_clients_page_only_for_lost_redundancy() -> Result<()> {
    let case = |name, inject| Case { name, pages: &[], inject };
    let cases = [
        case("a director crashes", |site| site.kill(&["d3"])),
        case("a director is cut off from its peers", |site| {
            let rules = "iifname d3 meta l4proto udp drop; oifname d3 meta l4proto udp drop";
            net::filter(site.lab.router(), "forward", rules)
        }),
        case("one BGP session is down", |site| {
            site.edit_router("10.71.3.2 as 65100", "10.71.3.2 as 65199")
        }),
        case("one backend fails", |site| {
            net::filter(site.lab.backend(), "input", "meta l4proto tcp reject with tcp reset")
        }),
        case("one backend refuses, and its clients are retried", |site| site.close_port(1, PORT)),
        case("planned: a drained director is switched off", |site| {
            site.lab.holdfast("node drain d3")?;
            site.cluster.stop("d3").map(drop)
        }),
        case("planned: a VIP is added", |site| {
            let vip = site.lab.spare_vips[1];
            let line = format!("listener add more --vip {vip} --port {PORT} --group pages");
            site.lab.holdfast(&line).map(drop)
        }),
        Case {
            name: "the majority is lost",
            pages: &["HoldfastNoQuorum"],
            inject: |site| site.kill(&["d2", "d3"]),
        },
    ];
    run_all(&cases, false)
}
