//! Cases for the fields that determine which pod a client reaches, and which source address the pod sees.

use holdfast_tests::prelude::*;

use super::testbed::Protocol::{Tcp, Udp};
use super::testbed::{Pod, Policy, Testbed, annotation, merged, ports};

pub fn every_policy_serves_both_protocols_and_families(bed: &Testbed) -> Result<()> {
    let pods = bed.pods("basic", [1, 2])?;
    let services =
        bed.services("basic", json!({"spec": {"ipFamilyPolicy": "RequireDualStack"}}))?;
    let lips = bed.owner()?.lip_pool;
    for (service, policy) in services.iter().zip(Policy::ALL) {
        service.wait_until_served()?;
        service.wait_for_pods(&pods)?;
        service.wait_for_ip_mode(if policy == Policy::Local { "VIP" } else { "Proxy" })?;
        let addresses = service.addresses()?;
        ensure!(addresses.iter().map(|to| to.is_ipv4()).eq([true, false]), "{addresses:?}");
        let client = &bed.second_client;
        for (to, protocol) in addresses.iter().flat_map(|to| [(*to, Tcp), (*to, Udp)]) {
            let peer = service.wait("a pod replies", || service.probe(client, protocol, to))?.peer;
            let seen = (peer == client.address(to)?, lips.iter().any(|pool| pool.contains(peer)));
            let is_direct = policy == Policy::Pods || (policy, protocol) == (Policy::Cluster, Tcp);
            let expected = (policy == Policy::Local, is_direct);
            ensure!(seen == expected, "with {policy:?}, the pod saw {peer}");
        }
    }
    Ok(())
}

pub fn local_policy_weights_nodes_by_pods(bed: &Testbed) -> Result<()> {
    let pods = bed.pods("weights", [1, 1, 1, 1, 2])?;
    let service = bed.service("weights", Policy::Local)?;
    // The last pod is alone on its node, so it would get half of the connections if the nodes had equal weights.
    for ready in [&pods[..], &pods[2..]] {
        pods[..pods.len() - ready.len()].iter().try_for_each(|pod| pod.set_ready(false))?;
        service.wait_for_pods(ready)?;
        service.wait("all pods get equal shares", || {
            let counts = service.spread(100 * ready.len())?;
            ensure!(counts.values().all(|count| (78..122).contains(count)), "{counts:?}");
            Ok(())
        })?;
    }
    Ok(())
}

pub fn affinity_keeps_client_on_one_pod(bed: &Testbed) -> Result<()> {
    let pods = bed.pods("affinity", [1, 1, 2, 2, 3, 3])?;
    let affinity = |value| json!({"spec": {"sessionAffinity": value}});
    concurrently(bed.services("affinity", affinity("ClientIP"))?, |service| {
        let one_pod = || {
            let counts = service.spread(60)?;
            ensure!(counts.len() == 1, "{}: {counts:?}", service.name);
            Ok(())
        };
        service.wait_until_served()?;
        one_pod()?;
        service.patch(affinity("None"))?;
        service.wait_for_pods(&pods)?;
        service.patch(affinity("ClientIP"))?;
        service.wait("the client stays on one pod", one_pod)
    })
    .map(drop)
}

