//! Gives each listener and each site its verdict.
//!
//! A verdict comes from the outcome of recent attempts. Clients whose packets reach no director, and clients who have
//! yet to try, are covered by what the cluster knows: whether the VIP is attracted, and whether a backend is available.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use holdfast_admin::{
    AddressState, Announcement, ClusterStatus, Failures, Finding, FindingKind, ListenerStatus,
    Outage, Served, Verdict,
};
use holdfast_director::counter_slots::Failure;
use holdfast_node_http::proxies::{Unusable, used_groups};
use holdfast_node_http::site_certificates::{applied, coverage, now_s};
use holdfast_node_routing::outages::attempts::{
    Cause, NO_REPLY, OVERLOAD, RESET, SERVER_ERROR, UNANSWERED, UNFINISHED, UNTRUSTED,
};
use holdfast_node_routing::outages::drops;
use holdfast_node_routing::outages::verdict::{Judgement, Subject};
use holdfast_node_traffic::lan;
use holdfast_schema::cluster::{BackendId, ClusterState, Listener, PROXY_GROUP};
use holdfast_schema::config::ListenerSpec;
use holdfast_schema::session::ForwardingMode;

use super::services;
use crate::features::Api;

/// The number of causes that a verdict lists.
const MAX_CAUSES: usize = 5;

const REFUSED: &str = Failure::Refused.label();
const LIMIT: &str = Failure::Limit.label();

/// A reason why clients fail.
#[derive(Clone)]
pub(super) struct Obstacle {
    state: Served,
    pub(super) explanation: String,
    remedy: String,
}

fn obstacle(state: Served, explanation: impl Into<String>, remedy: &str) -> Option<Obstacle> {
    Some(Obstacle { state, explanation: explanation.into(), remedy: remedy.to_owned() })
}

fn worst(obstacles: impl IntoIterator<Item = Option<Obstacle>>) -> Option<Obstacle> {
    obstacles.into_iter().flatten().min_by_key(|obstacle| obstacle.state)
}

/// What the directors know about the delivery of the VIPs.
pub(super) struct Delivery {
    undelivered: BTreeMap<IpAddr, bool>,
    withdrawn: BTreeSet<IpAddr>,
    lan: HashMap<IpAddr, (AddressState, bool)>,
}

impl Delivery {
    pub(super) fn new(api: &Api, undelivered: BTreeMap<IpAddr, bool>) -> Delivery {
        let addresses = api.lan.iter().flat_map(|lan| lan::report::status(lan).addresses);
        let lan = addresses.map(|a| (a.address, (a.state, a.holder.is_some()))).collect();
        Delivery { undelivered, withdrawn: api.node.summaries.withdrawn_vips(), lan }
    }

    /// Adds the withdrawal of a VIP, if there is one, to the other reason why its clients fail.
    pub(super) fn with_withdrawal(&self, vip: IpAddr, other: Option<Obstacle>) -> Option<Obstacle> {
        const WITHDRAWN: &str = "`no-backend` has withdrawn the VIP";
        const REMEDY: &str = "the VIP returns once one of its listeners has had an available backend for 10 to 80 s; \
                              see `holdfast backend list`";
        if !self.withdrawn.contains(&vip) {
            return other;
        }
        let Some(Obstacle { explanation, remedy, .. }) = other else {
            return obstacle(Served::Down, WITHDRAWN, REMEDY);
        };
        obstacle(Served::Down, format!("{explanation}; {WITHDRAWN}"), &remedy)
    }

    /// Why the clients of a VIP reach no director.
    pub(super) fn obstacle(&self, vip: IpAddr) -> Option<Obstacle> {
        const REMEDY: &str = "repair the fault of the network that is listed with this one";
        match (self.undelivered.get(&vip), self.lan.get(&vip)) {
            (Some(false), _) => {
                obstacle(Served::Down, "the routers do not deliver the VIP", REMEDY)
            }
            (Some(true), _) => {
                obstacle(Served::Degraded, "a router does not deliver the VIP", REMEDY)
            }
            (_, Some((AddressState::Conflict, is_held))) => {
                let state = if *is_held { Served::Degraded } else { Served::Down };
                obstacle(state, "another host answers for the address", REMEDY)
            }
            (_, Some((AddressState::Unheld, _))) => {
                obstacle(Served::Down, "no director holds the address on the LAN", REMEDY)
            }
            _ => None,
        }
    }
}

