//! Cuts arbitrary sets of links between directors. The simulation relays only the datagrams of commits around cut
//! links, so its invariants must hold without relaying other messages.

use holdfast_simulation::plan::lan::Wiring;
use holdfast_simulation::plan::{Fault, Plan};
use holdfast_simulation::rng::Rng;
use holdfast_simulation::run;

/// Runs the simulation for each set of cut links, both with BGP and in LAN mode. Each element of `graphs` is a bit mask
/// of the links to cut.
fn check(directors: u32, graphs: impl Iterator<Item = u64>) {
    for graph in graphs {
        let links = (1..=directors)
            .flat_map(|a| (1..=directors).filter(move |b| a != *b).map(move |b| (a, b)));
        let cut = links.enumerate().filter(|(bit, _)| graph >> bit & 1 == 1);
        let plan = Plan::scheduled(graph, directors, 30, 12_000..24_000);
        let plan =
            cut.fold(plan, |plan, (_, (a, b))| plan.during(14_000..22_000, Fault::OneWay(a, b)));
        for lan in [None, Some(Wiring { two_interfaces: false, shared_peer_link: false })] {
            let outcome = run::plan(Plan { lan, ..plan.clone() });
            assert!(outcome.violation.is_none(), "graph {graph:b}, {lan:?}: {}", outcome.report());
        }
    }
}

#[test]
fn every_graph_of_two_and_three_directors() {
    check(2, 1..4);
    check(3, 1..64);
}

#[test]
fn sampled_graphs_of_five_directors() {
    let mut rng = Rng::new(1, "graphs");
    check(5, (0..10).map(|_| rng.below(1 << 20) & rng.below(1 << 20)));
}
