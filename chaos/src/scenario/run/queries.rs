//! Starts a run's DNS-like queries.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};

use super::Run;
use crate::admin;
use crate::lab::backends::GROUPS;
use crate::lab::cluster::{self, SETTLE_TIMEOUT};
use crate::lab::plan::Machine;
use crate::scenario::queries::PER_SECOND;
use crate::wait::until;

const PORT: u16 = 53;
/// The index of the VIP that has the lab's UDP service. It is the second VIP of each address family.
const VIP_INDEX: usize = 1;

impl Run {
    /// Adds listeners with settings typical for DNS, which forward to the backends' UDP service. Then starts sending
    /// queries to these listeners.
    pub async fn begin_queries(&mut self) -> Result<()> {
        self.progress.detail(&format!("sending {PER_SECOND} DNS-like queries a second"));
        let [.., group] = GROUPS;
        let director = self.serving().next().context("no director serves")?;
        let vips = self.plan.vip_rotation(VIP_INDEX);
        for vip in vips.iter().collect::<BTreeSet<_>>() {
            let name = if vip.is_ipv4() { "dns" } else { "dns6" };
            let command = format!(
                "listener add {name} --vip {vip} --port {PORT} --protocol udp --group {group} \
                 --idle-timeout 1s --replicate-after never"
            );
            let args: Vec<&str> = command.split(' ').collect();
            cluster::holdfast(&self.plan, director, &args).await?;
        }
        self.wait_for_tables(director).await?;
        let targets: Vec<SocketAddr> = vips.iter().map(|vip| SocketAddr::new(*vip, PORT)).collect();
        self.clients.set_query_rate(PER_SECOND, &targets).await?;
        self.sends_queries = true;
        Ok(())
    }

    /// Waits until every director forwards by the configuration that `director` has.
    pub(super) async fn wait_for_tables(&self, director: Machine) -> Result<()> {
        let status = admin::status(&self.plan.admin_socket(director)).await?;
        let revision = status.cluster.context("the director is not in a cluster")?.revision;
        until("every director has the new listeners", SETTLE_TIMEOUT, async || {
            for machine in self.plan.directors() {
                let tables = admin::status(&self.plan.admin_socket(machine)).await?.tables;
                let current = tables.is_some_and(|tables| tables.revision >= revision);
                ensure!(current, "{} has older tables", machine.name());
            }
            Ok(())
        })
        .await
    }
}
