//! Starts the daemons on a lab's directors and forms a cluster from them. The cluster is settled when all directors are
//! up, caught up and announcing routes, and no change is in progress.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use holdfast_admin::ClusterStatus;
use serde_json::Value;

use super::plan::{
    ADMIN_PORT, BACKENDS_PORT, DATA_INTERFACE, METRICS_PORT, Machine, PEER_PORT, Plan,
};
use super::spawn::{Priority, alive, spawn};
use super::{backends, clocks, describe, dnat_return, fabric, fd_store, second_lan};
use crate::admin;
use crate::command::{DEFAULT_TIMEOUT, run_in, run_within};
use crate::lab::holders::{self, Holders};
use crate::wait::{until, until_every};

/// How long a cluster may take to settle on a busy machine.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The environment variable that carries a join token, so that it does not show in `ps`.
const TOKEN_VARIABLE: &str = "HOLDFAST_JOIN_TOKEN";

/// Forms the cluster, and waits until it has settled.
pub async fn form(plan: &Plan, progress: &dyn Fn(&str)) -> Result<()> {
    form_serving(plan, progress).await?;
    settle(plan, progress).await
}

/// Waits until a new cluster has settled.
pub async fn settle(plan: &Plan, progress: &dyn Fn(&str)) -> Result<()> {
    progress("the cluster settles");
    wait_until_settled(plan, SETTLE_TIMEOUT).await
}

/// Starts the daemons, initializes a cluster on the first director and joins the other directors to the cluster.
pub async fn form_serving(plan: &Plan, progress: &dyn Fn(&str)) -> Result<()> {
    let mut directors = plan.directors();
    let first = directors.next().context("the lab has no director")?;
    progress("cluster init on d1");
    start(plan, first, None).await?;
    holdfast(plan, first, &["cluster", "init"]).await?;
    until("the cluster is initialized", DEFAULT_TIMEOUT, async || {
        let status = admin::status(&plan.admin_socket(first)).await?;
        ensure!(status.phase == "member", "d1 is {}", status.phase);
        ensure!(status.cluster.is_some_and(|c| c.leader.is_some()), "no leader yet");
        Ok(())
    })
    .await?;
    progress("listeners and groups");
    let file = plan.dir().join("cluster.toml");
    std::fs::write(&file, backends::cluster_file(plan))?;
    holdfast(plan, first, &["apply", "-f", &file.display().to_string()]).await?;
    fabric::speakers::configure_leaves(plan).await?;
    for machine in directors {
        progress(&format!("{} joins", machine.name()));
        let token = token(plan, first, machine).await?;
        start(plan, machine, Some(&token)).await?;
    }
    wait_until(plan, Readiness::Serving, SETTLE_TIMEOUT).await?;
    if plan.topology.is_lan() {
        wait_for_holders(plan).await?;
    }
    if plan.modes && !plan.topology.is_fabric() {
        dnat_return::route_replies(plan).await?;
    }
    Ok(())
}

/// Registers a new director and returns its join token.
pub async fn token(plan: &Plan, at: Machine, new_director: Machine) -> Result<String> {
    let output = holdfast(plan, at, &["node", "add", &new_director.name()]).await?;
    let answer: Value = serde_json::from_str(&output)
        .with_context(|| format!("`holdfast node add` did not answer with JSON: {output}"))?;
    let token = answer["token"].as_str();
    Ok(token.with_context(|| format!("`holdfast node add` gave no token: {output}"))?.to_owned())
}

/// Installs the kernel rules that a director's daemon needs, starts the daemon and waits until it responds on its admin
/// socket. Returns the daemon's PID.
pub async fn start(plan: &Plan, machine: Machine, token: Option<&str>) -> Result<u32> {
    std::fs::create_dir_all(plan.dir().join(machine.name()))?;
    std::fs::write(plan.file(&machine.name(), "node.toml"), node_file(plan, machine))?;
    launch(plan, machine, token).await
}