pub fn source_ranges_filter_clients_and_pods(bed: &Testbed) -> Result<()> {
    let _server = bed.pod("ranges", 3)?;
    let pods = bed.pods("ranges-client", [1, 2])?;
    let (allowed, denied) = ([&bed.second_client, &pods[0].client], [&bed.client, &pods[1].client]);
    concurrently(bed.services("ranges", json!({}))?, |service| {
        let set =
            |ranges: Value| service.patch(json!({"spec": {"loadBalancerSourceRanges": ranges}}));
        let to = service.wait_until_served()?;
        // The leading space is deliberate, because Kubernetes permits spaces around a range.
        set(json!([
            format!(" {}/32", allowed[0].address(to)?),
            format!("{}/32", allowed[1].address(to)?)
        ]))?;
        concurrently(denied, |client| service.wait_until_unreachable(client, to))?;
        concurrently(allowed, |client| service.wait_until_served_to(client))?;
        set(json!(["0.0.0.0/1", "128.0.0.0/1"]))?;
        concurrently(denied, |client| service.wait_until_served_to(client))?;
        set(json!(["192.0.2.255/32"]))?;
        concurrently(allowed, |client| service.wait_until_unreachable(client, to))?;
        set(Value::Null)?;
        service.wait_until_served()
    })?;
    // A Service that has source ranges from its creation must be served too. The ranges must not block the directors'
    // health checks.
    let ranges = json!({"spec": {"loadBalancerSourceRanges": ["10.72.1.0/24"]}});
    concurrently(bed.services("ranges", ranges)?, |service| service.wait_until_served()).map(drop)
}

pub fn pods_reach_external_address(bed: &Testbed) -> Result<()> {
    let server = bed.pod("inside", 1)?;
    let clients = bed.pods("inside-client", [1, 2])?;
    for (service, policy) in bed.services("inside", json!({}))?.iter().zip(Policy::ALL) {
        service.wait_until_served_to(&server.client)?;
        for Pod { client, .. } in &clients {
            let to = service.wait_until_served_to(client)?;
            let peer = client.request(Tcp, to)?.peer;
            ensure!(
                (peer == client.address(to)?) == (policy == Policy::Local),
                "with {policy:?}, the pod saw {peer}"
            );
        }
    }
    Ok(())
}

pub fn proxy_header_carries_clients_address(bed: &Testbed) -> Result<()> {
    let pod = bed.pod("header", 1)?;
    let patch = merged(
        annotation("client-address", "proxy-v1"),
        json!({"spec": {"ports": [ports(80)[0]]}}),
    );
    for service in bed.services("header", patch)? {
        // `ipMode` must be `Proxy`. With `VIP`, connections from pods would bypass the directors and lack the PROXY
        // header.
        service.wait_for_ip_mode("Proxy")?;
        let to = service.address()?;
        for client in [&bed.client, &pod.client] {
            let reply = service.wait("a pod replies", || service.probe(client, Tcp, to))?;
            ensure!(reply.peer == client.address(to)?, "{}: {reply:?}", service.name);
        }
    }
    Ok(())
}

pub fn service_without_ready_pods_refuses_clients(bed: &Testbed) -> Result<()> {
    let services = bed.services("empty", json!({}))?;
    let client = bed.client.with_timeout_ms(500);
    let refused = || {
        concurrently(&services, |service| {
            let to = service.address()?;
            service.wait("TCP is refused", || client.expect_refusal(Tcp, to))?;
            service.wait("UDP is refused", || client.expect_refusal(Udp, to))
        })
    };
    let served = || concurrently(&services, |service| service.wait_until_served());
    let addresses = concurrently(&services, |service| service.address())?;
    refused()?;
    let pod = bed.pod("empty", 1)?;
    served()?;
    drop(pod);
    refused()?;
    let pod = bed.pod("empty", 2)?;
    ensure!(served()? == addresses, "an address has changed");
    pod.set_ready(false)?;
    refused().map(drop)
}

pub fn udp_flow_follows_replaced_pods(bed: &Testbed) -> Result<()> {
    let services = bed.services("cycle", json!({}))?;
    let flows = concurrently(&services, |service| {
        let flow = bed.client.with_timeout_ms(300).open(Udp, service.address()?)?;
        ensure!(flow.request().is_err(), "a pod replied before the Service had one");
        Ok(flow)
    })?;
    let mut current = None;
    for node in [1, 1, 2] {
        let pod = &*current.insert(bed.pod("cycle", node)?);
        concurrently(services.iter().zip(&flows), |(service, flow)| {
            service.wait(&format!("the flow reaches {} on n{node}", pod.name), || {
                ensure!(flow.request()?.pod == pod.name, "the previous pod replied");
                Ok(())
            })
        })?;
    }
    Ok(())
}
