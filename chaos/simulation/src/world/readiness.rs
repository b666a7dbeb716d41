//! Checks that a joining director has the stored sessions before it begins to attract their traffic. The check
//! inspects the session tables directly instead of relying on the director's own status.
//!
//! A director attracts traffic by announcing the virtual IPs (VIPs) with the best route metric.

use std::collections::BTreeSet;

use holdfast_node_routing::announce::desired::METRIC_BEST;
use holdfast_node_routing::announce::machine::Stage;
use holdfast_node_routing::announce::steps::DrainStep;
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{Incarnation, SessionLookup, SessionSink};

use super::World;
use super::coverage::CoveragePoint;
use super::rules::Rule;
use crate::director::process::Process;
use crate::plan::forwarding;

/// Whether a director that announces the VIP with this metric attracts clients.
fn attracts(metric: Option<u32>) -> bool {
    metric.is_some_and(|metric| metric <= METRIC_BEST)
}

/// Whether a director at this stage has completed the steps that precede announcing its VIPs.
fn may_attract(stage: &Stage) -> bool {
    matches!(stage, Stage::Vips(_) | Stage::Serving)
}

impl World {
    /// Checks a director that has entered a new stage in the process of announcing its routes.
    pub(super) fn check_readiness(&mut self, id: u32, stage: &str) {
        match stage {
            "flushing" => {
                let stored = self.stored_incarnations();
                self.stored_at_join.insert(id, stored);
            }
            "announcing-vips" => {
                self.note_attracting(id);
                let Some(stored) = self.stored_at_join.remove(&id) else { return };
                let (lacking, ended) = self.find_missing_session(id, &stored);
                self.coverage.reach(CoveragePoint::LackedOnlyEndedSessions, ended);
                if let Some((flow, description)) = lacking {
                    self.violate(
                        Rule::Ready,
                        format!("director {id} announces VIPs: {description}"),
                        flow,
                    );
                }
            }
            _ => {}
        }
    }

    /// The sessions that the store has acknowledged to any director.
    fn stored_incarnations(&self) -> BTreeSet<Incarnation> {
        let (now_us, mut stored) = (self.queue.now_us(), BTreeSet::new());
        for director in &self.directors {
            let Some(process) = director.process.as_deref() else { continue };
            process.table.inspection().for_each(
                director.clock.local_us(now_us) / 1_000,
                |record, is_stored| {
                    stored.extend(is_stored.then_some(record.incarnation));
                },
            );
        }
        stored
    }

    /// Checks that a director announces the VIP with the best metric only in a stage in which it may attract traffic.
    pub(super) fn check_announcement(&mut self, id: u32, metric: Option<u32>, stage: &Stage) {
        // A director serves until its drain hands the traffic over, so the end of an isolation restores its routes.
        // The step `VipsWorse` begins with the routes still unchanged.
        let has_handed_over = match stage {
            Stage::Draining(drain) => !matches!(
                drain.current_step(),
                DrainStep::Waiting
                    | DrainStep::Flushing
                    | DrainStep::MovingVotes
                    | DrainStep::VipsWorse
            ),
            other => *other == Stage::Drained,
        };
        let restores = self.restores_routes(id, attracts(metric)) && !has_handed_over;
        if attracts(metric) && !may_attract(stage) && !restores {
            let description = format!(
                "director {id} announces the VIP with the best metric in stage {}",
                stage.name()
            );
            self.violate(Rule::Ready, description, None);
        }
    }

    /// Finds an open session among `stored` that another serving director has and director `id` lacks. Missing
    /// sessions whose connections have ended are skipped, and the second return value is their number.
    fn find_missing_session(
        &self,
        id: u32,
        stored: &BTreeSet<Incarnation>,
    ) -> (Option<(Option<u64>, String)>, u64) {
        let now_us = self.queue.now_us();
        let Some(joiner) = self.directors[id as usize - 1].process.as_deref() else {
            return (None, 0);
        };
        let members = &joiner.cluster().members;
        // A session may outlive its connection. Lacking such a session is harmless, because its client sends no more
        // packets.
        let used = self.hosts.sockets();
        let (mut lacking, mut ended) = (None, 0);
        for other in self.directors.iter().filter(|d| d.id != id && d.is_running()) {
            let Some(process) = other.process.as_deref() else { continue };
            // Skip a director that is cut off, because the store may have ended its sessions meanwhile.
            let down = members.get(&DirectorId(other.id)).is_none_or(|m| m.down);
            if !process.is_serving() || other.cut_since.is_some() || down {
                continue;
            }
            process.table.inspection().for_each(
                other.clock.local_us(now_us) / 1_000,
                |record, is_stored| {
                    let open = record.flags.established() && !record.flags.closing();
                    // A session that has been idle for half its timeout may be expiring.
                    let is_fresh = record.idle_ms() < record.idle_limit_ms() / 2;
                    let client = record.key.source();
                    let flow = forwarding::encode_socket(client);
                    // A joining director without a replica of the shard fetches the session on demand, so two replicas with
                    // the session are enough. Accept one replica if no other is running, because replicas can die after the
                    // barrier.
                    let has =
                        |p: &Process| !matches!(p.table.find(&record.key), SessionLookup::NotFound);
                    let replicas =
                        || self.processes().filter(|(_, p)| !self.is_outside(p, &record.key));
                    let known = || {
                        has(joiner)
                            || self.is_outside(joiner, &record.key)
                                && replicas().filter(|(_, p)| has(p)).count()
                                    >= replicas().count().clamp(1, 2)
                    };
                    if open
                        && is_stored
                        && is_fresh
                        && stored.contains(&record.incarnation)
                        && record.owner.0 == other.id
                        && lacking.is_none()
                        && !self.losses.is_permitted(flow)
                        && !known()
                    {
                        if !used.contains(&client) {
                            ended += 1;
                            return;
                        }
                        let description = format!(
                            "it lacks a session that director {} has: {} (age {} ms)",
                            other.id, record.key, record.created_age_ms
                        );
                        lacking = Some((Some(flow), description));
                    }
                },
            );
        }
        (lacking, ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Plan;
    use holdfast_node_routing::announce::desired::METRIC_WORSE;

    #[test]
    fn director_may_attract_traffic_only_when_announcing_vips_or_serving() {
        assert!(attracts(Some(METRIC_BEST)) && !attracts(Some(METRIC_WORSE)) && !attracts(None));
        for stage in [Stage::Down, Stage::Planning, Stage::Preparing(1), Stage::Lips(1)] {
            assert!(!may_attract(&stage), "{stage:?}");
        }
        assert!(may_attract(&Stage::Vips(1)) && may_attract(&Stage::Serving));
    }

    #[test]
    fn director_may_lack_a_session_whose_client_is_gone() {
        let plan = (1..).map(Plan::fault_free).find(|plan| plan.founding == 3);
        let mut world = World::new(plan.expect("some seed has three directors"));
        world.begin();
        while world.step(12_000_000) {}
        let now_ms = world.directors[0].clock.local_us(world.queue.now_us()) / 1_000;
        let table = &world.directors[0].process.as_deref().unwrap().table;
        let mut open = None;
        table.inspection().for_each(now_ms, |record, _| {
            open = open.take().or(record.flags.is_ongoing().then(|| record.clone()));
        });
        let mut record = open.expect("some session is open");
        (record.key.src_port, record.reply.dst_port, record.owner) = (1, 1, DirectorId(1));
        (record.created_age_ms, record.client.age_ms) = (60_000, 0);
        table.created(&record);
        assert_eq!(world.find_missing_session(2, &[record.incarnation].into()), (None, 1));
    }
}
