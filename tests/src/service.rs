//! Adds listeners and backends to a lab, and finds the directors that forward their connections.

use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::lab::{Director, Lab};
use crate::run::run;
use crate::web;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the director that forwards a client's packets, according to the CLI. Fails if the session is not replicated
/// yet.
pub fn session_owner(lab: &Lab, client: &str) -> Result<Director> {
    let directors = lab.directors()?;
    let first = directors.first().context("the lab has no directors")?;
    let list = lab.query(first, &["session", "list", "--client", client])?;
    let entry = list["sessions"].get(0).with_context(|| format!("no session of {client}"))?;
    if entry["replicated"] != serde_json::Value::Bool(true) {
        bail!("the session of {client} is not replicated yet");
    }
    let name = entry["director"].as_str().context("the session has no director")?;
    directors
        .iter()
        .find(|d| d.id == name)
        .cloned()
        .with_context(|| format!("the lab has no director {name}"))
}

/// Adds a backend group with one backend, and a listener for that group, as an operator would.
pub fn listen(lab: &Lab, name: &str, vip: &str, port: &str, backend: &str) -> Result<()> {
    listen_with(lab, name, vip, port, backend, &[])
}

/// Like [`listen`], but passes further options to `listener add`.
pub fn listen_with(
    lab: &Lab,
    name: &str,
    vip: &str,
    port: &str,
    backend: &str,
    options: &[&str],
) -> Result<()> {
    let directors = lab.directors()?;
    let director = &directors[0];
    lab.holdfast(director, &["group", "add", name])?.ok()?;
    lab.holdfast(director, &["backend", "add", name, "b1", backend])?.ok()?;
    let mut listener = vec!["listener", "add", name, "--vip", vip, "--port", port, "--group", name];
    listener.extend(options);
    lab.holdfast(director, &listener)?.ok()?;
    Ok(())
}

/// Returns the local address and port of the oldest connection from the namespace `netns` to this VIP and port.
pub fn client_address(lab: &Lab, netns: &str, vip: &str, port: u16) -> Result<String> {
    let mut ss = lab.command_in(netns, "ss");
    ss.args(["-Htn", "state", "established", "dst"]).arg(format!("{vip}:{port}"));
    let text = run(&mut ss, TIMEOUT)?.ok()?;
    let line = text.lines().next().with_context(|| format!("no connection to {vip}:{port}"))?;
    Ok(line
        .split_whitespace()
        .nth(2)
        .with_context(|| format!("cannot parse the output of ss: {line}"))?
        .to_owned())
}

/// Fetches the current value of a director's counter. `metrics` is the URL of the director's metrics, and `router` is
/// the namespace from which the request is sent.
pub fn counter_value(lab: &Lab, router: &str, metrics: &str, series: &str) -> Result<u64> {
    let text = web::get(lab.command_in(router, "curl"), metrics, &[])?;
    let value = text.lines().find_map(|line| line.strip_prefix(series));
    Ok(value.with_context(|| format!("the metrics do not contain {series}"))?.trim().parse()?)
}
