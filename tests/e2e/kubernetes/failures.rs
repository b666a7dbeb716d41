//! Cases in which a node, the controller, the API server or a director fails.

use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;
use nix::sys::signal::Signal;

use super::draining::{open_connections, wait_for_nodes};
use super::testbed::Protocol::Tcp;
use super::testbed::{OWNER, Policy, Testbed, annotation, merged, ports, throughout};

/// How long a case observes that the controller changes nothing.
const OBSERVATION: Duration = Duration::from_secs(3);

pub fn failed_health_check_excludes_node(bed: &Testbed) -> Result<()> {
    let pods = bed.pods("check", [1, 2, 3])?;
    let fast = annotation("health.fall", "1");
    let cluster = bed.service_with("check", Policy::Cluster, fast.clone())?;
    let local = bed.service_with("check", Policy::Local, fast)?;
    local.wait_for_pods(&pods)?;
    wait_for_nodes(bed, &cluster, 3)?;

    // Block only the health check ports. Kubernetes still reports the node and its pod as ready, so only the directors'
    // checks can detect the failure.
    let filter = |rule: &str| net::filter(&bed.lab.backends[2].netns, "input", rule);
    let block = |ports: &str| filter(&format!("tcp dport {{ {ports} }} reject with tcp reset"));
    let port = local.object()?["spec"]["healthCheckNodePort"].to_string();
    block(&port)?;
    local.wait_for_pods(&pods[..2])?;
    block(&format!("{port}, 10256"))?;
    wait_for_nodes(bed, &cluster, 2)?;
    filter("")?;
    local.wait_for_pods(&pods)?;
    wait_for_nodes(bed, &cluster, 3)
}

pub fn restarted_controller_catches_up(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("restart", 1)?;
    let services = bed.services("restart", json!({}))?;
    concurrently(&services, |service| service.wait_until_served())?;
    let [kept, deleted, forced] = services;
    let before = kept.document()?;

    bed.take_controller()?.stop()?;
    deleted.delete()?;
    forced.patch(json!({"metadata": {"finalizers": null}}))?;
    forced.delete()?;
    let added = bed.service("restart", Policy::Cluster)?;
    kept.wait_until_served()?;
    ensure!(
        deleted.has_finalizer()? && forced.document()?.is_some(),
        "a Service was removed without the controller"
    );

    bed.start_controller("")?;
    deleted.wait_until_gone()?;
    forced.wait_until_gone()?;
    added.wait_until_served()?;
    ensure!(kept.document()? == before, "the restart changed a service");
    Ok(())
}

pub fn lost_service_returns_with_its_address(bed: &Testbed) -> Result<()> {
    let _pods = [bed.pod("lost", 1)?, bed.pod("competitor", 1)?];
    let service = bed.service("lost", Policy::Cluster)?;
    let address = service.wait_until_served()?;
    for is_running in [false, true] {
        let before = service.document()?.context("Holdfast has no service")?;
        if !is_running {
            bed.take_controller()?.stop()?;
        }
        bed.lab.holdfast(&format!("service remove {OWNER}/{}", before.name))?;
        let competitor = bed.service("competitor", Policy::Cluster)?;
        if !is_running {
            bed.start_controller("")?;
        }
        service.wait("the service is re-created", || {
            service
                .document()?
                .filter(|new| new.generation > before.generation)
                .context("it is missing")
        })?;
        ensure!(competitor.address()? != address, "a new Service took the address");
        ensure!(service.wait_until_served()? == address, "the address has changed");
    }
    Ok(())
}

pub fn standby_replaces_failed_leader(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("lease", 1)?;
    let first = bed.wait_for_leader(None)?;
    let standby = bed.spawn_controller(9611, "")?;
    let leader = bed.take_controller()?;
    leader.signal(Signal::SIGSTOP)?;
    let stopped = Instant::now();
    let service = bed.service("lease", Policy::Cluster)?;
    throughout(OBSERVATION, || service.expect_unserved())
        .context("the standby acted without the Lease")?;
    let second = bed.wait_for_leader(Some(&first))?;
    println!("figure: a standby replaces a hung controller after {:.1?}", stopped.elapsed());
    service.wait_until_served()?;

    // Resume the former leader. It has not seen the new Service, but must not delete the corresponding Holdfast service
    // as an orphan.
    let before = service.document()?;
    leader.signal(Signal::SIGCONT)?;
    throughout(OBSERVATION, || {
        ensure!(bed.wait_for_leader(None)? == second, "the former leader took the Lease back");
        ensure!(service.document()? == before, "the former leader changed a service");
        Ok(())
    })?;

    drop(leader);
    bed.start_controller("")?;
    let stopped = Instant::now();
    standby.stop()?;
    bed.wait_for_leader(Some(&second))?;
    println!("figure: a standby replaces a stopped controller after {:.1?}", stopped.elapsed());
    service.delete()?;
    service.wait_until_gone()
}

