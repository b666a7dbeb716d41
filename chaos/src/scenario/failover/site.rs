//! Runs and observes the two machines of a pair, acting as both their service manager and their operator.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::{Balancer, Runner};
use crate::admin;
use crate::command::DEFAULT_TIMEOUT;
use crate::lab::holders;
use crate::lab::options::LabOptions;
use crate::lab::plan::{Machine, director};
use crate::lab::{self, Plan, cluster, disks, keepalived, spawn};
use crate::wait::until;

/// The value of `RestartSec` in the daemon's systemd unit.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A lab with one balancer.
pub struct Site {
    /// The lab.
    pub plan: Plan,
    /// Whether the balancer is Holdfast.
    pub is_holdfast: bool,
    /// The VIP to which the test's clients connect.
    pub vip: IpAddr,
}

impl Site {
    /// Replaces the runner's lab and starts the balancer. If `interfaces` is set, each machine gets that many data
    /// interfaces and its own disk, so that interface and disk failures can be injected.
    pub(super) async fn create(
        runner: &Runner,
        bin_dir: Option<PathBuf>,
        balancer: Balancer,
        interfaces: Option<u8>,
    ) -> Result<Site> {
        runner.remove_lab().await?;
        let is_holdfast = balancer == Balancer::Holdfast;
        let options = LabOptions { directors: 2, bin_dir, lan: true, ..LabOptions::default() };
        let plan = options.spec(is_holdfast)?.plan()?;
        let plan = Plan { second_interface: interfaces == Some(2), ..plan };
        runner.lab.replace(Some(plan.clone()));
        let vip = plan.vip_rotation(0)[0];
        lab::create_infrastructure(&plan, &|_| ()).await?;
        match balancer.keepalived() {
            Some(setup) => keepalived::start(&plan, vip, setup).await?,
            None => {
                for machine in plan.directors().filter(|_| interfaces.is_some()) {
                    disks::attach(&plan, machine).await?;
                }
                cluster::form(&plan, &|_| ()).await?;
            }
        }
        sole_holder(&plan, vip).await?;
        Ok(Site { plan, is_holdfast, vip })
    }

    /// Waits until no machine reports an outage and one machine answers for the VIP. Returns that machine.
    pub async fn wait_until_steady(&self) -> Result<Machine> {
        if self.is_holdfast {
            cluster::wait_until_settled(&self.plan, cluster::SETTLE_TIMEOUT).await?;
            until("no outage is reported", DEFAULT_TIMEOUT, async || {
                for machine in self.plan.directors() {
                    let status = admin::status(&self.plan.admin_socket(machine)).await?;
                    let outages =
                        status.cluster.and_then(|cluster| cluster.outages).unwrap_or_default();
                    ensure!(outages.is_empty(), "{outages:?}");
                }
                Ok(())
            })
            .await?;
        }
        sole_holder(&self.plan, self.vip).await
    }

    /// Waits until the target's status contains `causes[0]` and the other director's status contains `causes[1]`.
    pub async fn wait_for_causes(&self, target: Machine, causes: [&str; 2]) -> Result<()> {
        let machines = [target, director(3 - target.number)];
        for (machine, cause) in machines.into_iter().zip(causes).filter(|_| self.is_holdfast) {
            until(
                &format!("the status of {} contains {cause:?}", machine.name()),
                DEFAULT_TIMEOUT,
                async || {
                    let status = admin::status(&self.plan.admin_socket(machine)).await?;
                    let unsettled =
                        status.cluster.map(|cluster| cluster.unsettled).unwrap_or_default();
                    let text = [status.not_ready, status.warnings, unsettled].concat().join("\n");
                    ensure!(cause.split('|').any(|cause| text.contains(cause)), "{text}");
                    Ok(())
                },
            )
            .await?;
        }
        Ok(())
    }

    /// Stops a daemon in an orderly way, if it is running.
    pub async fn stop(&self, machine: Machine) -> Result<()> {
        if let Ok(pid) = cluster::daemon_pid(&self.plan, machine).await {
            spawn::signal(pid, Signal::SIGTERM)?;
        }
        until("the daemon and its guard have exited", DEFAULT_TIMEOUT, async || {
            let left = spawn::processes(&self.plan.netns(machine)).await?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
        .await
    }

    /// Starts a daemon, and waits until it is ready.
    pub async fn start(&self, machine: Machine) -> Result<()> {
        let ready = until("the director is ready", DEFAULT_TIMEOUT, async || {
            let status = admin::status(&self.plan.admin_socket(machine)).await?;
            ensure!(status.not_ready.is_empty(), "{:?}", status.not_ready);
            Ok(())
        });
        self.restarting_daemons(ready).await
    }

    /// Runs `work`, and meanwhile restarts any daemon that exits.
    pub async fn restarting_daemons<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::pin!(work);
        loop {
            if let Ok(result) = tokio::time::timeout(RESTART_DELAY, &mut work).await {
                return result;
            }
            for machine in self.plan.directors().filter(|_| self.is_holdfast) {
                if cluster::daemon_pid(&self.plan, machine).await.is_err() {
                    // Ignore a failed start, because the next iteration retries it. A daemon exits again if it finds
                    // that its disk has lost writes.
                    cluster::launch(&self.plan, machine, None).await.ok();
                }
            }
        }
    }
}

/// Waits until one machine answers for a VIP, and returns that machine.
pub(super) async fn sole_holder(plan: &Plan, vip: IpAddr) -> Result<Machine> {
    until("one machine answers for the VIP", DEFAULT_TIMEOUT, async || {
        let holders = holders::query(plan, &[vip]).await?.remove(&vip).unwrap_or_default();
        let holder = plan.directors().find(|d| holders.len() == 1 && holders.contains(&d.name()));
        holder.with_context(|| format!("{holders:?} answer"))
    })
    .await
}
