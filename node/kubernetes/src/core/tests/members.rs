//! Tests the selection of the directors' nodes.

use std::time::Duration;

use holdfast_schema::prefix::parse_range;
use serde_json::json;

use crate::core::members::presence::{Absences, Report};
use crate::core::members::ranges::Pools;
use crate::core::members::selection::{Candidate, Candidates, DIRECTOR, Label};
use crate::core::members::{MemberList, State};
use crate::core::options::{AddressType, Options};

/// Nodes, and the list that selects among them.
#[derive(Default)]
struct Cluster {
    nodes: Candidates,
    list: MemberList,
    folders: u32,
    absences: Absences,
    now: Duration,
}

impl Cluster {
    /// Each node's zone is the first letter of its name.
    fn of(names: &str, count: usize) -> Cluster {
        let mut cluster = Cluster::default();
        names.split(' ').for_each(|name| cluster.add(name));
        cluster.select(count);
        for name in Vec::from_iter(cluster.list.nodes.keys().cloned()) {
            cluster.report(&name, Some("another"), &name);
        }
        cluster
    }

    /// Records a director's report of its members. One that is down has a `-` before its name.
    fn report(&mut self, name: &str, leader: Option<&str>, members: &str) {
        let member = |word: &str| (word.trim_matches('-').to_owned(), !word.starts_with('-'));
        let members = members.split_whitespace().map(member).collect();
        self.folders += 1;
        let report = Report { name: name.into(), leader: leader.map(Into::into), members };
        self.list.record(&report, self.folders.into());
    }

    /// Selects now, and again after some seconds.
    fn select_after(&mut self, seconds: u64, count: usize) -> String {
        self.select(count);
        self.now += Duration::from_secs(seconds);
        self.select(count)
    }