pub fn api_server_outage_changes_nothing(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("outage", 1)?;
    let services = bed.services("outage", json!({}))?;
    let addresses = concurrently(&services, |service| service.wait_until_served())?;
    let before = bed.owner()?.services;
    let unchanged = || {
        let after = bed.owner()?.services;
        ensure!(before.iter().all(|service| after.contains(service)), "a service was changed");
        addresses.iter().try_for_each(|to| bed.client.request(Tcp, *to).map(drop))
    };

    bed.plane.kill_api_server();
    // Start a second controller during the outage. It cannot list the Services, and must not conclude that there are
    // none.
    let newcomer = bed.spawn_controller(9611, "");
    let outage = throughout(2 * OBSERVATION, unchanged);
    bed.plane.start_api_server(&bed.lab)?;
    let newcomer = outage.and(newcomer)?;
    let returned = Instant::now();
    let added = bed.service("outage", Policy::Cluster)?;
    added.address()?;
    println!("figure: the controller resumes {:.1?} after the API server", returned.elapsed());
    added.wait_until_served()?;
    unchanged()?;
    newcomer.stop()
}

/// This case must run last on its testbed, because it kills a director and does not restart it.
pub fn connections_survive_holder_of_vip(bed: &Testbed) -> Result<()> {
    let _pods = bed.pods("holder", [1, 2])?;
    // The Services share a VIP, so that killing its holder tests all policies at once.
    let services = concurrently(Policy::ALL.into_iter().zip(80..), |(policy, port)| {
        let patch =
            merged(annotation("sharing-key", "holder"), json!({"spec": {"ports": ports(port)}}));
        bed.service_with("holder", policy, patch)
    })?;
    let connections = concurrently(&services, |service| open_connections(bed, service))?;
    let vip = services[0].address()?.ip().to_string();
    let mut cluster = Cluster::of(&bed.lab);
    eventually("one director holds the VIP", TIMEOUT, || {
        let holders = stdout_of(&mut bed.lab.chaos(&format!("lab holders {vip}")))?;
        cluster.kill(holders.trim_start_matches(vip.as_str()).trim())
    })?;

    let killed = Instant::now();
    concurrently(connections.iter().zip(Policy::ALL), |(connections, policy)| {
        let survived = concurrently(connections, |connection| Ok(connection.request().is_ok()))?;
        let (lost, all) = (survived.iter().filter(|survived| !**survived).count(), survived.len());
        println!(
            "figure: the holder dies, {policy:?}: {lost} of {all} connections lost, longest stall {:.0?}",
            killed.elapsed()
        );
        ensure!(lost == 0, "{lost} connections were lost with {policy:?}");
        Ok(())
    })?;
    bed.service("holder", Policy::Cluster)?.wait_until_served().map(drop)
}

/// Imitates k3s with an overlay network, where the directors can reach neither kube-proxy's health port nor the pods.
pub fn blocked_path_is_explained_and_bypassed(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("blocked", 1)?;
    let filter = |hook, rule: &str| {
        bed.lab.backends.iter().try_for_each(|node| net::filter(&node.netns, hook, rule))
    };
    filter("input", "tcp dport 10256 reject with tcp reset")?;
    filter("forward", "ct state new drop")?;
    let cluster = bed.service("blocked", Policy::Cluster)?;
    cluster.wait_for_warning(&["has no healthy backend", ":10256"])?;
    cluster.wait_for_condition("BackendsUnhealthy")?;
    filter("forward", "ip saddr != 10.73.0.0/16 ct state new ct status & dnat == 0 drop")?;
    for service in [bed.service("blocked", Policy::Pods)?, cluster] {
        service.wait_for_condition("Served")?;
        service.wait_until_served()?;
    }
    ["input", "forward"].into_iter().try_for_each(|hook| filter(hook, ""))
}

/// Imitates a network policy that admits the nodes, but not the LIPs.
pub fn node_ports_replace_blocked_pods(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("policy", 1)?;
    let tcp = json!({"spec": {"ports": [ports(80)[0]]}});
    let service = bed.service_with("policy", Policy::Cluster, tcp)?;
    let (to, lips) = (service.address()?, bed.owner()?.lip_pool);
    for rule in ["", "ct state new ct status & dnat == 0 drop", ""] {
        net::filter(
            &bed.lab.backends[0].netns,
            "forward",
            &rule.replace("ct state", "ip saddr != 10.73.0.0/16 ct state"),
        )?;
        service.wait("the path and the condition follow the policy", || {
            let peer = service.probe(&bed.client, Tcp, to)?.peer;
            let message = service.condition_message()?;
            let is_direct = lips.iter().any(|pool| pool.contains(peer));
            ensure!(is_direct == rule.is_empty(), "the pod saw {peer}");
            ensure!(message.contains("network policies") != is_direct, "{message}");
            Ok(())
        })?;
    }
    Ok(())
}

pub fn local_service_follows_its_pod_without_controller(bed: &Testbed) -> Result<()> {
    let (old, service) = (bed.pod("alone", 1)?, bed.service("alone", Policy::Local)?);
    service.wait_for_pods([&old])?;
    let status = bed.lab.directors[0].text("status")?;
    ensure!(
        !status.lines().any(|line| line.contains(&service.name) && line.contains("is unhealthy")),
        "{status}"
    );
    bed.take_controller()?.stop()?;
    drop(old);
    service.wait_for_pods([&bed.pod("alone", 2)?]).and(bed.start_controller(""))
}
