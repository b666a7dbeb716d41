//! Tests that the directors' counters, as scraped by a real Prometheus, agree with the traffic that clients have sent.

use std::process::Command;
use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const REQUESTS: u64 = 200;

/// A client for the Prometheus server that a lab runs with `--prometheus`.
pub struct Prometheus {
    pub address: String,
}

impl Prometheus {
    pub fn of(lab: &Lab) -> Result<Prometheus> {
        let parts = lab.consoles.as_ref().and_then(|url| url.split_once("/consoles/"));
        Ok(Prometheus { address: parts.context("the lab has no Prometheus")?.0.to_owned() })
    }

    /// Runs a query and returns the labels and the value of each series.
    pub fn query(&self, query: &str) -> Result<Vec<(Value, f64)>> {
        let url = format!("{}/api/v1/query", self.address);
        let answer: Value =
            web::get(Command::new("curl"), &url, &[&format!("query={query}")])?.parse()?;
        let read = |entry: &Value| {
            let value = entry["value"][1].as_str().context("a series has no value")?;
            Ok((entry["metric"].clone(), value.parse()?))
        };
        answer["data"]["result"].as_array().context("no result")?.iter().map(read).collect()
    }
}

/// Invariant: The reported counters agree with what clients observe.
#[test]
fn scraped_counters_match_client_traffic() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--prometheus"])?;
    let prometheus = Prometheus::of(&lab)?;
    let sum_metric = |metric: &str, labels: &str| -> Result<f64> {
        let query = format!("sum({metric}{{{labels}}})");
        Ok(prometheus.query(&query)?.pop().context(query)?.1)
    };
    until("all directors are scraped", TIMEOUT, || Ok(sum_metric("up", "job='holdfast'")? == 3.0))?;

    lab.write("page", [b'x'; 20_000])?;
    let _server = web::nginx(&lab, lab.backend(), lab.dir(), "8000", "")?;
    lab.listen("pages", lab.front(80), lab.server(0, 8000), "")?;
    let fetch = |times: u64| -> Result<u64> {
        let curl =
            "curl -sS --no-keepalive -H 'Connection: close' -w '%{http_code}\n' -o /dev/null";
        let text =
            run_in(lab.client(), &format!("{curl} http://{}/page?[1-{times}]", lab.front(80)))?;
        Ok(text.lines().filter(|l| l.ends_with("200")).count() as u64)
    };
    Cluster::of(&lab).wait_until_served()?;
    ensure!(fetch(1)? == 1, "the page was not served");

    // Directors publish their counters asynchronously and Prometheus scrapes once a second, so wait for the expected
    // value. Waiting cannot hide a count that is too high, because counters never decrease.
    let opened = || sum_metric("holdfast_sessions_opened_total", "protocol=\"tcp\"");
    let bytes = || sum_metric("holdfast_bytes_total", "direction=\"to_client\"");
    let body = 20_000.0;
    eventually("the first page is counted", TIMEOUT, || {
        let (sessions, bytes) = (opened()?, bytes()?);
        ensure!(sessions >= 1.0 && bytes > body, "{sessions} sessions, {bytes} bytes");
        Ok(())
    })?;
    let (sessions_before, bytes_before) = (opened()?, bytes()?);
    ensure!(fetch(REQUESTS)? == REQUESTS, "a request failed");
    let requests = REQUESTS as f64;
    eventually("every request is counted", TIMEOUT, || {
        let (sessions, bytes) = (opened()? - sessions_before, bytes()? - bytes_before);
        ensure!(sessions == requests, "{sessions} sessions for {requests} requests");
        ensure!(
            bytes > body * requests && bytes < body * requests * 1.2,
            "clients got {} bytes, directors counted {bytes}",
            body * requests
        );
        Ok(())
    })?;
    // Only one listener and one backend have carried traffic, so the counters of each must equal the cluster's totals.
    eventually("listener and backend have carried everything", TIMEOUT, || {
        let all = (opened()?, bytes()?);
        for (scope, labels) in [("listener", "listener=\"pages\""), ("backend", "backend=\"b1\"")] {
            let scope_total = |counter: &str, extra_labels: &str| {
                sum_metric(
                    &format!("holdfast_{scope}_{counter}_total"),
                    &format!("{labels}{extra_labels}"),
                )
            };
            let totals =
                (scope_total("sessions_opened", "")?, scope_total("bytes", ",from=\"backend\"")?);
            ensure!(totals == all, "{scope}: {totals:?} of {all:?}");
        }
        let connects = sum_metric("holdfast_backend_connects_total", "backend=\"b1\"")?;
        ensure!(connects == all.0, "{connects} connection times for {} sessions", all.0);
        Ok(())
    })?;
    lab.down()
}
