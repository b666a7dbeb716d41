use holdfast_node_fixture::{cluster, member};
use holdfast_schema::protection::{Coverage, Shortfall};

use super::*;

fn reported(member: &Member, shortfall: Option<Shortfall>) -> Reported<'_> {
    let coverage = if shortfall.is_some() { Coverage::Nothing } else { Coverage::Domain };
    Reported {
        member,
        protection: Protection { coverage, shortfall, is_isolated: false },
        announcement: Some(Announcement::Announced),
        defending_listeners: BTreeSet::new(),
        floods: FloodEffects::default(),
        has_stateful_path: false,
    }
}

fn reasons(found: &[Unprotected]) -> Vec<&str> {
    found.iter().map(|entry| entry.reason.as_str()).collect()
}

#[test]
fn healthy_cluster_has_no_entries() {
    assert!(of_directors(&cluster(), &[reported(&member(1, false), None)]).is_empty());
    assert!(of_listeners(&cluster()).is_empty());
}

#[test]
fn only_faults_of_peers_are_failures() {
    let member = member(1, false);
    let all = Vec::from_iter(Shortfall::ALL.iter().map(|s| reported(&member, Some(*s))));
    let mut found = of_directors(&cluster(), &all);
    assert_eq!(found.len(), all.len());
    found.retain(|entry| entry.is_failure);
    assert_eq!(reasons(&found), ["silent", "refused", "copying"]);
}

#[test]
fn director_without_traffic_is_no_failure() {
    let mut members = [1, 2, 3, 4].map(|id| member(id, false));
    members[3].state = MemberState::Drained;
    let mut all = members.each_ref().map(|member| reported(member, Some(Shortfall::Silent)));
    all[1].announcement = Some(Announcement::Worse);
    all[2].announcement = Some(Announcement::Withdrawn);
    let found = of_directors(&cluster(), &all);
    assert_eq!(
        Vec::from_iter(found.iter().map(|entry| (entry.subject.as_str(), entry.is_failure))),
        [("new connections on d3", false), ("new connections on d1, d2", true)]
    );
}

#[test]
fn nearer_copy_names_the_uncovered_failure() {
    let member = member(1, false);
    let mut director = reported(&member, Some(Shortfall::NoWait));
    director.protection.coverage = Coverage::Director;
    let found = of_directors(&cluster(), &[director]);
    assert!(found[0].cause.contains("not of its failure domain, because"));
    assert!(found[0].cause.contains("`second-copy` is \"nearest\""));
}

#[test]
fn flood_defences_are_listed_without_failure() {
    let member = member(1, false);
    let director = Reported {
        defending_listeners: [ListenerId(1)].into(),
        floods: FloodEffects { skips_commits: true, evicts_copies: true },
        ..reported(&member, None)
    };
    let found = of_directors(&cluster(), &[director]);
    assert_eq!(reasons(&found), ["syn_flood", "flood", "copies_evicted"]);
    assert!(found.iter().all(|entry| !entry.is_failure && entry.affects_listener("web")));
    assert!(!found[0].affects_listener("other"));
}

#[test]
fn listener_settings_are_listed_without_failure() {
    let mut cluster = cluster();
    let spec = &mut cluster.listeners.get_mut("web").unwrap().spec;
    spec.replicate_after = ReplicateAfter::Never;
    spec.options.syn_cookies = SynCookies::Always;
    let found = of_listeners(&cluster);
    assert_eq!(reasons(&found), ["never_replicated", "cookies_always"]);
    assert!(found.iter().all(|entry| !entry.is_failure && entry.subject.ends_with("listener web")));
}

#[test]
fn flood_is_reported_until_its_counter_rests() {
    let mut rise = RecentRise::default();
    assert!(!rise.record(0));
    assert!((0..FLOOD_ROUNDS).all(|_| rise.record(7)));
    assert!(!rise.record(7));
}
