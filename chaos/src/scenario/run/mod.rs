//! Executes one run of the scenario on an existing lab: starts the traffic, injects the steps and takes measurements.

pub mod flood;
mod guards;
mod lead_up;
mod queries;
mod tenants;
mod web;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};

use super::bounds::Timers;
use super::burst::{BEFORE_MS, DURATION_MS, YoungLoad};
use super::clients::Clients;
use super::crash_spacing;
use super::draws::Draw;
use super::facts::StepFacts;
use super::fast_lane::{ShareTracker, Shares};
use super::faults::{LossRule, description, rule};
use super::inject::follower::FrozenFollower;
use super::inject::{self, Effect, OngoingFault, Victims, names};
use super::overview;
use super::progress::Progress;
use super::releases::GuardReleaseTracker;
use super::report::{Age, CpuUsage, DirectorHistory, StepReport};
use super::sampler::Sampler;
use super::series::Baseline;
use super::steps::StepName;
use super::verdict::{MARGIN_MS, RunParams, evaluate_step, silence_limits};
use super::web::WebTraffic;
use crate::clock::now_ms;
use crate::lab::plan::{Machine, Plan};
use crate::lab::{backends, describe, prometheus, protection};
use crate::pauses::Pauses;
use crate::router::monitor::Monitor;
use crate::router::paths;
use crate::router::trace::{Moves, Trace};
use crate::workload::messages::ConnectionCounts;
use crate::workload::queries::QueryLog;
use crate::workload::record::{Cohort, LOST_AFTER_MS, Record};

/// The number of connections in each cohort. Downloads are not listed, because each step opens new ones.
const COHORTS: [(Cohort, u32); 4] =
    [(Cohort::Echo, 160), (Cohort::Drip, 60), (Cohort::Idle, 60), (Cohort::Udp, 60)];
const DOWNLOADS: u32 = 20;
/// The number of UDP flows that open around the loss of a director.
const YOUNG_FLOWS: u32 = 20;
/// The duration of the baseline phase without faults, in milliseconds. It equals the time that the cluster takes to
/// become stable again in a `kill-daemon` step.
const BASELINE_MS: u64 = 15_000;
/// The time over which the initial connections are opened, in milliseconds.
const RAMP_MS: u64 = 2_000;
/// The deadline for all traffic to be established.
const TRAFFIC_TIMEOUT_MS: u64 = 30_000;
/// The time in milliseconds for which a connection's data may be overdue when all daemons are killed. Connections wait
/// for the new daemons and then for their own next retransmission, which can double the delay.
const KILL_ALL_SILENCE_LIMIT_MS: u64 = 40_000;
/// Idle connections are made to exchange data within this many milliseconds after a fault, so that another director
/// takes them over while their own director is still down.
const WAKE_IDLE_MS: u64 = 2_000;

/// The settings of a run.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The seed.
    pub seed: u64,
    /// Whether faults and changes are injected.
    pub inject: bool,
    /// Whether `upgrade-proxies` kills the proxies, as a positive control.
    pub kill_proxies: bool,
    /// Whether the phase without faults follows the steps, so that the first fault comes sooner.
    pub baseline_last: bool,
    /// Whether to start Prometheus.
    pub prometheus: bool,
    /// The age from which a connection counts as replicated, in milliseconds.
    pub replicate_after_ms: u64,
    /// The number of young connections to open on failing directors, and the number that must change director for the
    /// run to be conclusive.
    pub young: YoungLoad,
}

/// The state of a run in progress.
pub struct Run {
    /// The lab.
    pub plan: Plan,
    /// The progress display.
    pub progress: Progress,
    /// Watches the router's routes.
    pub monitor: Monitor,
    /// The directors that are drained.
    pub drained: BTreeSet<Machine>,
    /// The fault that is still active and has to be ended later, if any.
    pub ongoing_fault: Option<OngoingFault>,
    /// The director whose daemon the `freeze-follower` step has stopped, if any.
    pub frozen: Option<FrozenFollower>,
    /// The processes that the next crash targets.
    pub victims: Victims,
    /// The directors whose daemons the current step restarted, if it is a step such as `disk-full` that does not always
    /// restart its targets.
    pub restarted: Vec<Machine>,
    settings: Settings,
    clients: Clients,
    tenants: tenants::Tenants,
    began_ms: u64,
    facts: Vec<StepFacts>,
    releases: GuardReleaseTracker,
    /// The number of guard releases before the first step.
    releases_before: u64,
    /// The current limit on the time for which a connection's data may be overdue before the connection counts as lost.
    silence_limit_ms: u64,
    sampler: Sampler,
    fast_lane: std::cell::RefCell<ShareTracker>,
    baseline: Baseline,
    sends_queries: bool,
    /// The time at which the traffic through proxies was established, if the run has any.
    web_since_ms: Option<u64>,
}