fn remedy(failures: &Failures, mode: ForwardingMode) -> &'static str {
    let reason = failures.reason.as_str();
    let group = failures.backend.as_ref().and_then(|backend| backend.split_once('/'));
    let is_at_proxy = group.is_some_and(|(group, _)| group == PROXY_GROUP);
    match (reason, mode) {
        (UNANSWERED, _) if failures.backend.is_none() => {
            "restore the network between the directors; an isolated director holds new connections back"
        }
        (UNANSWERED, ForwardingMode::Dnat) => {
            "check that the backends run, and that their answers return through a director (the policy route of `dnat`)"
        }
        (UNANSWERED, _) => {
            "check that the backends run, that their firewalls accept the LIP pool, and that they have a route to it"
        }
        (UNFINISHED, _) if mode.is_direct() => {
            "check that the backends run, have the VIP and can reach the clients; see `holdfast-backend status`"
        }
        (UNFINISHED, _) => "check the route and the filters from the directors back to the clients",
        (REFUSED, _) => {
            "check that the server listens on the backend's port, and check that port's health"
        }
        (NO_REPLY | RESET, _) if is_at_proxy => {
            "check the proxy's log and load, and whether it reaches the servers"
        }
        // Only requests fail without naming a backend.
        (NO_REPLY, _) if failures.backend.is_none() => {
            "check the servers' logs and load; a server that hangs passes a `tcp` check, so use an HTTP check \
             (`holdfast site set NAME --check PATH`)"
        }
        (NO_REPLY | RESET, _) => {
            "check the servers' logs and load, and the MTU and the loss on the directors' links"
        }
        (SERVER_ERROR, _) => "`holdfast top` shows the rules and the backends that fail",
        (UNTRUSTED, _) => "check the issuer and the chain with `holdfast certificate list`",
        (LIMIT, _) => "add backends, or raise `max-connections` or `max-new-connections`",
        (OVERLOAD, _) => "give the directors more CPU or `workers`, or add directors",
        _ => drops::remedy(reason).unwrap_or("`holdfast explain CLIENT` shows the reason"),
    }
}

/// The outcomes of the recent attempts.
struct Traffic<'c> {
    cluster: &'c ClusterState,
    judgements: Arc<BTreeMap<Subject, Judgement>>,
    names: OnceCell<HashMap<BackendId, (&'c str, &'c str)>>,
}

