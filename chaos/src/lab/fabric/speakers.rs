//! Runs BGP between several routers. The directors are configured by `holdfast setup`, and the leaves by `holdfast
//! router-config`. The lab adds only log files and the BGP sessions between the spine and the leaves.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use holdfast_config::PeerSpec;
use serde_json::Value;

use super::{as_number, uplinks};
use crate::command::{DEFAULT_TIMEOUT, run, run_in};
use crate::lab::families::VIP_PREFIX6;
use crate::lab::plan::{
    DIRECTOR_AS, Machine, MachineKind, Plan, ROUTER_AS, VIP_PREFIX, director, router,
};
use crate::lab::spawn::{Priority, spawn};
use crate::lab::{bird, cluster};
use crate::wait::until;

/// The folder of FRR's daemons.
const FRR: &str = "/usr/lib/frr";

/// BIRD's configuration for one end of a BGP session between the spine and a leaf.
fn session(local_as: u32, neighbour: Ipv4Addr, remote_as: u32) -> String {
    let channel = "{ import all; export where source != RTS_STATIC || net.len = 0; };";
    format!(
        "protocol bgp {{ local as {local_as}; neighbor {neighbour} as {remote_as}; bfd on; graceful restart off; \
         connect delay time 1; connect retry time 1; error wait time 1, 2; ipv4 {channel} ipv6 {channel} }}\n"
    )
}

fn including(plan: &Plan, machine: Machine, generated: &Path) -> String {
    format!("include {generated:?};\nlog {:?} all;\n", bird::log_file(plan, &machine.name()))
}

/// The spine's configuration. It originates the default routes.
pub fn spine(plan: &Plan) -> String {
    let mut text = format!(
        "log {:?} all;\nrouter id {};\nprotocol device {{ }}\nprotocol direct {{ ipv4; ipv6; }}\n\
         protocol bfd {{ debug {{ events }}; interface \"*\" {{ interval 100 ms; multiplier 3; }}; }}\n",
        bird::log_file(plan, "r1"),
        router(1).addr()
    );
    for (family, default) in [("ipv4", "0.0.0.0/0"), ("ipv6", "::/0")] {
        text += &format!(
            "protocol static {{ {family}; route {default} blackhole; }}\n\
             protocol kernel {{ merge paths on; {family} {{ export where source != RTS_DEVICE; }}; }}\n"
        );
    }
    text.extend(
        plan.topology.leaves().map(|leaf| session(ROUTER_AS, leaf.addr(), as_number(leaf))),
    );
    text
}

/// Runs `holdfast setup` on a director, and returns BIRD's configuration.
pub async fn set_up(plan: &Plan, machine: Machine) -> Result<String> {
    let root = plan.file(&machine.name(), "setup");
    std::fs::create_dir_all(&root)?;
    let mut argv =
        vec![plan.binary("holdfast").display().to_string(), "setup".into(), "--yes".into()];
    argv.extend([format!("--root={}", root.display()), format!("--local-as={DIRECTOR_AS}")]);
    argv.push("--bird-config=/bird.conf".into());
    argv.extend(
        uplinks(plan.topology, machine)
            .iter()
            .map(|uplink| format!("--peer={}", uplink.peer().flag())),
    );
    run_in(&plan.netns(machine), &Vec::from_iter(argv.iter().map(String::as_str))).await?;
    Ok(including(plan, machine, &root.join("bird.conf")))
}

/// Starts or reconfigures the leaf routers, so that they peer with the plan's directors. The first director must be in
/// the cluster.
pub async fn configure_leaves(plan: &Plan) -> Result<()> {
    for leaf in plan.topology.leaves() {
        let generated = plan.file(&leaf.name(), "generated.conf");
        let is_running = generated.exists();
        std::fs::create_dir_all(plan.dir().join(leaf.name()))?;
        std::fs::write(&generated, router_config(plan, leaf).await?)?;
        match (plan.topology.runs_frr(leaf), is_running) {
            (true, true) => vtysh(plan, leaf, &generated).await?,
            (true, false) => start_frr(plan, leaf, &generated).await?,
            (false, true) => bird::reload(plan, leaf).await?,
            (false, false) => {
                let text = including(plan, leaf, &generated)
                    + "protocol direct { ipv4; ipv6; }\n"
                    + &session(as_number(leaf), leaf.gateway(), ROUTER_AS);
                bird::start(plan, leaf, &text).await?;
            }
        }
    }
    Ok(())
}

