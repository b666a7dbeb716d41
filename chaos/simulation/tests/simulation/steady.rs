//! Tests steady traffic that outlasts every timer. `holdfast-simulate steady` runs all cases.

use holdfast_simulation::plan::steady::{Condition, Site, Steady, Traffic};
use holdfast_simulation::plan::{Plan, Without};
use holdfast_simulation::run;
use holdfast_simulation::world::rules::Rule;

/// Runs the traffic with a dead voter, and in a quarter of the other cases, so that the four kinds of traffic together
/// meet every condition.
fn is_served(traffic: Traffic) {
    for (n, case) in Steady::all(1).filter(|case| case.traffic == traffic).enumerate() {
        let is_basic = (case.site, case.condition) == (Site::Voter, Condition::Dead);
        if is_basic || Traffic::ALL[n % Traffic::ALL.len()] == traffic {
            let plan = case.plan(1);
            let (planned, outcome) = (plan.connections, run::plan(plan));
            assert!(outcome.violation.is_none(), "{case}: {}", outcome.report());
            assert_eq!(outcome.connections.0, u64::from(planned), "{case}");
        }
    }
}

#[test]
fn dns_queries_outlast_every_timer() {
    is_served(Traffic::Dns);
}

#[test]
fn short_connections_outlast_every_timer() {
    is_served(Traffic::Short);
}

#[test]
fn keep_alive_connections_outlast_every_timer() {
    is_served(Traffic::KeepAlive);
}

#[test]
fn pooled_connections_outlast_every_timer() {
    is_served(Traffic::Pooled);
}

#[test]
fn too_many_live_connections_are_detected() {
    let case = Steady {
        traffic: Traffic::KeepAlive,
        site: Site::Voter,
        condition: Condition::Healthy,
        size: 1,
    };
    let plan = case.plan(1);
    let outcome = run::plan(Plan { connections: 8 * plan.connections, ..plan });
    assert_eq!(outcome.violation.map(|violation| violation.rule), Some(Rule::Steady));
}

#[test]
fn lost_young_connections_are_detected() {
    let case = Steady {
        traffic: Traffic::Pooled,
        site: Site::Voter,
        condition: Condition::Frozen,
        size: 1,
    };
    let outcome = run::plan(Plan { without: Some(Without::Witnesses), ..case.plan(1) });
    let rule = outcome.violation.map(|violation| violation.rule);
    assert!(matches!(rule, Some(Rule::WithoutLeader | Rule::NoReset)), "{rule:?}");
}