/// Like [`start`], but keeps the existing node file.
pub async fn launch(plan: &Plan, machine: Machine, token: Option<&str>) -> Result<u32> {
    let (name, netns) = (machine.name(), plan.netns(machine));
    let config = plan.file(&name, "node.toml");
    let (daemon, config) =
        (plan.daemon(machine).display().to_string(), config.display().to_string());
    run_in(&netns, &[&daemon, "--config", &config, "--install-rules"]).await?;
    let socket = plan.admin_socket(machine);
    // Remove any socket left by a killed daemon, so that it is not mistaken for the new daemon's socket.
    std::fs::remove_file(&socket).ok();
    let log = plan.file(&name, "holdfastd.log");
    let clock = clocks::environment(plan, machine);
    let mut env = vec![("RUST_BACKTRACE", "1")];
    env.extend(clock.iter().map(|(name, value)| (*name, value.as_str())));
    if let Some(token) = token {
        env.push((TOKEN_VARIABLE, token));
    }
    let notify = plan.notify_socket(machine);
    fd_store::listen(&notify)?;
    let (args, fd_env) = fd_store::restore_command(&notify);
    env.extend(fd_env.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let mut argv: Vec<&str> = args.iter().map(String::as_str).collect();
    argv.extend([daemon.as_str(), "--config", &config]);
    let pid = spawn(&netns, &argv, Priority::Normal, &log, &env).await?;
    let ready = until("the daemon responds", DEFAULT_TIMEOUT, async || {
        if !alive(pid) {
            return Ok(false);
        }
        admin::status(&socket).await.map(|_| true)
    });
    match ready.await {
        Ok(true) => Ok(pid),
        Ok(false) => bail!("holdfastd on {name} has exited: {}", last_lines(&log, 12)),
        Err(error) => Err(error.context(format!("holdfastd on {name}: {}", last_lines(&log, 12)))),
    }
}

/// Runs `holdfast` against a director and returns its JSON output. Fails if the command fails.
pub async fn holdfast(plan: &Plan, at: Machine, args: &[&str]) -> Result<String> {
    holdfast_within(plan, at, args, Duration::from_secs(60)).await
}

/// [`holdfast`] with a deadline.
pub async fn holdfast_within(
    plan: &Plan,
    at: Machine,
    args: &[&str],
    deadline: Duration,
) -> Result<String> {
    let program = plan.binary("holdfast").display().to_string();
    let socket = plan.admin_socket(at).display().to_string();
    let mut argv = vec![program.as_str(), "--socket", &socket, "--output", "json"];
    argv.extend(args);
    run_within(&argv, None, deadline).await
}

/// Waits until every director reports that the cluster has settled.
pub async fn wait_until_settled(plan: &Plan, deadline: Duration) -> Result<()> {
    wait_until(plan, Readiness::Settled, deadline).await
}

/// Waits until every director reports the state `readiness`.
pub async fn wait_until(plan: &Plan, readiness: Readiness, deadline: Duration) -> Result<()> {
    until_every("the cluster settles", deadline, Duration::from_millis(200), async || {
        for machine in plan.directors() {
            let name = machine.name();
            let status = admin::status(&plan.admin_socket(machine))
                .await
                .with_context(|| format!("querying {name}"))?;
            let cluster =
                status.cluster.with_context(|| format!("{name} is not in a cluster yet"))?;
            readiness.check(&cluster).with_context(|| format!("status of {name}"))?;
            let (up, all) = (cluster.nodes.iter().filter(|n| n.up).count(), plan.directors.len());
            ensure!(up == all, "{name} reports that {up} of {all} directors are up");
        }
        Ok(())
    })
    .await
    .with_context(|| logs_hint(plan))
}

/// How far a cluster has converged since a director started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Readiness {
    /// The cluster serves traffic, but its planned changes have not ended yet. It may not protect new connections yet.
    Serving,
    /// No change is in progress.
    Settled,
}

impl Readiness {
    /// Fails unless `cluster` has reached at least the readiness level `self`.
    pub fn check(self, cluster: &ClusterStatus) -> Result<()> {
        let serves = cluster.unsettled.iter().all(|reason| {
            reason.starts_with("a planned change") || reason.contains("are unprotected")
        });
        let is_reached = cluster.settled || self == Readiness::Serving && serves;
        ensure!(is_reached, "unsettled: {}", cluster.unsettled.join("; "));
        Ok(())
    }
}

/// The LIPs of each director, as the director `at` reports them.
pub async fn lips(plan: &Plan, at: Machine) -> Result<Vec<Vec<IpAddr>>> {
    let status = admin::status(&plan.admin_socket(at)).await?;
    let nodes = status.cluster.context("the director is not in a cluster")?.nodes;
    nodes.iter().map(|node| node.lips.iter().map(|lip| Ok(lip.parse()?)).collect()).collect()
}

/// The VIPs of the lab's own listeners and the LIPs of all directors.
pub async fn addresses(plan: &Plan) -> Result<Vec<IpAddr>> {
    if plan.second_interface {
        // Omit the LIPs, because they are on the second bridge and the lab resolves addresses only on the first bridge.
        return Ok(plan.vips());
    }
    let mut lips = Err(anyhow!("the lab has no director"));
    for machine in plan.directors() {
        if lips.is_err() {
            lips = self::lips(plan, machine).await;
        }
    }
    Ok([plan.vips(), lips?.concat()].concat())
}

/// Waits until exactly one director answers for each VIP and LIP on the LAN, and returns the holders.
pub async fn wait_for_holders(plan: &Plan) -> Result<Holders> {
    until("each address has one holder", DEFAULT_TIMEOUT, async || {
        let holders = holders::query(plan, &addresses(plan).await?).await?;
        for (address, machines) in &holders {
            let is_director = plan.directors().any(|d| machines.contains(&d.name()));
            ensure!(machines.len() == 1 && is_director, "{address} is held by {machines:?}");
        }
        Ok(holders)
    })
    .await
}

