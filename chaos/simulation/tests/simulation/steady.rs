//! Tests steady traffic that outlasts every timer. `holdfast-simulate steady` runs all cases.

use holdfast_simulation::plan::steady::Condition::{
    CutOff, Dead, Frozen, FullDisk, Healthy, SilentLink, StalledDisk,
};
use holdfast_simulation::plan::steady::Site::{Bgp, NonVoter, Voter};
use holdfast_simulation::plan::steady::{Condition, Site, Steady, Traffic};
use holdfast_simulation::plan::{Plan, Without};
use holdfast_simulation::run;
use holdfast_simulation::world::rules::Rule;

/// Runs some cases of one kind of traffic. The four selections together include every site and every condition.
fn is_served(traffic: Traffic, cases: &[(Site, Condition)]) {
    for &(site, condition) in cases {
        let case = Steady { traffic, site, condition, size: 1 };
        let plan = case.plan(1);
        let (planned, outcome) = (plan.connections, run::plan(plan));
        assert!(outcome.violation.is_none(), "{case}: {}", outcome.report());
        assert_eq!(outcome.connections.0, u64::from(planned), "{case}");
    }
}

#[test]
fn dns_queries_outlast_every_timer() {
    is_served(Traffic::Dns, &[(Voter, Healthy), (Voter, Dead), (Voter, StalledDisk)]);
}

#[test]
fn short_connections_outlast_every_timer() {
    is_served(Traffic::Short, &[(Voter, Dead), (NonVoter, CutOff)]);
}

#[test]
fn keep_alive_connections_outlast_every_timer() {
    is_served(Traffic::KeepAlive, &[(Voter, Healthy), (Voter, Dead)]);
}

#[test]
fn pooled_connections_outlast_every_timer() {
    is_served(
        Traffic::Pooled,
        &[(Voter, Dead), (Voter, SilentLink), (NonVoter, FullDisk), (Bgp, Frozen)],
    );
}

#[test]
fn too_many_live_connections_are_detected() {
    let case = Steady { traffic: Traffic::KeepAlive, site: Voter, condition: Healthy, size: 1 };
    let plan = case.plan(1);
    let outcome = run::plan(Plan { connections: 8 * plan.connections, ..plan });
    assert_eq!(outcome.violation.map(|violation| violation.rule), Some(Rule::Steady));
}

/// With `no-wait` and without registrations, a young session has no copy.
#[test]
fn lost_young_connections_are_detected() {
    let case = Steady { traffic: Traffic::Pooled, site: Voter, condition: Frozen, size: 1 };
    let outcome = run::plan(Plan { without: Some(Without::Witnesses), ..case.plan(1).no_wait() });
    let rule = outcome.violation.map(|violation| violation.rule);
    assert!(matches!(rule, Some(Rule::WithoutLeader | Rule::NoReset)), "{rule:?}");
}
