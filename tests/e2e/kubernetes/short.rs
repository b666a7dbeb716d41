//! The cases for CI. They need little CPU time, and also pass on a busy machine.

use anyhow::Result;

use super::testbed::{Network, Testbed};
use super::{addresses, changes, draining, failures, on_nodes, traffic};

#[test]
fn services_are_served_with_charts_permissions() -> Result<()> {
    let bed = Testbed::start(Network::Lan, 2, "nftables")?;
    bed.run(
        3,
        cases![
            traffic::every_policy_serves_both_protocols_and_families,
            addresses::services_with_one_key_share_address,
            changes::type_change_adds_and_removes_load_balancer,
            changes::wrong_annotation_leaves_service_running,
            draining::terminating_pod_keeps_its_connections,
        ],
    );
    bed.run(
        1,
        cases![
            failures::blocked_path_is_explained_and_bypassed,
            failures::node_ports_replace_blocked_pods,
            failures::restarted_controller_catches_up,
            failures::connections_survive_holder_of_vip
        ],
    );
    bed.finish()
}

#[test]
fn directors_run_on_nodes() -> Result<()> {
    on_nodes::check(
        Network::Lan,
        "nftables",
        "auto",
        cases![
            on_nodes::killed_director_returns_without_api_server,
            on_nodes::lost_node_is_replaced,
            on_nodes::member_list_is_deleted
        ],
    )
}