/// The data collected by a finished run.
pub struct RunResults {
    /// The fast lane's share of each listener's packets.
    pub fast_lane: Shares,
    /// The records of all connections.
    pub records: Vec<Record>,
    /// The DNS-like queries, if the run sent any.
    pub queries: Option<QueryLog>,
    /// The traffic through proxies, if the run had any.
    pub web: Option<WebTraffic>,
    /// The measurements of each step.
    pub facts: Vec<StepFacts>,
    /// The parameters of the run.
    pub params: RunParams,
    /// The phase without faults.
    pub baseline: Baseline,
    /// The status history of each director.
    pub histories: Vec<DirectorHistory>,
    /// The host's CPU utilization.
    pub busy: CpuUsage,
}

impl Run {
    /// Begins the traffic on a lab.
    pub async fn begin(
        plan: Plan,
        settings: Settings,
        progress: Progress,
        began_ms: u64,
    ) -> Result<Run> {
        let description = describe::describe(&plan).await?;
        let clients = Clients::start(&description.clients, &plan)?;
        if plan.topology.is_lan() {
            inject::lan::wait_for_gateway(&plan, &BTreeSet::new()).await?;
        }
        let monitor = Monitor::start(&plan.observed_router()).await?;
        let mut sampler = Sampler::start(began_ms);
        sampler.follow(&plan);
        let mut run = Run {
            tenants: tenants::Tenants::start(&plan).await?,
            plan,
            progress,
            monitor,
            drained: BTreeSet::new(),
            ongoing_fault: None,
            frozen: None,
            victims: Victims::default(),
            restarted: Vec::new(),
            settings,
            clients,
            began_ms,
            facts: Vec::new(),
            releases: GuardReleaseTracker::default(),
            releases_before: 0,
            silence_limit_ms: LOST_AFTER_MS,
            sampler,
            fast_lane: Default::default(),
            baseline: Baseline::default(),
            sends_queries: false,
            web_since_ms: None,
        };
        // Guard releases during lab setup do not count for the run.
        let reading = run.read_releases("begin").await;
        run.releases.update(&reading, &[]);
        run.open_traffic().await?;
        Ok(run)
    }

