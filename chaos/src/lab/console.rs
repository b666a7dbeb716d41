//! Runs the web console and some traffic for a lab. The console runs in the router's namespace and authenticates with a
//! token, so it keeps working when any director fails. A port of the host is forwarded to the console.

use std::net::TcpListener;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::Value;

use super::plan::{Plan, director};
use super::spawn::{Priority, spawn};
use super::{cluster, forward};
use crate::command::DEFAULT_TIMEOUT;
use crate::wait::until;

fn log(plan: &Plan) -> PathBuf {
    plan.file("console", "console.log")
}

/// Starts the traffic and the console, and waits until the console prints its login link.
pub async fn start(plan: &Plan) -> Result<()> {
    let program = std::env::current_exe().context("cannot determine the path of this program")?;
    let client = plan.clients().next().context("the lab has no client")?;
    let (program, vip) = (program.display().to_string(), plan.vips()[0].to_string());
    let traffic_log = plan.file("console", "traffic.log");
    spawn(&plan.netns(client), &[&program, "traffic", &vip], Priority::Normal, &traffic_log, &[])
        .await?;

    let added =
        cluster::holdfast(plan, director(1), &["token", "add", "lab-console", "--role", "admin"])
            .await?;
    let added: Value = serde_json::from_str(&added)?;
    let token = added["token"].as_str().context("`holdfast token add` gave no token")?;
    // Give the console the same port in the router's namespace as on the host, so that the links it prints work on the
    // host.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let holdfast = plan.binary("holdfast").display().to_string();
    let argv = [holdfast.as_str(), "console", "--listen", &address];
    spawn(&plan.router(), &argv, Priority::Normal, &log(plan), &[("HOLDFAST_TOKEN", token)])
        .await?;
    forward::start(plan, listener, &address, &plan.file("console", "forward.log"))?;
    until("the console prints its link", DEFAULT_TIMEOUT, async || link(plan).map(drop))
        .await
        .with_context(|| cluster::last_lines(&log(plan), 5))
}

/// Returns the console's latest login link. That link is still unused, because the console prints a new link after each
/// login.
pub fn link(plan: &Plan) -> Result<String> {
    let text = std::fs::read_to_string(log(plan)).unwrap_or_default();
    let link = text.lines().rfind(|line| line.starts_with("http://"));
    Ok(link.context("the lab has no console; `lab up --console` starts one")?.to_owned())
}
