//! Cases that edit a running Service.

use holdfast_tests::prelude::*;

use super::testbed::Protocol::{Tcp, Udp};
use super::testbed::{CLASS, Policy, Testbed, annotation, merged, ports};

pub fn type_change_adds_and_removes_load_balancer(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("type", 1)?;
    let service = bed.service("type", Policy::Cluster)?;
    for kind in ["ClusterIP", "NodePort"] {
        let to = service.wait_until_served()?;
        service.patch(json!({"spec": {"type": kind}}))?;
        service.wait("the load balancer is removed", || {
            ensure!(!service.has_finalizer()?, "the finalizer remains");
            service.expect_unserved()
        })?;
        service.wait_until_unreachable(&bed.client, to)?;
        service.patch(json!({"spec": {"type": "LoadBalancer", "loadBalancerClass": CLASS}}))?;
    }
    let to = service.wait_until_served()?;
    ensure!(service.has_finalizer()?, "the Service has no finalizer");
    service.delete()?;
    service.wait_until_gone()?;
    service.wait_until_unreachable(&bed.client, to)
}

pub fn port_changes_keep_address(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("ports", 1)?;
    // These fixed node ports are free, because Kubernetes allocates the lowest node ports last.
    concurrently([(Policy::Cluster, 30001), (Policy::Local, 30003)], |(policy, first)| {
        let service = bed.service("ports", policy)?;
        let before = service.wait_until_served()?;
        let old_node_port =
            format!("10.73.1.2:{}", service.object()?["spec"]["ports"][0]["nodePort"]);
        let set_port = |port, node_port| {
            let list = [0, 1]
                .map(|index| merged(ports(port)[index].take(), json!({"nodePort": node_port})));
            service.patch(json!({"spec": {"ports": list}}))
        };
        // The API server occasionally refuses an unused port as already allocated, so each Service has a spare port.
        let move_to = |node_port: u16| set_port(80, node_port).map(|()| node_port);
        let node_port = move_to(first).or_else(|_| move_to(first + 1))?;
        service.wait_until_unreachable(&bed.client, old_node_port.parse()?)?;
        ensure!(service.wait_until_served()? == before, "the address has changed");
        set_port(81, node_port)?;
        ensure!(
            service.wait_until_served()? == (before.ip(), 81).into(),
            "the address has changed"
        );
        service.wait_until_unreachable(&bed.client, before)
    })
    .map(drop)
}

pub fn policy_changes_keep_address(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("policy", 1)?;
    let service = bed.service("policy", Policy::Pods)?;
    let to = service.wait_until_served()?;
    let lips = bed.owner()?.lip_pool;
    for (policy, mode) in [("Cluster", "Proxy"), ("Local", "VIP"), ("Cluster", "Proxy")] {
        let connection = bed.client.open(Tcp, to)?;
        connection.request()?;
        service.patch(json!({"spec": {"externalTrafficPolicy": policy, "allocateLoadBalancerNodePorts": true}}))?;
        service.wait_for_ip_mode(mode)?;
        service.wait(&format!("the policy {policy} applies"), || {
            // UDP shows the change, because TCP goes to the pods with and without node ports.
            let peer = service.probe(&bed.client, Udp, to)?.peer;
            ensure!(!lips.iter().any(|pool| pool.contains(peer)), "the flow bypassed kube-proxy");
            ensure!((peer == bed.client.address(to)?) == (policy == "Local"), "the pod saw {peer}");
            Ok(())
        })?;
        ensure!(service.wait_until_served()? == to, "the address has changed");
        connection
            .request()
            .with_context(|| format!("the change to {policy} broke a connection"))?;
    }
    Ok(())
}

pub fn wrong_annotation_leaves_service_running(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("keys", 1)?;
    let patch = merged(annotation("deny", "192.0.2.0/24"), annotation("health.fall", "7"));
    let service = bed.service_with("keys", Policy::Local, patch)?;
    let to = service.wait_until_served()?;
    service.wait_until_unreachable(&bed.second_client, to)?;
    let before = service.document()?.context("Holdfast has no service")?;
    ensure!(before.spec.groups.iter().all(|group| group.health.fall == 7), "{before:?}");

    for (key, value, remedy) in [
        ("scheduler", "fastest", "round-robin"),
        ("idle-timeuot", "5m", "idle-timeout"),
        ("health.program", "true", ""),
    ] {
        service.patch(annotation(key, value))?;
        service.wait_for_warning(&[key, remedy])?;
        ensure!(service.document()?.as_ref() == Some(&before), "{key} changed the service");
        ensure!(service.wait_until_served()? == to, "{key} changed the address");
        service.patch(annotation(key, Value::Null))?;
    }
    service.patch(annotation("deny", Value::Null))?;
    service.wait_until_served_to(&bed.second_client).map(drop)
}
