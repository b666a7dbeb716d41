//! Handles the cluster membership of a simulated process: sends heartbeats, announces routes and, if the process leads
//! the control group, detects failed directors.

use std::sync::Arc;

use holdfast_node_cluster::summary::{SUMMARY_LIFETIME_MS, Summary};
use holdfast_node_routing::announce::machine::Stage;
use holdfast_node_routing::announce::view;
use holdfast_node_traffic::lan::view::View;
use holdfast_schema::cluster::{ClusterState, ControlCommand, DirectorId, MemberState};
use holdfast_state_store::control::format::readable_by_all;
use holdfast_state_store::life::roster::{Change, Lists, OMITTED};

use super::{Effects, Process};
use crate::director::announcer;
use crate::director::message::Message;
use crate::plan::Without;

const SUMMARY_INTERVAL_US: u64 = 500_000;
const PLANNED_CHECK_INTERVAL_US: u64 = 1_000_000;
const FORMAT_CHECK_INTERVAL_US: u64 = 1_000_000;
const ANNOUNCE_INTERVAL_US: u64 = 20_000;

impl Process {
    /// Applies the current membership. Returns whether the witnesses have changed for any young session that this
    /// director stores. A young session is a session that has not been replicated yet, and a witness is a director that
    /// keeps a copy of the session in memory until then.
    pub(super) fn apply_membership(&mut self, now_ms: u64) -> bool {
        self.young.apply_membership(now_ms, &self.cluster)
    }

    pub(super) fn send_heartbeats(&mut self, now_us: u64, out: &mut Effects) {
        let now_ms = now_us / 1_000;
        let others = || self.cluster.members.keys().copied().filter(|id| *id != self.me);
        self.store.send_heartbeats(now_us, &mut out.messages);
        if now_us >= self.due.summary_us {
            self.due.summary_us = now_us + SUMMARY_INTERVAL_US;
            let (revision, hash) = (self.tables.revision, self.tables.hash);
            let summary = self.announcer.summary(self.incarnation, revision, hash);
            let defending_listeners = self.tables.defending_listeners();
            let cookie_clock = Some(self.cookie_clock(now_ms));
            let summary = Arc::new(Summary {
                reads: self.max_format,
                cookie_clock,
                lacks_claims: self.cookies.ledger.lacks_claims(),
                defending_listeners,
                peer_list: self.list.clone(),
                ..summary
            });
            out.messages.extend(others().map(|to| (to, Message::Summary(summary.clone()))));
        }
    }

    /// Runs the periodic duties of the control group's leader.
    pub(super) fn run_leader_duties(&mut self, now_us: u64) {
        let now_ms = now_us / 1_000;
        if now_us >= self.due.planned_us {
            self.due.planned_us = now_us + PLANNED_CHECK_INTERVAL_US;
            let overdue = self.planned.overdue(&self.cluster, now_ms);
            if self.store.leads_control() {
                for id in overdue {
                    self.store.submit_command(now_us, ControlCommand::EndPlanned { id });
                }
            }
            self.follow_lists(now_us);
        }
        if now_us >= self.due.format_us {
            self.due.format_us = now_us + FORMAT_CHECK_INTERVAL_US;
            self.raise_format(now_us);
        }
        self.store.declare_liveness(now_us);
    }

    /// Drains and removes the directors that most lists of peers omit.
    fn follow_lists(&mut self, now_us: u64) {
        let now_ms = now_us / 1_000;
        let reported = self.summaries.iter().filter(|(id, (at_ms, _))| {
            self.cluster.members.contains_key(id) && now_ms < at_ms + SUMMARY_LIFETIME_MS
        });
        let reported = reported.filter_map(|(_, (_, summary))| summary.peer_list.clone());
        let lists = Lists(reported.chain(self.list.clone()).collect());
        for (change, director) in self.roster.step(&self.cluster, &lists, now_ms) {
            let set = |state| ControlCommand::SetState { director, state, force: None };
            let command = match change {
                Change::Undrain => set(MemberState::Active),
                Change::Drain => set(MemberState::Draining),
                Change::Remove => ControlCommand::Remove { director, force: None },
                Change::RemoveLost => {
                    ControlCommand::Remove { director, force: Some(OMITTED.to_owned()) }
                }
            };
            let is_safe = matches!(change, Change::Undrain | Change::Drain)
                || self.store.may_remove(now_us, director, change == Change::RemoveLost);
            if is_safe && self.store.leads_control() {
                self.store.submit_command(now_us, command);
            }
        }
    }