    fn add(&mut self, name: &str) {
        let address = format!("192.0.{}.{}", name.as_bytes()[0], &name[1..]);
        let node = json!({
            "metadata": { "name": name, "labels": { "topology.kubernetes.io/zone": name[..1] } },
            "status": { "addresses": [{ "type": "InternalIP", "address": address }], "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        self.nodes.extend([Candidate::new(node.into(), &Options::default(), "here")]);
    }

    fn node(&mut self, name: &str) -> &mut Candidate {
        self.nodes.get_mut(name).unwrap()
    }

    /// Returns the entries. A cordoned node has a `?`, and a leaving one a `!`.
    fn select(&mut self, count: usize) -> String {
        let overdue = self.absences.overdue(&self.list, &self.nodes, self.now);
        self.list.select(&self.nodes, &overdue, count, || {
            self.folders += 1;
            self.folders.to_string()
        });
        for (name, label) in self.list.label_changes(&self.nodes.clone()) {
            let node = self.nodes.get_mut(name).unwrap();
            (node.label, node.folder) =
                (label, self.list.nodes.get(name).map(|entry| entry.folder.clone()));
        }
        let sign = |state| match state {
            State::Serving => "",
            State::Cordoned => "?",
            State::Leaving => "!",
        };
        Vec::from_iter(
            self.list.nodes.iter().map(|(name, entry)| format!("{name}{}", sign(entry.state))),
        )
        .join(" ")
    }
}

#[test]
fn lips_come_from_end_of_each_family() {
    let divide = |ranges: &str, directors| {
        let ranges =
            Vec::from_iter(ranges.split(',').flat_map(|range| parse_range(range).unwrap()));
        Pools::divide(&ranges, directors).map(|pools| format!("{:?} {:?}", pools.vips, pools.lips))
    };
    assert_eq!(
        divide("192.0.2.240-192.0.2.245", 2).unwrap(),
        "[192.0.2.240/31, 192.0.2.242/32] [192.0.2.243/32, 192.0.2.244/32, 192.0.2.245/32]"
    );
    assert_eq!(
        divide("192.0.2.252/30,2001:db8::/126", 1).unwrap(),
        "[192.0.2.252/32, 2001:db8::/127] [192.0.2.253/32, 192.0.2.254/32, 2001:db8::2/128, 2001:db8::3/128]"
    );
    assert!(
        divide("2001:db8::/48", 5).unwrap().ends_with("2001:db8:0:ffff:ffff:ffff:ffff:ffff/128]")
    );
    assert!(divide("192.0.2.1-192.0.2.6", 5).unwrap_err().contains("need 6"));
    assert!(divide("192.0.2.0/24,192.0.2.7", 1).unwrap_err().contains("overlap"));
}

#[test]
fn metrics_are_served_only_at_the_nodes_address() {
    let mut cluster = Cluster::of("a1", 5);
    cluster.select(5);
    let keys = &cluster.list.files()["node_a1"];
    assert!(keys.contains("metrics-address = \"192.0.97.1:9411\""), "{keys}");
}

#[test]
fn metrics_stay_at_the_address_that_the_kubelet_probes() {
    let node = json!({
        "metadata": { "name": "a1" },
        "status": {
            "addresses": [
                { "type": "ExternalIP", "address": "203.0.113.1" },
                { "type": "InternalIP", "address": "192.0.2.1" },
            ],
            "conditions": [{ "type": "Ready", "status": "True" }],
        },
    });
    let options =
        Options { node_address_type: Some(AddressType::ExternalIP), ..Default::default() };
    let mut cluster = Cluster::default();
    cluster.nodes.extend([Candidate::new(node.into(), &options, "here")]);
    cluster.select(1);
    let files = cluster.list.files();
    assert_eq!(files["peers"], "203.0.113.1\n");
    assert!(files["node_a1"].contains("metrics-address = \"192.0.2.1:9411\""), "{files:?}");
}

#[test]
fn directors_spread_over_zones_and_stay() {
    let mut cluster = Cluster::of("a1 a2 a3 a4 a5 b1 b2 c1", 5);
    assert_eq!(cluster.select(5), "a1 a2 b1 b2 c1");
    assert!(cluster.list.files()["node_c1"].contains("failure-domain = \"c\""));
    cluster.add("a0");
    cluster.node("b1").is_ready = false;
    assert_eq!(cluster.select(5), "a1 a2 b1 b2 c1");
    assert_eq!(cluster.select(3), "a1 a2! b1! b2 c1");
}

#[test]
fn new_zone_gets_directors_one_at_a_time() {
    let mut cluster = Cluster::of("a1 a2 a3", 3);
    for name in ["b1", "c1", "c2"] {
        cluster.add(name);
    }
    assert_eq!(cluster.select(3), "a1 a2 a3! b1");
    assert_eq!(cluster.select(3), "a1 a2 a3! b1");
    cluster.list.nodes.remove("a3");
    assert_eq!(cluster.select(3), "a1 a2! b1 c1");
    cluster.list.nodes.remove("a2");
    assert_eq!(cluster.select(3), "a1 b1 c1");
}

#[test]
fn unsuitable_nodes_are_not_selected() {
    let mut cluster = Cluster::default();
    (1..=7).for_each(|number| cluster.add(&format!("a{number}")));
    cluster.node("a1").is_tainted = true;
    cluster.node("a2").is_ready = false;
    cluster.node("a3").is_cordoned = true;
    cluster.node("a4").address = None;
    cluster.node("a7").address = cluster.node("a6").address;
    for labels in [json!({ DIRECTOR: "elsewhere" }), json!({ "kubernetes.io/os": "windows" })] {
        let node = json!({ "metadata": { "labels": labels } });
        cluster.node("a5").is_excluded =
            Candidate::new(node.into(), &Options::default(), "here").1.is_excluded;
        assert_eq!(cluster.select(1), "a6");
    }
    assert_eq!(cluster.select(5), "a1 a6");
}

#[test]
fn returning_node_gets_a_new_folder() {
    let mut cluster = Cluster::of("a1 a2 a3", 2);
    let old = cluster.list.nodes["a1"].folder.clone();
    cluster.nodes.remove("a1");
    assert_eq!(cluster.select(2), "a2 a3");
    cluster.add("a1");
    assert_eq!(cluster.select(3), "a1 a2 a3");
    assert_ne!(cluster.list.nodes["a1"].folder, old);
}

#[test]
fn excluded_node_leaves_through_its_cluster() {
    let mut cluster = Cluster::of("a1 a2", 1);
    cluster.node("a1").is_excluded = true;
    assert_eq!(cluster.select(1), "a1! a2");
    assert_eq!(cluster.list.peers(), "192.0.97.1=leaving\n192.0.97.2\n", "a2 must ask a1");
    cluster.report("a2", Some("a2"), "a1 a2");
    assert_eq!(cluster.select(1), "a1! a2");
    cluster.report("a2", Some("a2"), "a2");
    assert_eq!(cluster.select(1), "a2");
    assert_eq!(cluster.node("a1").label, Label::None);
}

#[test]
fn lost_list_is_restored_from_nodes() {
    let mut cluster = Cluster::of("a2 a3", 2);
    let before = std::mem::take(&mut cluster.list).files();
    cluster.add("a1");
    cluster.select(2);
    assert_eq!(cluster.list.files(), before);
}

#[test]
fn new_range_is_a_problem_until_applied() {
    let mut list = Cluster::of("a1", 1).list;
    let pools = Pools::divide(&parse_range("192.0.2.0/28").unwrap(), 1).unwrap();
    list.problem = None;
    assert!(list.obstacle(&pools).is_some());
    list.set_pools(&pools);
    assert!(list.problem.take().is_some() && list.obstacle(&pools).is_none());
}

#[test]
fn new_cluster_waits_for_unknown_directors() {
    let mut cluster = Cluster::of("a1 a2", 1);
    (cluster.list, cluster.node("a1").folder) = (MemberList::default(), None);
    assert_eq!([cluster.select(1), cluster.select(1)], ["", "a1"]);
}

#[test]
fn cordoned_node_keeps_its_place_until_another_is_free() {
    let mut cluster = Cluster::of("a1 a2", 2);
    cluster.node("a1").is_cordoned = true;
    assert_eq!(cluster.select(2), "a1? a2");
    assert_eq!(cluster.list.peers(), "192.0.97.1=drained\n192.0.97.2\n");
    cluster.add("a3");
    assert_eq!(cluster.select(2), "a1! a2 a3");
    cluster.node("a1").is_cordoned = false;
    assert_eq!(cluster.select(2), "a1! a2 a3");
}

#[test]
fn node_without_director_loses_its_place_to_a_free_one() {
    let mut cluster = Cluster::of("a1 a2 a3", 3);
    cluster.report("a1", Some("a1"), "a1 a2 -a3");
    assert_eq!(cluster.select_after(600, 3), "a1 a2 a3");
    cluster.add("a4");
    assert_eq!(cluster.select(3), "a1 a2 a3! a4");
}

#[test]
fn director_that_clears_its_marks_keeps_its_place() {
    let mut cluster = Cluster::of("a1 a2 a3", 2);
    for _ in 0..10 {
        cluster.report("a2", None, "-a1 a2");
        cluster.report("a1", None, "a1 -a2");
        assert_eq!(cluster.select_after(50, 2), "a1 a2");
    }
}

#[test]
fn unready_nodes_are_given_up_for_a_majority_but_never_all() {
    let mut cluster = Cluster::of("a1 a2 a3", 3);
    for name in ["a1", "a2", "a3"] {
        cluster.node(name).is_ready = false;
    }
    cluster.report("a1", None, "a1 -a2 -a3");
    cluster.add("a4");
    assert_eq!(cluster.select_after(600, 3), "a1 a2 a3");
    cluster.nodes.remove("a4");
    cluster.node("a1").is_ready = true;
    assert_eq!(cluster.select(3), "a1 a2! a3!");
    cluster.node("a1").is_ready = false;
    cluster.node("a2").is_ready = true;
    cluster.report("a2", None, "-a1 a2 -a3");
    assert_eq!(cluster.select_after(600, 3), "a1 a2! a3!", "a1 may have continued alone");
}

#[test]
fn bad_node_does_not_prevent_the_founding() {
    let mut cluster = Cluster::default();
    for name in ["a1", "a2", "a3"] {
        cluster.add(name);
    }
    cluster.select(3);
    assert_eq!(cluster.select_after(600, 3), "a1 a2 a3", "all may still be pulling the image");
    cluster.report("a2", None, "");
    cluster.report("a3", None, "");
    assert_eq!(cluster.select(3), "a2 a3");
}

#[test]
fn node_that_never_joins_is_tried_less_and_less_often() {
    let mut cluster = Cluster::of("a1 a2", 3);
    cluster.add("a3");
    for pause in [30, 60, 120] {
        assert_eq!(cluster.select(3), "a1 a2 a3");
        assert_eq!(cluster.select_after(60, 3), "a1 a2 a3!");
        cluster.report("a1", Some("a1"), "a1 a2");
        assert_eq!(cluster.select_after(pause - 1, 3), "a1 a2");
        cluster.now += Duration::from_secs(1);
    }
}

#[test]
fn emptied_majority_is_given_up_for_the_last_member() {
    let mut cluster = Cluster::of("a1 a2 a3", 3);
    for expected in ["a1 a2 a3", "a1 a2! a3!"] {
        cluster.report("a1", None, "a1 -a2 -a3");
        cluster.report("a2", None, "");
        cluster.report("a3", None, "");
        assert_eq!(cluster.select_after(40, 3), expected);
    }
}
