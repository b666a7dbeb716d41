//! Sets up the return path of the forwarding mode `dnat`. In this mode a backend replies to the client's own address,
//! so the router must divert the replies to the directors (docs/how-to/forwarding.md#dnat). On a LAN, the backends route their
//! replies to the directors themselves.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::backends::{ECHO_PORT, UDP_PORT};
use super::plan::{LIP_POOL, Plan};
use super::{bird, cluster};
use crate::command::{DEFAULT_TIMEOUT, ip_batch, run};
use crate::wait::until;

/// The routing table for backend replies.
const REPLY_TABLE: &str = "100";
/// The prefix of all directors.
const DIRECTOR_PREFIX: &str = "10.71.0.0/16";
/// The prefix of all backends.
const BACKEND_PREFIX: &str = "10.73.0.0/16";

/// The file with the part of the router's BIRD configuration that fills the reply table. The file does not exist until
/// the cluster has assigned LIPs.
pub fn config_file(plan: &Plan) -> PathBuf {
    plan.file("r1", "answers.conf")
}

/// Makes the router send backend replies to the current directors. A director that joins later receives replies once
/// it announces a LIP that one of the current directors has now.
pub async fn route_replies(plan: &Plan) -> Result<()> {
    let first = plan.directors().next().context("the lab has no director")?;
    let all = cluster::lips(plan, first).await?;
    let lips = all.iter().map(|lips| lips.iter().copied().find(IpAddr::is_ipv4));
    let lips: Vec<IpAddr> = lips.collect::<Option<_>>().context("a director has no IPv4 LIP")?;
    if plan.topology.is_lan() {
        return route_on_backends(plan, &lips).await;
    }
    std::fs::write(config_file(plan), bird_config(&lips))?;
    let router = plan.router();
    ip_batch(Some(&router), &rules(LIP_POOL)).await?;
    bird::reconfigure_router(plan).await?;
    until("replies have a next hop through each director", DEFAULT_TIMEOUT, async || {
        let output = run(&["ip", "-n", &router, "route", "show", "table", REPLY_TABLE]).await?;
        let next_hops = output.matches(" dev d").count();
        ensure!(next_hops == plan.directors.len(), "{next_hops} next hops: {output}");
        Ok(())
    })
    .await
}

/// Makes each backend on a LAN send its replies through one of `lips`. Replies to directors and LIPs, and those from a
/// VIP, still take the direct path.
async fn route_on_backends(plan: &Plan, lips: &[IpAddr]) -> Result<()> {
    for (backend, lip) in plan.backends().zip(lips.iter().cycle()) {
        let route = format!("route add default via {lip} table {REPLY_TABLE}\n");
        let rules = rules(plan.lip_pools()[0]);
        ip_batch(Some(&plan.netns(backend)), &(route + &rules)).await?;
    }
    Ok(())
}

/// Returns the BIRD configuration for a default route with one LIP of each director as a next hop. A director that
/// takes over a LIP therefore also receives the replies that are routed through that LIP.
fn bird_config(lips: &[IpAddr]) -> String {
    let each = lips.iter().map(|lip| {
        format!(
            "protocol static {{ ipv4 {{ table answers; }}; igp table master4; route 0.0.0.0/0 recursive {lip}; }}\n"
        )
    });
    let kernel = format!(
        "protocol kernel {{ merge paths on limit 16; kernel table {REPLY_TABLE}; \
         ipv4 {{ table answers; import none; export all; }}; }}\n"
    );
    std::iter::once("ipv4 table answers;\n".to_owned()).chain(each).chain([kernel]).collect()
}

/// The policy routing rules. Backend traffic to directors and LIPs still uses the main table.
fn rules(lip_pool: &str) -> String {
    // Without a route in this table, a reply would go straight to the client, whose reset would end the connection.
    let mut rules = format!("route add blackhole 0.0.0.0/0 table {REPLY_TABLE} metric 4000\n");
    for to in [DIRECTOR_PREFIX, lip_pool] {
        rules += &format!("rule add priority 100 to {to} lookup main\n");
    }
    for (protocol, port) in [("tcp", ECHO_PORT), ("udp", UDP_PORT)] {
        rules += &format!(
            "rule add priority 101 from {BACKEND_PREFIX} ipproto {protocol} sport {port} lookup {REPLY_TABLE}\n"
        );
    }
    rules
}

#[cfg(test)]
mod tests {
    use holdfast_schema::prefix::Prefix;

    use super::super::plan::{backend, client, director};
    use super::*;

    #[test]
    fn prefixes_distinguish_directors_from_backends() {
        let has = |prefix: &str, machine: super::super::plan::Machine| {
            prefix.parse::<Prefix>().unwrap().contains(machine.addr().into())
        };
        assert!(has(DIRECTOR_PREFIX, director(16)) && has(BACKEND_PREFIX, backend(32)));
        assert!(!has(DIRECTOR_PREFIX, backend(1)) && !has(BACKEND_PREFIX, client(1)));
    }
}