    /// Raises the cluster's format (the version of stored and exchanged data) once all members have been able to read
    /// the newer format for a while.
    fn raise_format(&mut self, now_us: u64) {
        let Process { format_upgrade, cluster, summaries, without, me, max_format, .. } = self;
        let now_ms = now_us / 1_000;
        let readable = readable_by_all(cluster, |id| {
            if id == *me || *without == Some(Without::FormatCheck) {
                return Some(*max_format);
            }
            let (at_ms, summary) = summaries.get(&id)?;
            (now_ms < at_ms + SUMMARY_LIFETIME_MS).then_some(summary.reads)
        });
        format_upgrade.observe(now_ms, readable);
        if self.store.leads_control()
            && let Some(to) = self.format_upgrade.due()
        {
            let next_director = self.cluster.next.director;
            self.store.submit_command(now_us, ControlCommand::RaiseFormat { to, next_director });
        }
    }

    pub(super) fn announce(&mut self, now_us: u64, out: &mut Effects) {
        let now_ms = now_us / 1_000;
        if now_us < self.due.announce_us {
            return;
        }
        self.due.announce_us = now_us + ANNOUNCE_INTERVAL_US;
        let prepared = self.prepare(now_ms);
        let behind = self.tables.revision != self.cluster.revision;
        let problems = [
            behind.then_some("configuration"),
            self.is_copying().then_some("persistence"),
            self.is_detached.then_some("LAN"),
        ];
        let local_reasons = problems.into_iter().flatten().map(str::to_owned).collect();
        let counters = self.packets.counters();
        let summaries = |id: DirectorId| {
            let (at_ms, summary) = self.summaries.get(&id)?;
            (now_ms < at_ms + SUMMARY_LIFETIME_MS).then(|| summary.clone())
        };
        let before = self.announcer.desired_routes();
        let outputs = self.announcer.turn(announcer::Inputs {
            now_ms,
            me: self.me,
            cluster: &self.cluster,
            quorum: self.store.has_quorum(),
            majority: self.store.has_majority(&self.cluster),
            is_isolated: self.yields_traffic && self.protection().is_isolated,
            caught_up: self.store.caught_up(),
            local_reasons,
            prepared,
            votes: self.store.votes(),
            counters: &counters,
            unreplicated: self.table.flush().unreplicated(),
            summaries: &summaries,
        });
        self.preparation.follow(outputs.prepare, now_ms);
        for request in outputs.requests {
            self.store.submit_command(now_us, view::command(self.me, request));
        }
        if outputs.desired != before {
            self.changed_ms = now_ms;
            out.desired_routes = Some(outputs.desired);
        }
        let stage = self.announcer.stage().name();
        if stage != self.stage {
            self.stage = stage;
            out.stage = Some(stage);
        }
    }

    /// Records that the guard, the daemon's watchdog process, has withdrawn the routes. The director then returns to
    /// service through the same steps as a joining director.
    pub fn on_routes_withdrawn(&mut self, now_us: u64) {
        self.announcer.on_withdrawn(now_us / 1_000, "the guard released the routes");
    }

    /// The other directors whose heartbeats arrive and that are not declared down.
    pub fn reached_peers(&self, now_ms: u64) -> impl Iterator<Item = DirectorId> + use<'_> {
        others(self.me, &self.cluster)
            .into_iter()
            .filter(move |id| self.store.is_running(now_ms, *id))
    }

    /// Handles a change in the `View` that the LAN thread publishes.
    pub fn observe_lan(&mut self, now_ms: u64, old: &View, new: &View) {
        self.is_detached = new.is_detached();
        self.surroundings.convergence_ms =
            if new.has_successor { announcer::ISOLATION_PAUSE_MS } else { 0 };
        if new.moves_sessions_since(old) {
            self.changed_ms = now_ms;
        }
    }

    /// Resumes this process after all directors have paused together. No peer can have taken over during such a pause.
    pub fn resume_with_others(&mut self, now_us: u64) {
        self.last_turn_us = now_us;
        self.packets.discard();
    }

    /// Whether the director is in service.
    pub fn is_serving(&self) -> bool {
        *self.announcer.stage() == Stage::Serving
    }
}

/// The other members that are not down.
pub(super) fn others(me: DirectorId, cluster: &ClusterState) -> Vec<DirectorId> {
    cluster.members.values().filter(|m| !m.down && m.id != me).map(|m| m.id).collect()
}
