//! Cases in which pods or nodes leave a Service while it has clients.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;

use super::testbed::Protocol::{Tcp, Udp};
use super::testbed::{Flow, Pod, Policy, Service, Testbed, throughout};

/// The number of clients for each Service under load, and a client's pause between two connections.
const CLIENTS: usize = 2;
const PAUSE: Duration = Duration::from_millis(20);

pub fn rollout_fails_no_request(bed: &Testbed) -> Result<()> {
    // The pods start on three nodes and are replaced on only two, so the nodes' shares change and the third node loses
    // all its pods.
    let mut pods = bed.pods("rollout", (1..=3).cycle().take(20))?;
    let services = bed.services("rollout", json!({}))?;
    concurrently(&services, |service| service.wait_for_pods(&pods))?;
    under_load(bed, "rollout of 20 pods", &services, || {
        for _ in 0..4 {
            pods.extend(bed.pods("rollout", [1, 2, 1, 2, 1])?);
            pods[..5].iter().try_for_each(Pod::terminate)?;
            pods.drain(..5).try_for_each(Pod::exit_when_idle)?;
        }
        concurrently(&services, |service| service.wait_for_pods(&pods)).map(drop)
    })
}

pub fn moving_replica_fails_no_request(bed: &Testbed) -> Result<()> {
    let mut pod = bed.pod("replica", 1)?;
    let services = bed.services("replica", json!({}))?;
    concurrently(&services, |service| service.wait_until_served())?;
    under_load(bed, "one replica that moves", &services, || {
        for node in [2, 3, 1] {
            let old = std::mem::replace(&mut pod, bed.pod("replica", node)?);
            old.terminate()?;
            old.exit_when_idle()?;
        }
        concurrently(&services, |service| service.wait_for_pods([&pod])).map(drop)
    })
}

/// Sends requests on new connections while `change` runs, and fails if any request fails.
fn under_load(
    bed: &Testbed,
    title: &str,
    services: &[Service; 3],
    change: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    let client = bed.client.with_timeout_ms(5000);
    std::thread::scope(|scope| {
        let change = scope.spawn(change);
        let send = |to| {
            let mut results = Vec::new();
            while !change.is_finished() {
                let started = Instant::now();
                results.push(client.request(Tcp, to).map(|_| started.elapsed()));
                std::thread::sleep(PAUSE);
            }
            Ok(results)
        };
        let verdict = concurrently(services.iter().zip(Policy::ALL), |(service, policy)| {
            let results = Vec::from_iter(
                concurrently([service.address()?; CLIENTS], send)?.into_iter().flatten(),
            );
            let longest = results.iter().flatten().max().context("no request succeeded")?;
            let failed = results.iter().filter(|result| result.is_err()).count();
            println!(
                "figure: {title}, {policy:?}: {failed} of {} requests failed, longest {longest:.1?}",
                results.len()
            );
            results.into_iter().try_for_each(|result| result.map(drop))
        });
        change.join().unwrap().and(verdict.map(drop))
    })
}

/// Opens enough connections to use every node.
pub fn open_connections(bed: &Testbed, service: &Service) -> Result<Vec<Flow>> {
    let to = service.wait_until_served()?;
    let open = |_| {
        let connection = bed.client.with_timeout_ms(30_000).open(Tcp, to)?;
        connection.request().map(|_| connection)
    };
    (0..20).map(open).collect()
}

fn expect_open(connections: &[Vec<Flow>]) -> Result<()> {
    let result =
        connections.iter().flatten().try_for_each(|connection| connection.request().map(drop));
    result.context("an established connection was lost")
}

pub fn terminating_pod_keeps_its_connections(bed: &Testbed) -> Result<()> {
    let old = bed.pod("drain", 1)?;
    let services = bed.services("drain", json!({}))?;
    let addresses = concurrently(&services, |service| service.address())?;
    let connections = concurrently(&services, |service| open_connections(bed, service))?;
    old.terminate()?;
    // The Service now has no ready pod, so the terminating pod must keep receiving new connections.
    throughout(Duration::from_secs(2), || {
        addresses.iter().try_for_each(|to| bed.client.request(Tcp, *to).map(drop))
    })?;
    let new = bed.pod("drain", 2)?;
    concurrently(&services, |service| service.wait_for_pods([&new]))?;
    expect_open(&connections)
}

pub fn cordoned_and_excluded_nodes_drain(bed: &Testbed) -> Result<()> {
    let pods = bed.pods("nodes", [1, 2, 3])?;
    let (cluster, local) =
        (bed.service("nodes", Policy::Cluster)?, bed.service("nodes", Policy::Local)?);
    let wait_until_used = |nodes: u8| {
        wait_for_nodes(bed, &cluster, nodes)?;
        local.wait_for_pods(&pods[..nodes.into()])
    };
    let cordon = |value: bool| {
        bed.api().patch("/api/v1/nodes/n3", json!({"spec": {"unschedulable": value}}))
    };
    let exclude = |value: Value| {
        let labels = json!({"node.kubernetes.io/exclude-from-external-load-balancers": value});
        bed.api().patch("/api/v1/nodes/n2", json!({"metadata": {"labels": labels}}))
    };
    wait_until_used(3)?;
    let connections = concurrently([&cluster, &local], |service| open_connections(bed, service))?;
    cordon(true)?;
    bed.take_controller()?.stop()?;
    bed.start_controller("--drain-cordoned")?;
    wait_until_used(2)?;
    exclude("".into())?;
    wait_until_used(1)?;
    expect_open(&connections)?;
    cordon(false)?;
    exclude(Value::Null)?;
    wait_until_used(3)
}

/// Waits until the UDP flows of a Service with the policy `Cluster`, which use node ports, enter at exactly the first `count` nodes.
pub fn wait_for_nodes(bed: &Testbed, service: &Service, count: u8) -> Result<()> {
    let to = service.address()?;
    // Identify the entry node by the source address that the pod sees. A node masquerades with one of its own
    // addresses, and the third byte of each is the node's number.
    let node = |_| match service.probe(&bed.client, Udp, to)?.peer {
        IpAddr::V4(peer) => Ok(peer.octets()[2]),
        peer => bail!("{peer} is not an IPv4 address"),
    };
    service.wait(&format!("flows use {count} nodes"), || {
        let nodes = (0..40).map(node).collect::<Result<BTreeSet<u8>>>()?;
        ensure!(nodes.iter().copied().eq(1..=count), "{nodes:?}");
        Ok(())
    })
}
