//! Reads the guard release counts from the directors' metrics around each step.

use std::net::SocketAddr;

use anyhow::{Context, Result};

use super::Run;
use crate::admin::sum_metric;
use crate::command::{in_netns, run as tool};
use crate::lab::plan::{METRICS_PORT, Machine};
use crate::scenario::inject::Effect;
use crate::scenario::releases::{Reading, ReleaseDelta};
use crate::scenario::steps::StepName;

impl Run {
    /// Reads each guard's release count, excluding releases that the guard's daemon requested. Also saves each
    /// director's metrics next to its logs, in a file named after `moment`.
    pub(super) async fn read_releases(&self, moment: &str) -> Reading {
        let mut all = Reading::new();
        for machine in self.plan.directors() {
            all.insert(machine, self.releases_of(machine, moment).await.ok());
        }
        all
    }

    async fn releases_of(&self, machine: Machine, moment: &str) -> Result<u64> {
        let exe = std::env::current_exe()?.display().to_string();
        let address = SocketAddr::from((machine.addr(), METRICS_PORT)).to_string();
        let argv = in_netns(&self.plan.router(), &[&exe, "fetch", &address, "/metrics"]);
        let text = tool(&argv).await?;
        std::fs::write(self.plan.file(&machine.name(), &format!("{moment}.prom")), &text)?;
        self.fast_lane.borrow_mut().record(machine.name(), &text);
        let sum = sum_metric(&text, "holdfast_guard_releases_total", Some("reason=\"command\""));
        Ok(sum.context("no such metric")? as u64)
    }

    /// Counts the releases since the last reading as unexpected, because no fault was active. They are attributed to
    /// the most recent step.
    pub(super) async fn count_unexpected_releases(&mut self, moment: &str) {
        let mut reading = self.read_releases(moment).await;
        // Skip a new director whose daemon has not been started yet.
        reading.retain(|machine, count| count.is_some() || self.releases.has_reading(*machine));
        let ReleaseDelta { count, anomalies } = self.releases.update(&reading, &[]);
        let unexpected = count.values().sum::<u64>();
        match self.facts.last_mut() {
            None => self.releases_before += unexpected,
            Some(facts) => {
                facts.guard_releases += unexpected;
                facts.problems.extend(anomalies);
            }
        }
    }

    /// Reads the release counts for the last time, at the end of the run.
    pub async fn read_final_releases(&mut self) {
        self.count_unexpected_releases("end").await;
    }

    /// Counts the releases since the step began. Returns the number of unexpected releases and the number of releases
    /// that the fault caused.
    pub(super) async fn releases_in_step(
        &mut self,
        step: StepName,
        targets: &[Machine],
        effect: &mut Effect,
    ) -> (u64, u64) {
        let mut restarted = std::mem::take(&mut self.restarted);
        if step.restarts() && self.settings.inject {
            restarted.extend(targets);
        }
        let reading = self.read_releases(&format!("{}-after", step.name())).await;
        let ReleaseDelta { mut count, anomalies } = self.releases.update(&reading, &restarted);
        effect.problems.extend(anomalies);
        let frozen = matches!(step, StepName::HangDaemon | StepName::FreezeFollower);
        let hung = targets.iter().filter(|_| frozen).filter_map(|t| count.remove(t)).sum();
        (count.values().sum(), hung)
    }
}