    /// The directors that are not drained.
    pub fn serving(&self) -> impl Iterator<Item = Machine> + '_ {
        self.plan.directors().filter(|d| !self.drained.contains(d))
    }

    /// Sorts `candidates` into the order in which the step targets them. The seed determines the order.
    pub fn draw(&self, step: StepName, candidates: Vec<Machine>) -> Vec<Machine> {
        let before = self.facts.iter().filter(|f| f.name == step).count();
        Draw { seed: self.settings.seed, step, nth: before as u64 }.order(candidates)
    }

    async fn open_traffic(&mut self) -> Result<()> {
        let total: u32 = COHORTS.iter().map(|(_, count)| count).sum();
        let opened_ms = now_ms();
        self.baseline = Baseline { opened_ms, from_ms: opened_ms, until_ms: opened_ms };
        self.progress.println(&format!(
            "opening {total} long-lived connections, and {} short ones a second",
            self.settings.young.per_second
        ));
        for (cohort, count) in COHORTS {
            self.clients.open(cohort, count, RAMP_MS, None).await?;
        }
        self.clients.set_young_rate(self.settings.young.per_second).await?;
        let deadline = opened_ms + RAMP_MS + TRAFFIC_TIMEOUT_MS;
        loop {
            let counts = self.counts(0, 0).await?;
            if counts.open >= u64::from(total) {
                self.baseline.from_ms = now_ms();
                self.baseline.until_ms = self.baseline.from_ms;
                return Ok(());
            }
            if counts.lost > 0 || now_ms() > deadline {
                let (_, records) = self.clients.records().await?;
                bail!("the traffic could not be established: {}", traffic_failure_reason(&records));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Runs the baseline phase, which has the same traffic and duration as a crash step but injects no fault.
    pub async fn run_baseline(&mut self) -> Result<()> {
        self.progress.println(&format!(
            "measuring {} s without a fault, for comparison",
            BASELINE_MS / 1000
        ));
        // After a step, that step's downloads are still running.
        if self.facts.is_empty() {
            self.begin_downloads().await?;
        }
        let burst = self.prepare_burst(self.settings.young.burst, &[]).await?;
        self.burst(burst).await?;
        self.baseline.from_ms = now_ms();
        let open_at_ms = self.baseline.from_ms.saturating_sub(self.eligible_age_ms());
        self.wait_for_exchanges(open_at_ms, self.baseline.from_ms, true).await?;
        let left_ms = (self.baseline.from_ms + BASELINE_MS).saturating_sub(now_ms());
        self.watch_for(left_ms).await?;
        self.baseline.until_ms = now_ms();
        Ok(())
    }

    /// Starts the downloads and waits. The wait ensures that by the time of the fault, the downloads have reached the
    /// age from which a connection counts as replicated.
    async fn begin_downloads(&mut self) -> Result<()> {
        let file = backends::bulk_file(&self.plan);
        self.clients.open(Cohort::Bulk, DOWNLOADS, 500, Some(&file)).await?;
        self.watch_for((self.eligible_age_ms() + 700).saturating_sub(BEFORE_MS)).await
    }

    /// The age from which a connection counts as replicated.
    fn eligible_age_ms(&self) -> u64 {
        self.settings.replicate_after_ms + MARGIN_MS
    }

    /// Runs one step, from its preparation to its evaluation.
    pub async fn step(&mut self, step: StepName) -> Result<()> {
        protection::wait(&self.plan).await?;
        let targets = inject::choose(self, step).await?;
        let name = step.name();
        let target_names = match step {
            StepName::Reconfigure => "the cluster".into(),
            _ if targets.is_empty() && self.plan.topology.is_lan() => "the LAN".into(),
            _ if targets.is_empty() => "the router".into(),
            _ => names(&targets),
        };
        self.progress.println(&format!(
            "{name} on {target_names}: {}",
            overview::event(step).unwrap_or(description(step))
        ));
        if step.is_crash() && step.restarts() {
            let directors: Vec<String> = targets.iter().map(|target| target.name()).collect();
            let ms =
                crash_spacing::wait_ms(&self.facts, &directors, self.baseline.opened_ms, now_ms());
            if ms > 0 {
                self.progress
                    .println(&format!("{name}: waiting until the daemons have run for a minute"));
                self.watch_for(ms).await?;
            }
        }
        if self.settings.inject {
            inject::prepare(self, step, &targets).await?;
            self.sampler.follow(&self.plan);
            prometheus::update_targets(&self.plan)?;
        }
        self.tenants.open(&self.plan).await?;
        self.begin_downloads().await?;
        self.count_unexpected_releases(&format!("{name}-before")).await;
        self.silence_limit_ms = silence_limit_ms(step);
        self.clients.set_web_timeout(self.silence_limit_ms).await?;

        let young = self.settings.young;
        let size = if step.is_crash() { young.burst } else { young.planned };
        // Prepare the burst before starting the flood, because the flood can leave this process too little CPU time for
        // the burst's thousands of path queries.
        let burst = self.prepare_burst(size, &targets).await?;
        let flood = self.start_flood(step)?;
        let cpu_share = if flood.is_some() { self.lead_with_flood().await? } else { None };
        let protects_flows = flood.is_none() && rule(step, Age::Later) == LossRule::NoLoss;
        if protects_flows && (step.is_crash() || step.cuts_off()) {
            self.clients.open(Cohort::Udp, YOUNG_FLOWS, DURATION_MS, None).await?;
        }
        let mut before = self.burst(burst).await?;
        let vips: Vec<String> = self.plan.vips().iter().map(ToString::to_string).collect();
        let mut trace = Trace::new(self.plan.observed_router());
        trace.set_flows(self.clients.flows_by_interface(&before.flows));
        trace.record_paths(&before.paths, before.queried_ms);
        // In a crash step, start tracing the paths only after the crash has taken effect. This leaves the CPU to the
        // directors that take the connections over.
        if !step.is_crash() {
            trace.follow(self.monitor.watcher(), vips.clone());
        }
        let mut effect = self.inject_if_enabled(step, &targets).await?;
        let routes = self.monitor.watcher();
        let flows = self.clients.flows(before.queried_ms).await?;
        let after = self.clients.paths(&self.plan.observed_router(), &flows).await?;
        trace.set_flows(self.clients.flows_by_interface(&flows));
        before.add(flows);
        trace.record_paths(&before.paths, effect.begin_ms);
        trace.record_paths(&after, effect.done_ms);
        if step.is_crash() {
            trace.follow(routes, vips.clone());
        }
        if let Some(change) =
            self.monitor.history().first_change(before.queried_ms, effect.begin_ms)
        {
            let (to, ms) = (&change.destination, effect.begin_ms - change.at_ms);
            effect
                .problems
                .push(format!("the router changed its route to {to} {ms} ms before the step"));
        }
        // If no director is left to take the connections over, they resume only after the repair.
        let no_survivor = step.is_crash() && self.serving().all(|d| effect.failed.contains(&d));
        if no_survivor && step != StepName::KillAll {
            effect.notes.push("no other director was serving".into());
        }
        let mut facts = StepFacts {
            name: step,
            directors: targets.iter().map(|t| t.name()).collect(),
            begin_ms: effect.begin_ms,
            cutting_ms: effect.cutting_ms,
            done_ms: effect.done_ms,
            repaired_ms: effect.done_ms,
            evaluated_ms: effect.done_ms,
            problems: Vec::new(),
            notes: Vec::new(),
            routes_moved_ms: effect.routes_moved_ms,
            bfd_ms: effect.bfd_ms,
            failed: effect.failed.iter().map(|t| t.name()).collect(),
            no_survivor,
            before: before.paths,
            after,
            moves: Moves::new(),
            routes_changed: 0,
            silence_limit_ms: self.silence_limit_ms,
            guard_releases: 0,
            guard_releases_injected: 0,
            stuck_web_clients: 0,
            pauses: Pauses::default(),
        };
        let moved =
            effect.routes_moved_ms.map_or("did not move".into(), |ms| format!("moved in {ms} ms"));
        let changed = paths::changed(&facts.before, &facts.after).len();
        self.progress.detail(&format!("{name}: routes {moved}, {changed} paths changed"));

        // Connections must resume before the repair, which could otherwise hide their loss by bringing their sessions back.
        let open_at_ms = if facts.permits_no_loss() {
            facts.done_ms
        } else {
            facts.begin_ms.saturating_sub(self.eligible_age_ms())
        };
        if !no_survivor {
            self.wait_for_exchanges(open_at_ms, facts.done_ms, true).await?;
            // Only a lost machine makes clients reconnect. Waiting for them would prolong the other faults.
            if matches!(step, StepName::LoseMachine | StepName::LoseRack) {
                facts.stuck_web_clients = self.wait_for_web(facts.done_ms).await?;
            }
        }
        self.verify_tenants(step, &mut effect).await;
        if let Some(flood) = flood {
            flood::stop(flood, &mut effect).await?;
        }
        drop(cpu_share);
        self.trace_new_flows(&mut trace).await?;
        inject::end_ongoing_fault(self).await?;
        self.trace_new_flows(&mut trace).await?;
        if self.settings.inject
            && let Err(error) = inject::repair(self, step, &targets, &mut effect).await
        {
            effect.problems.push(format!("the repair failed: {error:#}"));
        }
        facts.repaired_ms = now_ms();
        // Unless all directors failed, do not wake idle connections here. They exchange data in the next step or at
        // the end of the run.
        self.wait_for_exchanges(open_at_ms, facts.repaired_ms, no_survivor).await?;
        self.verify_tenants(step, &mut effect).await;
        facts.stuck_web_clients =
            facts.stuck_web_clients.max(self.wait_for_web(facts.repaired_ms).await?);
        (facts.guard_releases, facts.guard_releases_injected) =
            self.releases_in_step(step, &targets, &mut effect).await;
        (facts.evaluated_ms, facts.pauses) = (now_ms(), Pauses::measured());
        facts.routes_changed = self.monitor.history().changes_since(&vips, facts.begin_ms);
        match trace.moves() {
            Ok(moves) => facts.moves = moves,
            Err(error) => effect
                .problems
                .push(format!("the connections' paths could not be tracked: {error:#}")),
        }
        (facts.problems, facts.notes) = (effect.problems, effect.notes);
        self.conclude_step(&mut facts).await?;
        let repair_error =
            facts.problems.iter().find(|m| m.starts_with("the repair failed")).cloned();
        self.facts.push(facts);
        match repair_error {
            Some(reason) => bail!("{name}: {reason}"),
            None => Ok(()),
        }
    }

    async fn verify_tenants(&mut self, step: StepName, effect: &mut Effect) {
        let lost = if step == StepName::LoseMachine { &effect.failed[..] } else { &[] };
        match self.tenants.verify(lost).await {
            Some(Ok(note)) if !effect.notes.contains(&note) => effect.notes.push(note),
            Some(Err(problem)) => effect.problems.push(problem),
            _ => {}
        }
    }

    async fn inject_if_enabled(&mut self, step: StepName, targets: &[Machine]) -> Result<Effect> {
        if self.settings.inject {
            return inject::inject(self, step, targets).await;
        }
        let begin_ms = now_ms();
        let problems = vec!["nothing was injected (--no-inject)".into()];
        Ok(Effect { begin_ms, done_ms: begin_ms, problems, ..Effect::default() })
    }

    async fn counts(
        &mut self,
        since_ms: u64,
        connected_before_ms: u64,
    ) -> Result<ConnectionCounts> {
        self.clients.counts(since_ms, connected_before_ms, self.silence_limit_ms).await
    }

    /// Watches the traffic for a while.
    async fn watch_for(&mut self, ms: u64) -> Result<()> {
        let until = now_ms() + ms;
        while now_ms() < until {
            let counts = self.counts(0, 0).await?;
            self.show_counts(&counts);
            let left = until.saturating_sub(now_ms()).min(500);
            tokio::time::sleep(Duration::from_millis(left)).await;
        }
        Ok(())
    }

    fn show_counts(&self, counts: &ConnectionCounts) {
        self.progress.set_status(&format!(
            "{} long-lived connections open, {} lost, longest pause {} ms; {} short ones lost",
            counts.open, counts.lost, counts.overdue_ms, counts.young_lost
        ));
    }

    /// Waits until every connection that was open at `open_at_ms` has either exchanged data since `since_ms` or been
    /// lost. If `idle` is set, idle connections are made to exchange data too.
    async fn wait_for_exchanges(
        &mut self,
        open_at_ms: u64,
        since_ms: u64,
        idle: bool,
    ) -> Result<()> {
        if idle {
            self.clients.wake_idle(since_ms, WAKE_IDLE_MS).await?;
        }
        loop {
            let counts = self.counts(since_ms, open_at_ms).await?;
            self.show_counts(&counts);
            if counts.pending.iter().all(|(cohort, _)| *cohort == Cohort::Idle && !idle) {
                return Ok(());
            }
            // The loop terminates, because a connection that stays silent eventually counts as lost.
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until downloads and young connections have ended and all other connections have exchanged data again.
    pub async fn wind_down(&mut self) -> Result<()> {
        self.progress.println("waiting for the last downloads to end");
        self.clients.set_young_rate(0).await?;
        let now = now_ms();
        self.wait_for_exchanges(now, now, true).await?;
        let deadline = now_ms() + 90_000;
        let downloads_take_ms = backends::BULK_SIZE as u64 * 1000 / backends::BULK_RATE;
        loop {
            let counts = self.counts(0, 0).await?;
            self.show_counts(&counts);
            if counts.short_lived == 0 {
                return Ok(());
            }
            if now_ms() > deadline {
                bail!("downloads that should take {downloads_take_ms} ms have not finished");
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Runs traffic without faults for `ms`, then returns all connection records.
    pub async fn traffic_for(&mut self, ms: u64) -> Result<(u64, Vec<Record>)> {
        self.watch_for(ms).await?;
        self.progress.end();
        self.clients.records().await
    }

    /// Ends the run.
    pub async fn end(mut self) -> Result<RunResults> {
        let (taken_ms, records) = self.clients.records().await?;
        let queries = if self.sends_queries { Some(self.clients.query_log().await?) } else { None };
        let web = self.web_traffic().await?;
        self.progress.end();
        let (params, baseline) = (self.params(taken_ms), self.baseline);
        let (histories, busy) = self.sampler.samples();
        Ok(RunResults {
            records,
            queries,
            web,
            facts: self.facts,
            params,
            baseline,
            histories,
            busy,
            fast_lane: self.fast_lane.into_inner().totals(),
        })
    }

    fn params(&self, taken_ms: u64) -> RunParams {
        RunParams {
            seed: self.settings.seed,
            replicate_after_ms: self.settings.replicate_after_ms,
            began_ms: self.began_ms,
            taken_ms,
            releases_before: self.releases_before,
            young_needed: self.settings.young.needed,
            timers: Timers::of(&self.plan),
            is_placed: (self.plan.session_copies.as_deref().unwrap_or("5").parse())
                .is_ok_and(|copies: usize| self.plan.directors.len() > copies),
        }
    }

    async fn conclude_step(&mut self, facts: &mut StepFacts) -> Result<()> {
        let (taken_ms, records) = self.clients.records().await?;
        let (histories, _) = self.sampler.samples();
        facts.problems.extend(super::status_check::contradiction(
            &records,
            &histories,
            self.began_ms,
            facts.begin_ms..taken_ms,
        ));
        let alone = std::slice::from_ref(facts);
        let report = evaluate_step(
            &records,
            facts,
            u64::MAX,
            &self.params(taken_ms),
            &silence_limits(alone),
        );
        self.progress.println(&format!("  {}", overview::result(&report)));
        let eligible: u64 = report.cohorts.iter().map(|c| c.eligible).sum();
        let survived: u64 = report.cohorts.iter().map(|c| c.survived).sum();
        self.progress.detail(&format!(
            "{}: {survived} of {eligible} eligible connections survived, {} taken over, stall p99 {} ms{}",
            facts.name.name(),
            report.eligible_taken_over,
            report.stall_ms.p99,
            report.stall_bound.map_or(String::new(), |bound| format!(" ({bound})"))
        ));
        self.progress.detail(&format!("  {}", describe_young(&report)));
        for line in report.notes.iter().chain(&report.losses) {
            self.progress.detail(&format!("  {line}"));
        }
        Ok(())
    }
}

/// Returns the time for which a connection's data may be overdue in a step before the connection counts as lost.
fn silence_limit_ms(step: StepName) -> u64 {
    match step {
        StepName::KillAll => KILL_ALL_SILENCE_LIMIT_MS,
        _ => LOST_AFTER_MS,
    }
}

/// Describes the results of connections that are too young to be replicated.
fn describe_young(report: &StepReport) -> String {
    let ages = report.ages.iter().filter(|a| a.age != Age::Long);
    let each = ages.map(|a| {
        let (age, lost, moved_lost) = (a.age.name(), a.lost, a.moved_lost);
        format!("{age}: {lost} of {} lost, {moved_lost} of {} that moved", a.eligible, a.moved)
    });
    each.collect::<Vec<_>>().join("; ")
}

fn traffic_failure_reason(records: &[Record]) -> String {
    let bad: Vec<&Record> =
        records.iter().filter(|r| r.connected_ms.is_none() || r.ended.is_some()).collect();
    let Some(first) = bad.iter().find(|r| r.cohort != Cohort::Young).or(bad.first()) else {
        return "timed out".into();
    };
    format!(
        "{} connections are not open; the first is to {}: {}",
        bad.len(),
        first.remote,
        first.loss_reason()
    )
}