impl Traffic<'_> {
    fn backend_name(&self, id: BackendId) -> Option<String> {
        let (group, name) = self.names.get_or_init(|| self.cluster.backend_names()).get(&id)?;
        Some(format!("{group}/{name}"))
    }

    fn failures(&self, judged: &Judgement) -> Vec<Failures> {
        let describe = |(Cause(reason, backend), count): &(Cause, u64)| Failures {
            reason: holdfast_common::text::printable(reason),
            backend: backend.and_then(|id| self.backend_name(id)),
            count: *count,
        };
        judged.failures.iter().take(MAX_CAUSES).map(describe).collect()
    }

    fn obstacle(&self, subject: &Subject, mode: ForwardingMode) -> Option<Obstacle> {
        let judged = self.judgements.get(subject).filter(|j| j.state != Served::Served)?;
        let failures = self.failures(judged);
        let describe = |Failures { reason, backend, count }: &Failures| match backend {
            Some(backend) => format!("{count} {reason} at {backend}"),
            None => format!("{count} {reason}"),
        };
        let explanation = format!(
            "{} of {} {} failed in the last {} s ({})",
            judged.failures.iter().map(|(_, count)| count).sum::<u64>(),
            judged.attempts,
            if matches!(subject, Subject::Connections(_)) { "connections" } else { "requests" },
            judged.rounds,
            Vec::from_iter(failures.iter().map(describe)).join(", ")
        );
        let remedy = remedy(failures.first()?, mode);
        let Some(director) = judged.director.and_then(|id| self.cluster.members.get(&id)) else {
            return obstacle(judged.state, explanation, remedy);
        };
        let name = &director.name;
        obstacle(
            judged.state,
            format!("{explanation}, nearly all on {name}"),
            &format!("drain {name}, and check its routes and its links; otherwise {remedy}"),
        )
    }

    /// Builds a verdict with the counts of the subject that fares worst.
    fn verdict(&self, name: &str, subjects: &[Subject], obstacle: Option<&Obstacle>) -> Verdict {
        let judged = subjects.iter().filter_map(|subject| self.judgements.get(subject));
        let judged = judged.min_by_key(|judged| judged.state);
        Verdict {
            name: name.to_owned(),
            is_site: matches!(subjects, [Subject::Site(_)]),
            state: obstacle.map_or(Served::Served, |obstacle| obstacle.state),
            attempts: judged.map_or(0, |judged| judged.attempts),
            failures: judged.map(|judged| self.failures(judged)).unwrap_or_default(),
            explanation: obstacle.map(|obstacle| obstacle.explanation.clone()),
        }
    }
}

fn finding(subject: String, details: &str, obstacle: &Obstacle) -> Finding {
    let Obstacle { state, explanation, remedy } = obstacle;
    let kind = if *state == Served::Down { FindingKind::Down } else { FindingKind::Degraded };
    let message = format!("{subject}{details} is {}: {explanation}", state.label());
    kind.problem(subject, message, remedy)
}

/// Why a listener's connections fail, whatever they request.
fn front_obstacle(
    traffic: &Traffic<'_>,
    listener: &Listener,
    unattracted: Option<Obstacle>,
) -> Option<Obstacle> {
    let subject = Subject::Connections(listener.id);
    let has_served = traffic.judgements.get(&subject).is_some_and(|judged| judged.has_served);
    // Served clients refute that all of them fail, for example where only the probes are filtered.
    let unattracted = unattracted.filter(|obstacle| obstacle.state != Served::Down || !has_served);
    worst([unattracted, traffic.obstacle(&subject, listener.spec.mode)])
}

