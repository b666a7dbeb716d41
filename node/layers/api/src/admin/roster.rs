//! Carries out the changes that the [lists of peers](holdfast_state_store::life::roster) ask for, and reports where the
//! members differ from this director's list. Each change passes the same checks as an operator's command.
//!
//! `holdfast node remove` is refused for a listed director that serves, so that a late command cannot expel a
//! replacement.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use holdfast_admin::{
    DrainRequest, Finding, FindingKind, ForceRequest, Identity, RecoverRequest, Role,
};
use holdfast_node_cluster::Node;
use holdfast_node_os::clock::{TICK, mono_ms, next_tick};
use holdfast_schema::cluster::{ClusterState, Member, MemberState};
use holdfast_state_store::life::roster::{Change, Lists, OMITTED, Roster, SUCCESSION_MS, Wish};

use super::caller::{Caller, Origin};
use super::error::ApiError;
use super::findings::history::Timers;
use super::{cluster, proxies, recovery};
use crate::features::Api;

/// A difference is a finding once it has lasted longer than a planned replacement would.
const PATIENCE_MS: u64 = SUCCESSION_MS + 10_000;

/// Follows the lists, once a second.
pub async fn run(api: Api) {
    let (node, mut roster, mut timers) = (&api.node, Roster::default(), Timers::default());
    let mut refusals = BTreeMap::new();
    loop {
        next_tick(TICK).await;
        let Some(cluster) = node.cluster() else { continue };
        let lists = node.lists();
        let changes = roster.step(&cluster, &lists, mono_ms());
        let earlier = std::mem::take(&mut refusals);
        if node.control_term().is_some() {
            for (change, id) in changes {
                let member = &cluster.members[&id];
                let result = carry_out(&api, change, member).await;
                refusals.extend(result.err().map(|error| (member.name.clone(), error.0)));
            }
        } else if !node.has_leader() {
            let result = recover(&api, &cluster, &lists).await;
            refusals.extend(result.err().map(|error| (node.spec.id.clone(), error.0)));
        }
        timers.begin_round(mono_ms());
        let mut findings = unreadable(node);
        let mut waiting = differences(node, &cluster);
        // A drain lasts as long as its transfers.
        waiting.retain(|difference| {
            cluster.member_named(&difference.subject).is_none_or(|member| {
                member.state == MemberState::Active
                    || lists.wish(&cluster, member.address) != Some(Wish::Leave)
            })
        });
        for (name, refusal) in &refusals {
            let message = format!("{name} cannot follow the lists of peers: {}", refusal.message);
            if earlier.get(name) != Some(refusal) {
                tracing::warn!("{message}");
            }
            waiting.retain(|difference| difference.subject != *name);
            waiting.push(FindingKind::Members.warning(name, message, &refusal.hint));
        }
        findings
            .extend(waiting.into_iter().filter(|f| timers.lasts(&f.subject, true, PATIENCE_MS)));
        node.summaries.reported.lock().insert("roster", findings);
    }
}

/// Where the members differ from this director's list.
pub(super) fn differences(node: &Node, cluster: &ClusterState) -> Vec<Finding> {
    let Some(list) = node.store.peer_list() else { return Vec::new() };
    let mut found = Vec::new();
    for machine in list.missing(cluster) {
        let reason = node.store.absence_reason(machine);
        let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
        found.push(FindingKind::Members.problem(
            machine.to_string(),
            format!("{machine} is in the list of peers, but is no member{reason}"),
            "run `holdfast status` on that machine, or delete it from the lists",
        ));
    }
    for name in &list.unresolved {
        found.push(FindingKind::Members.problem(
            name,
            format!("the name {name} in the list of peers has no address"),
            "correct the name or its DNS record; until then, this list removes no member",
        ));
    }
    let omitted = cluster.members.values().filter(|m| list.wish(m.address) == Some(Wish::Leave));
    for Member { name, address, down, .. } in omitted {
        let (message, remedy) = if node.lists().wish(cluster, *address) == Some(Wish::Leave) {
            let message = format!("{name} is leaving, because {OMITTED}");
            (message, "it leaves as soon as a listed director serves")
        } else {
            let remedy = if *down {
                "a member leaves only if most directors' lists omit it; if too few run, use `holdfast node remove NAME --force REASON`"
            } else {
                "give all directors the same list; a member leaves if most lists omit it"
            };
            (format!("the list of peers of {} omits {name}", node.spec.id), remedy)
        };
        found.push(FindingKind::Members.warning(name, message, remedy));
    }
    found
}

/// Reports a list or a secret that cannot be read.
fn unreadable(node: &Node) -> Vec<Finding> {
    let Some(peers) = node.store.listed_peers() else { return Vec::new() };
    let name = &node.spec.id;
    let finding = |reason| {
        let message = format!("{name} cannot admit machines: {reason}");
        FindingKind::Members.warning(name, message, "correct the file or the variable")
    };
    [peers.list.err(), peers.secret.err()].into_iter().flatten().map(finding).collect()
}

async fn carry_out(api: &Api, change: Change, member: &Member) -> Result<(), ApiError> {
    let (token, groups, owner, expires_in_s) = Default::default();
    let identity = Identity { token, role: Role::Admin, groups, owner, expires_in_s };
    let created_revision = Default::default();
    let caller = Caller { origin: Origin::Roster, identity, dry_run: false, created_revision };
    let state = || State(api.clone());
    let path = || Path(member.name.clone());
    match change {
        Change::Undrain => cluster::undrain(state(), caller, path()).await.map(drop),
        Change::Drain => {
            let request = Ok(Json(DrainRequest::default()));
            cluster::drain(state(), caller, path(), request).await.map(drop)
        }
        Change::Remove | Change::RemoveLost => {
            let force = (change == Change::RemoveLost).then(|| OMITTED.to_owned());
            if force.is_none() {
                // An earlier leader may have begun only the director's drain.
                proxies::drain_with(api, member, &DrainRequest::default()).await?;
                if cluster::drain_status(state(), path()).await?.state != MemberState::Drained {
                    return Ok(());
                }
            }
            let is_orderly = force.is_none();
            let request = Ok(Json(ForceRequest { force }));
            cluster::remove(state(), caller, path(), request).await.map(drop)?;
            proxies::remove_with(api, member, OMITTED, |_| is_orderly).await.map(drop)
        }
    }
}

/// Restores a majority that was lost with members that an authoritative list has given up.
async fn recover(api: &Api, cluster: &ClusterState, lists: &Lists) -> Result<(), ApiError> {
    let peers = api.node.store.control_peers();
    let silent = Vec::from_iter(peers.iter().filter(|peer| !peer.up).map(|peer| peer.id));
    if !lists.permit_recovery(cluster, &silent) {
        return Ok(());
    }
    if cluster.is_bare_pair() {
        return recovery::take_over(State(api.clone())).await.map(drop);
    }
    let plan = recovery::plan(State(api.clone())).await?.0;
    let is_given_up =
        |name: &String| cluster.member_named(name).is_some_and(|m| silent.contains(&m.id));
    if plan.run_on.as_ref() != Some(&api.node.spec.id) || !plan.silent.iter().all(is_given_up) {
        return Ok(());
    }
    let request = RecoverRequest { lost: plan.silent, force: Some(OMITTED.to_owned()) };
    recovery::recover(State(api.clone()), Ok(Json(request))).await.map(drop)
}
