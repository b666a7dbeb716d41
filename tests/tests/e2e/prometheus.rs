//! Tests that the directors' counters, as scraped by a real Prometheus, agree with the traffic that clients have sent.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Background, Lab, eventually, run, web};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);
const REQUESTS: u64 = 200;

/// Queries Prometheus for the value of an expression that yields a single sample.
fn query_value(lab: &Lab, netns: &str, expression: &str) -> Result<f64> {
    let url = "http://127.0.0.1:9090/api/v1/query";
    let body = web::get(lab.command_in(netns, "curl"), url, &[&format!("query={expression}")])?;
    let answer: Value = serde_json::from_str(&body)?;
    let value = answer["data"]["result"][0]["value"][1].as_str();
    Ok(value.with_context(|| format!("{expression} gave {answer}"))?.parse()?)
}

#[test]
fn scraped_counters_match_client_traffic() -> Result<()> {
    let lab = Lab::up(3, 1, 1)?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let (vip, addr) = (lab.text("/spare_vips/0")?, lab.text("/backends/0/addr")?);
    let router = lab.text("/routers/0/netns")?;
    let directors = lab.directors()?;

    let config = lab.dir().join("prometheus.yml");
    let targets: Vec<String> = directors
        .iter()
        .map(|d| {
            let host = d.metrics.trim_start_matches("http://");
            format!("'{}'", host.split('/').next().unwrap_or(host))
        })
        .collect();
    fs::write(
        &config,
        format!(
            "global: {{ scrape_interval: 1s }}\nscrape_configs:\n  - job_name: holdfast\n    \
             static_configs: [ {{ targets: [{}] }} ]\n",
            targets.join(", ")
        ),
    )?;
    let mut command = lab.command_in(&router, "prometheus");
    command
        .arg(format!("--config.file={}", config.display()))
        .arg(format!("--storage.tsdb.path={}", lab.dir().join("tsdb").display()))
        .arg("--web.listen-address=127.0.0.1:9090");
    let _prometheus = Background::start(&mut command)?;
    eventually("all directors are scraped", TIMEOUT, || {
        let up = query_value(&lab, &router, "sum(up{job=\"holdfast\"})")?;
        ensure!(up == directors.len() as f64, "{up} directors are up");
        Ok(())
    })?;

    let www = lab.dir().join("www");
    fs::create_dir(&www)?;
    fs::write(www.join("page"), vec![b'x'; 20_000])?;
    let _server = web::nginx(&lab, &backend, &www, &format!("{addr}:8000"), "")?;
    let first = &directors[0];
    lab.holdfast(first, &["group", "add", "pages"])?.ok()?;
    lab.holdfast(first, &["backend", "add", "pages", "b1", &format!("{addr}:8000")])?.ok()?;
    let listener = [
        "listener",
        "add",
        "pages",
        "--vip",
        &vip,
        "--port",
        "80",
        "--protocol",
        "tcp",
        "--group",
        "pages",
    ];
    lab.holdfast(first, &listener)?.ok()?;
    let fetch = |times: u64| -> Result<u64> {
        let mut curl = lab.command_in(&client, "curl");
        curl.args([
            "-sS",
            "--no-keepalive",
            "-H",
            "Connection: close",
            "-w",
            "%{http_code}\n",
            "-o",
            "/dev/null",
        ])
        .arg(format!("http://{vip}/page?[1-{times}]"));
        let text = run(&mut curl, Duration::from_secs(60))?.ok()?;
        Ok(text.lines().filter(|l| l.ends_with("200")).count() as u64)
    };
    let mut served = 0;
    eventually("the page is served", TIMEOUT, || {
        served += fetch(1)?;
        ensure!(served == 1, "the page was not served");
        Ok(())
    })?;

    // Directors publish their counters asynchronously and Prometheus scrapes once a second, so wait for the expected
    // value. Waiting cannot hide a count that is too high, because counters never decrease.
    let sum_metric = |metric: &str, labels: &str| -> Result<f64> {
        query_value(&lab, &router, &format!("sum({metric}{{{labels}}})"))
    };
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
        Ok(())
    })?;
    lab.down()
}