async fn router_config(plan: &Plan, leaf: Machine) -> Result<String> {
    let mut peer = PeerSpec {
        address: Some(leaf.addr().into()),
        as_number: as_number(leaf),
        bfd: true,
        ..PeerSpec::default()
    };
    let speaker = if plan.topology.runs_frr(leaf) { "frr" } else { "bird" };
    let mut line = format!("router-config {speaker} --accept {VIP_PREFIX} --accept {VIP_PREFIX6}");
    if plan.topology.is_dual_homed() {
        line.extend(MachineKind::Director.prefixes().map(|prefix| format!(" --accept {prefix}")));
    }
    for machine in plan.directors() {
        for uplink in uplinks(plan.topology, machine).iter().filter(|uplink| uplink.leaf == leaf) {
            if let Some([own, _]) = uplink.addresses {
                line += &format!(" --director {}", own[0]);
            } else {
                line += &format!(" --interface {}", machine.name());
                peer = uplink.peer();
            }
        }
    }
    line += &format!(" --peer {}", peer.flag());
    let output = cluster::holdfast(plan, director(1), &Vec::from_iter(line.split(' '))).await?;
    let output: Value = serde_json::from_str(&output)?;
    Ok(output["configuration"]
        .as_str()
        .context("`router-config` printed no configuration")?
        .to_owned())
}

async fn start_frr(plan: &Plan, leaf: Machine, generated: &Path) -> Result<()> {
    ensure!(Path::new(FRR).exists(), "this topology needs FRR: install the package `frr`");
    let file = |name: &str| plan.file(&leaf.name(), name);
    let state = file("run").display().to_string();
    run(&["install", "-d", "-o", "frr", "-g", "frr", &state, &format!("{state}/frr")]).await?;
    // Bind-mount the lab's folder over the system directories, so that FRR keeps its files there. Only the FRR process
    // sees these mounts.
    let script = "for to in /run /var/tmp /var/lib; do mount -n --bind \"$0\" $to || exit; done; \
                  exec \"$1\" -P 0 -f /dev/null --log stdout";
    for daemon in ["zebra", "bfdd", "bgpd"] {
        let argv = ["sh", "-c", script, &state, &format!("{FRR}/{daemon}")];
        spawn(&plan.netns(leaf), &argv, Priority::High, &file("frr.log"), &[]).await?;
        until("FRR starts", DEFAULT_TIMEOUT, async || {
            Ok(file(&format!("run/frr/{daemon}.vty")).metadata()?)
        })
        .await?;
    }
    vtysh(plan, leaf, generated).await?;
    let spine = format!("neighbor {}", leaf.gateway());
    let mut text = format!(
        "router bgp {}\n no bgp ebgp-requires-policy\n {spine} remote-as {ROUTER_AS}\n {spine} timers connect 1\n \
         {spine} bfd profile holdfast\n",
        as_number(leaf)
    );
    text.extend([4, 6].map(|n| {
        format!(" address-family ipv{n} unicast\n  {spine} activate\n  redistribute connected\n")
    }));
    std::fs::write(file("spine.conf"), text)?;
    vtysh(plan, leaf, &file("spine.conf")).await
}

async fn vtysh(plan: &Plan, leaf: Machine, commands: &Path) -> Result<()> {
    let sockets = plan.file(&leaf.name(), "run/frr").display().to_string();
    run(&["vtysh", "--vty_socket", &sockets, "-f", &commands.display().to_string()]).await.map(drop)
}