/// Adds the verdicts to the cluster's status, and returns a finding for each cause of failing clients. A site that fails
/// only because its listener does gets no finding of its own.
pub(super) fn judge(
    api: &Api,
    cluster: &ClusterState,
    delivery: &Delivery,
    status: &mut ClusterStatus,
) -> Vec<Finding> {
    const BACKEND_REMEDY: &str =
        "`holdfast backend list` shows why each backend fails its check or is unusable";
    const PROXY_REMEDY: &str = "`holdfast proxy list` shows the proxies, whose ports 7080 and 7081 must be open; \
                                `holdfast setup --proxy` adds one";
    const CERTIFICATE_REMEDY: &str =
        "replace a certificate with `holdfast certificate replace`, or add one to the listener";

    let traffic = Traffic { cluster, judgements: api.outages.judgements(), names: OnceCell::new() };
    let mut live = status.nodes.iter().filter(|node| node.up);
    let unannounced = obstacle(
        Served::Down,
        "no reachable director announces the VIPs",
        "repair the fault of the directors that is listed with this one, or undrain a director",
    );
    let unannounced =
        unannounced.filter(|_| live.all(|node| node.announcement == Some(Announcement::Withdrawn)));
    let has_proxy = status.proxies.iter().any(|proxy| proxy.state.receives_connections());
    let empty_groups = services::group_problems(cluster, &status.backends);
    let unusable = Unusable::reported(&api.proxies.reports, &status.proxies);
    let shortfalls = unusable.shortfalls(cluster, &api.health.current());
    let certificates = applied(&api.node).ok();
    let content_obstacle = |spec: &ListenerSpec| {
        let groups = used_groups(spec);
        let empty = Vec::from_iter(groups.iter().filter_map(|group| empty_groups.get(*group)));
        let state = if empty.len().max(1) < groups.len() { Served::Degraded } else { Served::Down };
        let backends =
            empty.first().copied().or(shortfalls.of(spec).and_then(|s| s.problem.as_ref()));
        let certificate =
            certificates.as_ref().and_then(|c| coverage::listener_problem(c, spec, now_s()));
        worst([
            backends.and_then(|problem| obstacle(state, problem, BACKEND_REMEDY)),
            certificate.and_then(|problem| obstacle(Served::Down, problem, CERTIFICATE_REMEDY)),
        ])
    };

    let sites = cluster.spec.site_listeners();
    let mut of_sites: BTreeMap<&str, (Option<Obstacle>, Option<Obstacle>)> = BTreeMap::new();
    let mut findings = Vec::new();
    for entry in status.listeners.iter_mut().flatten() {
        let Some(listener) = cluster.listeners.get(&entry.name) else { continue };
        let unattracted = unannounced.clone().or_else(|| delivery.obstacle(listener.spec.vip));
        let no_backend = entry.problem.as_ref().and_then(|problem| match entry.proxied {
            None => obstacle(Served::Down, problem, BACKEND_REMEDY),
            Some(_) => obstacle(Served::Down, problem, PROXY_REMEDY).filter(|_| !has_proxy),
        });
        let front = worst([no_backend, front_obstacle(&traffic, listener, unattracted)]);
        let subjects = [Subject::Requests(entry.name.clone()), Subject::Connections(listener.id)];
        let own = worst([
            front.clone(),
            entry.proxied.and_then(|_| content_obstacle(cluster.as_written(listener))),
            traffic.obstacle(&subjects[0], listener.spec.mode),
        ]);
        let own = delivery.with_withdrawal(listener.spec.vip, own);
        let front = delivery.with_withdrawal(listener.spec.vip, front);
        let verdict = traffic.verdict(&entry.name, &subjects, own.as_ref());
        name_cookie_failure(entry, &verdict);
        status.verdicts.push(verdict);
        let protocol = entry.proxied.unwrap_or(entry.protocol.into());
        let details = format!(" ({protocol} {})", entry.front_text());
        let found = own.map(|own| finding(format!("listener {}", entry.name), &details, &own));
        if let Some(Finding { message, remedy, .. }) = found.clone()
            && traffic.judgements.get(&subjects[1]).is_some_and(|j| j.state != Served::Served)
        {
            let kind = FindingKind::ListenerUnanswered.label().to_owned();
            let directors = status.nodes.iter().map(|node| node.name.clone()).collect();
            status.outages.get_or_insert_default().push(Outage {
                kind,
                directors,
                message,
                remedy,
            });
        }
        findings.extend(found);
        for site in sites.of(&entry.name) {
            let (own, inherited) = of_sites.entry(&site.site).or_default();
            *own = worst([own.take(), content_obstacle(&site.spec)]);
            *inherited = worst([inherited.take(), front.clone()]);
        }
    }
    for (name, (own, inherited)) in of_sites {
        let subjects = [Subject::Site(name.to_owned())];
        let own = worst([own, traffic.obstacle(&subjects[0], ForwardingMode::FullNat)]);
        findings.extend(own.iter().map(|own| finding(format!("site {name}"), "", own)));
        status.verdicts.push(traffic.verdict(name, &subjects, worst([own, inherited]).as_ref()));
    }
    findings
}

/// Notes why most connections fail, if their listener uses SYN cookies.
fn name_cookie_failure(listener: &mut ListenerStatus, verdict: &Verdict) {
    let main = verdict.failures.first().filter(|failed| 2 * failed.count > verdict.attempts);
    if let Some(syns) = listener.syns.as_mut().filter(|syns| syns.defence.is_active()) {
        syns.failure = main.filter(|_| verdict.state != Served::Served).map(|f| f.reason.clone());
    }
}
