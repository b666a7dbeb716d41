//! The full suite of Kubernetes tests. They measure times, so they must run one at a time.
//!
//! # Figures
//!
//! The figures come from one run of each lab, with Kubernetes 1.34.3 and an unoptimised controller. All machines shared
//! two virtual cores of an AMD EPYC. Times are medians, with the maximum in parentheses. The targets apply to the
//! medians. The column *Pods* stands for `allocateLoadBalancerNodePorts: false` with routable pods. The column
//! `Cluster` was measured through node ports, which TCP uses only if the pods have no next hops.
//!
//! | measurement | target | `Cluster` | `Local` | Pods |
//! |---|---|---|---|---|
//! | first request of a new Service, ms | 2,000 | 1,237 (1,282) | 912 (1,156) | 116 (181) |
//! | an unready pod leaves all directors, ms | 300 | | | 121 (176) |
//! | a ready pod serves on all directors, ms | 300 | | | 130 (144) |
//! | failed requests in a rollout of 20 pods | 0 | 0 of 1,560 | 0 of 1,530 | 0 of 1,565 |
//! | failed requests while one replica moves | 0 | 0 of 874 | 0 of 856 | 0 of 871 |
//! | connections lost when the VIP's holder fails | 0 | 0 of 20 | 0 of 20 | 0 of 20 |
//! | changes after a restart of the controller | 0 | 0 | 0 | 0 |
//!
//! When 500 Services were created at once, all were served after 55 s. The lab for this measurement has 500 nodes, of
//! which 497 exist only as API objects.
//!
//! - First request: from the request that creates the Service to a pod's first reply, with BGP, five times. The client
//!   retries after 50 ms.
//! - Pod change: from the request that changes a pod's readiness until each director refuses or forwards new
//!   connections, 11 times in each direction. 500 other Services exist, of which 50 have the policy `Local`. The time
//!   includes the control plane and a ready pod's first health check, but not kube-proxy.
//! - Rollout: five pods are replaced at a time, and in the case with one replica, that replica moves three times. A
//!   terminating pod exits after 2 s without requests. Two clients for each policy open a connection for every request,
//!   with a timeout of 5 s.
//! - Holder: on a LAN, the daemon that answers ARP for the VIP receives SIGKILL just after the connections have opened.
//! - Restart: the controller restarts with 500 Services. Until 5 s after its first Event, the test counts changes of
//!   service generations, Service objects and the directors' tables.

use anyhow::Result;

use super::testbed::{Network, Testbed};
use super::{addresses, changes, draining, failures, on_nodes, scale, traffic};

#[test]
fn services_behave_as_kubernetes_specifies() -> Result<()> {
    ["nftables", "iptables"].into_iter().try_for_each(check_behaviour)
}

fn check_behaviour(proxy_mode: &str) -> Result<()> {
    let bed = Testbed::start(Network::Lan, 3, proxy_mode)?;
    bed.run(
        4,
        cases![
            traffic::every_policy_serves_both_protocols_and_families,
            traffic::source_ranges_filter_clients_and_pods,
            traffic::udp_flow_follows_replaced_pods,
            traffic::service_without_ready_pods_refuses_clients,
            traffic::local_policy_weights_nodes_by_pods,
            traffic::affinity_keeps_client_on_one_pod,
            traffic::pods_reach_external_address,
            traffic::proxy_header_carries_clients_address,
            addresses::families_can_be_chosen_and_added,
            addresses::requested_address_is_granted_when_free,
            addresses::services_with_one_key_share_address,
            changes::type_change_adds_and_removes_load_balancer,
            changes::port_changes_keep_address,
            changes::policy_changes_keep_address,
            changes::wrong_annotation_leaves_service_running,
            draining::terminating_pod_keeps_its_connections,
        ],
    );
    bed.run(
        1,
        cases![
            failures::blocked_path_is_explained_and_bypassed,
            failures::node_ports_replace_blocked_pods,
            failures::local_service_follows_its_pod_without_controller,
            draining::cordoned_and_excluded_nodes_drain,
            addresses::only_selected_classes_are_served,
        ],
    );
    bed.finish()
}

#[test]
fn rollouts_work_with_bgp_and_iptables() -> Result<()> {
    let bed = Testbed::start(Network::Bgp, 3, "iptables")?;
    bed.run(
        1,
        cases![
            traffic::every_policy_serves_both_protocols_and_families,
            draining::moving_replica_fails_no_request
        ],
    );
    bed.finish()
}

#[test]
fn services_survive_rollouts_and_failures() -> Result<()> {
    let bed = Testbed::start(Network::Lan, 3, "nftables")?;
    bed.run(
        2,
        cases![draining::rollout_fails_no_request, draining::moving_replica_fails_no_request],
    );
    bed.run(
        1,
        cases![
            failures::failed_health_check_excludes_node,
            failures::restarted_controller_catches_up,
            failures::lost_service_returns_with_its_address,
            failures::standby_replaces_failed_leader,
            failures::api_server_outage_changes_nothing,
            failures::connections_survive_holder_of_vip,
        ],
    );
    bed.finish()
}

#[test]
fn changes_are_fast_with_many_services() -> Result<()> {
    let bed = Testbed::start(Network::Bgp, 3, "nftables")?;
    bed.run(
        1,
        cases![
            traffic::every_policy_serves_both_protocols_and_families,
            scale::new_service_is_served_promptly,
            scale::many_services_are_served,
        ],
    );
    bed.finish()
}

fn check_on_nodes(network: Network, proxy_mode: &str, hook: &str) -> Result<()> {
    on_nodes::check(
        network,
        proxy_mode,
        hook,
        cases![
            on_nodes::upgrade_keeps_connections,
            on_nodes::killed_director_returns_without_api_server,
            on_nodes::directors_follow_cordons_and_exclusions,
            on_nodes::interrupted_uninstall_is_undone,
            on_nodes::lost_node_is_replaced,
        ],
    )
}

#[test]
fn directors_run_on_nodes_with_lan_and_nftables() -> Result<()> {
    check_on_nodes(Network::Lan, "nftables", "auto")
}

#[test]
fn directors_run_on_nodes_with_lan_and_iptables() -> Result<()> {
    check_on_nodes(Network::Lan, "iptables", "native")
}

#[test]
fn directors_run_on_nodes_with_bgp_and_nftables() -> Result<()> {
    check_on_nodes(Network::Bgp, "nftables", "native")
}

#[test]
fn directors_run_on_nodes_with_bgp_and_iptables() -> Result<()> {
    check_on_nodes(Network::Bgp, "iptables", "auto")
}

#[test]
fn directors_avoid_an_unsuitable_node() -> Result<()> {
    on_nodes::check_unequal_nodes()
}