/// The PID of a director's daemon. Fails if the daemon is not running.
pub async fn daemon_pid(plan: &Plan, machine: Machine) -> Result<u32> {
    let pids = describe::pids(plan, machine).await?;
    pids.daemon.with_context(|| format!("no holdfastd runs on {}", machine.name()))
}

fn logs_hint(plan: &Plan) -> String {
    format!("logs are in {}/d*/holdfastd.log", plan.dir().display())
}

/// The last `count` lines of a log.
pub fn last_lines(log: &std::path::Path, count: usize) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

fn node_file(plan: &Plan, machine: Machine) -> String {
    let (name, addr) = (machine.name(), machine.addr());
    let path = |file: &str| plan.file(&name, file).display().to_string();
    let (mut optional_keys, peers) = fabric::node_keys(plan.topology, machine);
    if plan.hooks.is_native(machine) {
        optional_keys += "xdp-mode = \"native\"\n";
    }
    if plan.no_fast_lane {
        optional_keys += "fast-lane = false\n";
    }
    if plan.second_interface {
        optional_keys += &format!("second-interface = \"{}\"\n", second_lan::INTERFACE);
    }
    if let Some(timeout_ms) = plan.guard_timeout_ms {
        optional_keys += &format!("guard-timeout = \"{timeout_ms}ms\"\n");
    }
    let announce = if plan.topology.is_lan() {
        "mode = \"lan\"".to_owned()
    } else {
        format!("bird-socket = \"{}\"", path("bird.ctl"))
    };
    format!(
        "kind = \"node\"\n\
         id = \"{name}\"\n\
         peer-address = \"{addr}:{PEER_PORT}\"\n\
         interface = \"{DATA_INTERFACE}\"\n\
         data-dir = \"{}\"\n\
         admin-socket = \"{}\"\n\
         metrics-address = \"{addr}:{METRICS_PORT}\"\n\
         backends-address = \"{addr}:{BACKENDS_PORT}\"\n\
         admin-address = \"{addr}:{ADMIN_PORT}\"\n\
         discovery-dir = \"{}\"\n\
         max-sessions = {}\n\
         {optional_keys}\n\
         [announce]\n\
         {announce}\n{peers}",
        path("data"),
        path("admin.sock"),
        path("discovery"),
        plan.max_sessions.unwrap_or(65_536),
    )
}

#[cfg(test)]
mod tests {
    use holdfast_schema::config::SessionCopies;
    use holdfast_schema::session::ForwardingMode;

    use super::*;
    use crate::lab::modes;

    #[test]
    fn generated_configuration_files_are_valid() {
        let plan = Plan {
            run: "xtest".into(),
            directors: vec![1, 2, 3],
            backends: 3,
            guard_timeout_ms: Some(150),
            no_fast_lane: true,
            replicate_after: "3s".into(),
            ..Plan::default()
        };
        let node = node_file(&plan, crate::lab::plan::director(2));
        let node = holdfast_config::parse_node(&node, "node.toml").unwrap();
        assert_eq!((node.id.as_str(), node.guard_timeout_ms, node.fast_lane), ("d2", 150, false));
        let text = backends::cluster_file(&plan);
        let cluster = holdfast_config::parse_cluster(&text, "cluster.toml").unwrap();
        assert_eq!(cluster.listeners.len(), 4);
        assert!(cluster.groups.iter().all(|g| g.backends.len() == 3));

        for (copies, expected) in [("3", SessionCopies::Three), ("all", SessionCopies::All)] {
            let text = backends::cluster_file(&Plan {
                session_copies: Some(copies.into()),
                ..plan.clone()
            });
            let cluster = holdfast_config::parse_cluster(&text, "cluster.toml").unwrap();
            assert_eq!(cluster.session_copies, expected);
        }

        for generation in [0, 1] {
            let text = text.clone() + &crate::lab::site::configuration(&plan, generation);
            let cluster = holdfast_config::parse_cluster(&text, "site.toml").unwrap();
            assert_eq!(cluster.listeners.len(), 5);
        }

        let plan = Plan { modes: true, ..plan };
        let text = backends::cluster_file(&plan);
        let cluster = holdfast_config::parse_cluster(&text, "cluster.toml").unwrap();
        for listener in &cluster.listeners {
            let variant = modes::MODE_VARIANTS.iter().find(|variant| variant.vip == listener.vip);
            let mode = variant.map_or(ForwardingMode::FullNat, |variant| variant.mode);
            assert_eq!(listener.mode, mode, "{}", listener.name);
            assert!(plan.vips().contains(&listener.vip), "{}", listener.name);
        }
        let names: Vec<&str> = cluster.groups.iter().map(|g| g.name.as_str()).collect();
        assert_eq!(
            names,
            backends::groups(&plan),
            "draining a backend requires the complete list of groups"
        );
        assert_eq!(names.len(), 16);
    }
}
