//! Configures and starts BIRD on a lab's router and directors, using the templates in deploy/bird.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::dnat_return;
use super::fabric::speakers;
use super::plan::{DATA_INTERFACE, DIRECTOR_AS, Machine, Plan, ROUTER_AS, router};
use super::spawn::{Priority, spawn};
use crate::command::run;
use crate::wait::until;

const DIRECTOR_TEMPLATE: &str = include_str!("../../../deploy/bird/director.conf");
const ROUTER_TEMPLATE: &str = include_str!("../../../deploy/bird/router.conf");
const BFD_INTERVAL: &str = "100 ms";

/// Starts the router's BIRD with a BGP session for each director in the plan.
pub async fn start_router(plan: &Plan) -> Result<()> {
    let text = if plan.topology.is_fabric() { speakers::spine(plan) } else { router_file(plan)? };
    start(plan, router(1), &text).await
}

/// Reconfigures the routers for the plan's current directors.
pub async fn reconfigure_router(plan: &Plan) -> Result<()> {
    if plan.topology.is_fabric() {
        return speakers::configure_leaves(plan).await;
    }
    std::fs::write(plan.file("r1", "bird.conf"), router_file(plan)?)?;
    reload(plan, router(1)).await
}

/// Makes a router's BIRD read its configuration again.
pub(super) async fn reload(plan: &Plan, router: Machine) -> Result<()> {
    let output = birdc(plan, &router.name(), &["configure"]).await?;
    if !output.contains("Reconfigured") && !output.contains("Reconfiguration in progress") {
        bail!("the router's BIRD rejected its configuration: {output}");
    }
    Ok(())
}

/// Starts a director's BIRD.
pub async fn start_director(plan: &Plan, machine: Machine) -> Result<()> {
    if plan.topology.is_fabric() {
        return start(plan, machine, &speakers::set_up(plan, machine).await?).await;
    }
    let name = machine.name();
    let text = fill(
        DIRECTOR_TEMPLATE,
        &[
            ("ROUTER_ID", machine.addr().to_string()),
            ("INTERFACE", DATA_INTERFACE.to_owned()),
            ("ADDRESS", machine.addr().to_string()),
            ("ROUTER", machine.gateway().to_string()),
            ("AS", DIRECTOR_AS.to_string()),
            ("ROUTER_AS", ROUTER_AS.to_string()),
            ("BFD_INTERVAL", BFD_INTERVAL.to_owned()),
            ("LOG", format!("\"{}\"", log_file(plan, &name).display())),
        ],
    )?;
    start(plan, machine, &text).await
}

/// Runs a `birdc` command against a machine's BIRD.
pub async fn birdc(plan: &Plan, machine: &str, args: &[&str]) -> Result<String> {
    let socket = plan.file(machine, "bird.ctl").display().to_string();
    let mut argv = vec!["birdc", "-s", &socket];
    argv.extend(args);
    run(&argv).await
}

/// The log file of a machine's BIRD. The timestamps in the log are in UTC.
pub fn log_file(plan: &Plan, machine: &str) -> PathBuf {
    plan.file(machine, "bird.log")
}

fn router_file(plan: &Plan) -> Result<String> {
    let neighbors: String = plan
        .directors()
        .map(|d| {
            let (name, addr) = (d.name(), d.addr());
            format!("protocol bgp {name} from director {{ neighbor {addr} as {DIRECTOR_AS}; }}\n")
        })
        .collect();
    let text = fill(
        ROUTER_TEMPLATE,
        &[
            ("ROUTER_ID", "10.70.0.1".to_owned()),
            ("AS", ROUTER_AS.to_string()),
            ("DIRECTOR_AS", DIRECTOR_AS.to_string()),
            ("BFD_INTERVAL", BFD_INTERVAL.to_owned()),
            ("LOG", format!("\"{}\"", log_file(plan, "r1").display())),
            ("NEIGHBORS", neighbors),
        ],
    )?;
    let reply_routes = std::fs::read_to_string(dnat_return::config_file(plan)).unwrap_or_default();
    Ok(text + &reply_routes)
}

/// Starts a machine's BIRD with a configuration.
pub(super) async fn start(plan: &Plan, machine: Machine, text: &str) -> Result<()> {
    let (netns, machine) = (&plan.netns(machine), &machine.name());
    std::fs::create_dir_all(plan.dir().join(machine))?;
    std::fs::write(plan.file(machine, "bird.conf"), text)?;
    let path = |name: &str| plan.file(machine, name).display().to_string();
    // Remove any socket left by a killed BIRD, so that it is not mistaken for the new process's socket.
    std::fs::remove_file(path("bird.ctl")).ok();
    let (conf, socket, pid) = (path("bird.conf"), path("bird.ctl"), path("bird.pid"));
    let argv = ["bird", "-f", "-c", &conf, "-s", &socket, "-P", &pid];
    // Use a high priority, so that the directors' packet threads on the same cores cannot delay BFD.
    spawn(netns, &argv, Priority::High, &plan.file(machine, "bird.out"), &[]).await?;
    until("BIRD answers", Duration::from_secs(10), async || {
        birdc(plan, machine, &["show", "status"]).await.map(|_| ())
    })
    .await
    .with_context(|| {
        let output = std::fs::read_to_string(path("bird.out")).unwrap_or_default();
        format!("BIRD on {machine} did not start: {}", output.trim())
    })
}

/// Replaces each placeholder of the form `@NAME@` in the template with its value. A placeholder without a value is an
/// error.
fn fill(template: &str, args: &[(&str, String)]) -> Result<String> {
    // Drop the template's comments, because they mention placeholders, which would be replaced too. The lab does not
    // need the comments.
    let mut text: String = template
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .flat_map(|line| [line, "\n"])
        .collect();
    for (word, value) in args {
        text = text.replace(&format!("@{word}@"), value);
    }
    if let Some(line) = text.lines().find(|line| line.contains('@')) {
        bail!("a placeholder in BIRD's template has no value: {line}");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfilled_placeholder_is_an_error() {
        let args = [("A", "1".to_owned())];
        assert_eq!(fill("# @B@ is explained here\nx @A@;\n", &args).unwrap(), "x 1;\n");
        assert!(fill("x @A@ @B@;", &args).unwrap_err().to_string().contains("@B@"));
    }
}
