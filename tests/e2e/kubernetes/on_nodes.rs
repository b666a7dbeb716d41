//! Cases for directors that the chart runs on the nodes. Three of four nodes run one.
//!
//! The chart's pods run under runc, on a LAN and with BGP, at tc and with native XDP. `testbed/kubelet.rs` starts them
//! from the pods' own specifications. The other pods are on bridges of the real plugin `bridge`, with flannel's VXLAN
//! routes and NAT rule.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_admin::ClusterStatus;
use holdfast_chaos::DATA_INTERFACE;
use holdfast_schema::cluster::MemberState;
use holdfast_tests::prelude::*;

use super::testbed::{
    CHART_PODS, Client, Network, Policy, Protocol, Service, Testbed, annotation, ip, items, merged,
    ports, text,
};
use super::traffic;

const DEADLINE: Duration = Duration::from_secs(180);

/// Starts Kubernetes, and writes the chart's values. `hook` is the directors' `xdp-mode`.
fn prepare(network: Network, proxy_mode: &str, hook: &str) -> Result<Testbed> {
    let bed = Testbed::without_directors(network, 4, proxy_mode)?;
    for node in bed.lab.backends.iter().filter(|_| hook == "native") {
        let switch = bed.lab.switch.as_deref().context("the lab has no switch")?;
        run_in(switch, &format!("ethtool -K {} tx off gro on", node.name))?;
    }
    let mut peers = Vec::new();
    if network == Network::Bgp {
        let route = run_in(bed.lab.backend(), "ip route show default")?;
        peers.push(json!({ "address": route.split(' ').nth(2), "as": 65_000 }));
        let session = |node: &holdfast_chaos::describe::BackendDescription| {
            format!(
                "protocol bgp {} from director {{ neighbor {} as 65100; }}\n",
                node.name, node.addr
            )
        };
        bed.lab.configure_router(|old| {
            old.to_owned() + &String::from_iter(bed.lab.backends.iter().map(session))
        })?;
    }
    let directors = json!({ "range": network.pool(), "count": 3, "settings": { "xdp-mode": hook }, "bgp": { "peers": peers } });
    // The selectors share one network namespace, in which only one can have the status port.
    bed.lab.write(
        "values.json",
        json!({ "image": { "repository": "holdfast" }, "directors": directors, "replicas": 1 })
            .to_string(),
    )?;
    Ok(bed)
}

/// Installs the chart on nodes of which the first lacks the subnet of the IPv6 range.
pub fn check_unequal_nodes() -> Result<()> {
    let bed = prepare(Network::Lan, "nftables", "auto")?;
    ip(
        &bed.lab,
        &bed.lab.backends[0].netns,
        &format!("address flush dev {DATA_INTERFACE} to ::/0 scope global"),
    )?;
    bed.with_kubelets(|| bed.run(1, cases![unsuitable_node_serves_its_pod_without_a_director]));
    bed.finish_on_nodes()
}

fn unsuitable_node_serves_its_pod_without_a_director(bed: &Testbed) -> Result<()> {
    bed.helm("install holdfast ./chart/ --values values.json")?;
    wait_for_directors(bed, "n2 n3 n4")?;
    eventually("the node is clean", DEADLINE, || check_clean(bed, 1))?;
    let _pod = bed.pod("unequal", 1)?;
    bed.service("unequal", Policy::Cluster)?.wait_until_served().map(drop)
}

/// Installs the chart, runs the cases in order, and uninstalls the chart.
pub fn check(
    network: Network,
    proxy_mode: &str,
    hook: &str,
    cases: &[super::testbed::Case],
) -> Result<()> {
    let bed = prepare(network, proxy_mode, hook)?;
    bed.with_kubelets(|| {
        bed.run(1, cases![chart_forms_cluster]);
        bed.run(
            2,
            cases![
                traffic::every_policy_serves_both_protocols_and_families,
                pods_and_nodes_reach_vips
            ],
        );
        bed.run(1, cases);
        bed.run(1, cases![uninstall_leaves_nothing]);
    });
    bed.finish_on_nodes()
}

fn cluster(bed: &Testbed) -> Result<ClusterStatus> {
    Ok(serde_json::from_value(bed.ask("/v1/status")?["cluster"].take())?)
}

/// Waits until the cluster has settled with these directors. A drained director has a `-` after its name.
fn wait_for_directors(bed: &Testbed, expected: &str) -> Result<()> {
    eventually(&format!("the directors are {expected}"), DEADLINE, || {
        let cluster = cluster(bed)?;
        let mark = |state| if state == MemberState::Drained { "-" } else { "" };
        let names = BTreeSet::from_iter(
            cluster.nodes.iter().map(|node| format!("{}{}", node.name, mark(node.state))),
        );
        ensure!(
            Vec::from_iter(names.clone()).join(" ") == expected && cluster.settled,
            "{names:?}: {:?}",
            cluster.unsettled
        );
        Ok(())
    })
}

/// The number of a director's node that receives a VIP's traffic.
fn receiver(bed: &Testbed, service: &Service<'_>) -> Result<u32> {
    let status: Value = bed.ask("/v1/status")?;
    let vip = service.address()?.ip().to_string();
    let held = items(&status["lan"]["addresses"]).find(|entry| entry["address"] == vip);
    let name = held.map_or(&status["cluster"]["leader"], |entry| &entry["holder"]);
    text(name).trim_start_matches('n').parse().with_context(|| status["lan"].to_string())
}

/// Runs `event` while a client uses connections with both policies to the pods of all nodes. Only connections to the pod
/// on `lost` may break.
fn with_connections(
    bed: &Testbed,
    app: &str,
    event: impl FnOnce(&Service<'_>) -> Result<Option<u32>>,
) -> Result<()> {
    let pods = bed.pods(app, 1..=4)?;
    // The Services share a VIP, so that one director receives the traffic of both.
    let [service, default] = [(Policy::Local, 80), (Policy::Cluster, 81)].map(|(policy, port)| {
        let patch = merged(annotation("sharing-key", app), json!({"spec": {"ports": ports(port)}}));
        bed.service_with(app, policy, patch)
    });
    let (service, default) = (service?, default?);
    service.wait_for_pods(&pods)?;
    default.wait_for_pods(&pods)?;
    let (addresses, is_over) = ([service.address()?, default.address()?], AtomicBool::new(false));
    let open = |to: &_| bed.second_client.open(Protocol::Tcp, *to);
    let flows = addresses.repeat(40).iter().map(open).collect::<Result<Vec<_>>>()?;
    let first = flows.iter().map(|flow| flow.request()).collect::<Result<Vec<_>>>()?;
    std::thread::scope(|scope| {
        let users = Vec::from_iter(flows.iter().map(|flow| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    flow.request()?;
                    std::thread::sleep(Duration::from_millis(50));
                }
                flow.request()
            })
        }));
        let newcomer = scope.spawn(|| {
            let mut results = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let to = addresses[results.len() % 2];
                results.push(bed.second_client.request(Protocol::Tcp, to).map(drop));
                std::thread::sleep(Duration::from_millis(5));
            }
            results
        });
        let lost = event(&service);
        is_over.store(true, Ordering::Relaxed);
        let lost = lost?.map(|node| &pods[node as usize - 1].name);
        let results = users.into_iter().map(|user| user.join().unwrap()).zip(&first);
        let surviving = Vec::from_iter(results.filter(|(_, first)| Some(&first.pod) != lost));
        let broken = Vec::from_iter(
            surviving.iter().filter(|(last, first)| last.as_ref().ok() != Some(first)),
        );
        println!(
            "figure: {app}: {} of {} connections to surviving pods broke",
            broken.len(),
            surviving.len()
        );
        let results = newcomer.join().unwrap();
        let failed = Vec::from_iter(results.iter().filter(|result| result.is_err()));
        println!("figure: {app}: {} of {} new connections failed", failed.len(), results.len());
        // New connections reach a lost node until its check fails.
        ensure!(
            broken.is_empty() && (failed.is_empty() || lost.is_some()),
            "{broken:?} {failed:?}"
        );
        Ok(())
    })
}

fn chart_forms_cluster(bed: &Testbed) -> Result<()> {
    bed.helm("install holdfast ./chart/ --values values.json --wait")?;
    wait_for_directors(bed, "n1 n2 n3")?;
    let values = std::fs::read_to_string(bed.lab.dir().join("values.json"))?;
    let hooks = bed.ask("/v1/status")?["hooks"].take();
    ensure!((hooks[0]["hook"] == "native") == values.contains("native"), "{hooks}");
    Ok(())
}

fn pods_and_nodes_reach_vips(bed: &Testbed) -> Result<()> {
    let pods = bed.pods("inside", [1, 4])?;
    let nodes = bed.lab.backends.iter().map(|node| Client::new(&node.netns));
    let clients = Vec::from_iter(nodes.chain(pods.iter().map(|pod| pod.client.clone())));
    for policy in [Policy::Local, Policy::Cluster] {
        let service = bed.service("inside", policy)?;
        clients.iter().try_for_each(|client| service.wait_until_served_to(client).map(drop))?;
    }
    Ok(())
}

/// Prepares a later case, which must cope without the list.
pub fn member_list_is_deleted(bed: &Testbed) -> Result<()> {
    bed.api().delete("/api/v1/namespaces/holdfast/secrets/holdfast-kubernetes-members")
}

pub fn upgrade_keeps_connections(bed: &Testbed) -> Result<()> {
    with_connections(bed, "upgrade", |_| {
        // The upgrade must also restore a deleted member list.
        member_list_is_deleted(bed)?;
        bed.helm("upgrade holdfast ./chart/ --reuse-values --set image.tag=next")?;
        let mut fewest = 3;
        eventually("all pods are replaced", DEADLINE, || {
            let pods = bed.api().list(CHART_PODS)?;
            let is_serving = |pod: &&Value| {
                text(&pod["metadata"]["name"]).starts_with("holdfast-director")
                    && pod["metadata"]["deletionTimestamp"].is_null()
                    && pod["status"]["conditions"][0]["status"] == "True"
            };
            fewest = pods.iter().filter(is_serving).count().min(fewest);
            let is_new = |pod: &Value| {
                pod["spec"]["containers"][0]["image"] == "holdfast:next"
                    && pod["status"]["conditions"][0]["status"] == "True"
            };
            ensure!(pods.len() == 4 && pods.iter().all(is_new), "{} pods", pods.len());
            Ok(())
        })?;
        ensure!(fewest == 2, "only {fewest} directors were ready at one time");
        wait_for_directors(bed, "n1 n2 n3").map(|()| None)
    })
}

pub fn killed_director_returns_without_api_server(bed: &Testbed) -> Result<()> {
    with_connections(bed, "killed", |service| {
        let node = receiver(bed, service)?;
        // The router is slow to leave the dead director, so kube-proxy must not get the clients' packets there.
        let hop = bed.lab.backends[node as usize - 1].addr;
        let route = format!("{} via {hop}", service.address()?.ip());
        ip(&bed.lab, bed.lab.router(), &format!("route add {route}"))?;
        bed.plane.kill_api_server();
        bed.halt(node);
        let result = until("the director is down", TIMEOUT, || {
            Ok(cluster(bed)?.nodes.iter().any(|node| !node.up))
        });
        let result = result.and(ip(&bed.lab, bed.lab.router(), &format!("route delete {route}")));
        bed.resume(node);
        let result = result.and_then(|()| wait_for_directors(bed, "n1 n2 n3"));
        bed.plane.start_api_server(&bed.lab).and(result).map(|()| None)
    })
}

pub fn directors_follow_cordons_and_exclusions(bed: &Testbed) -> Result<()> {
    with_connections(bed, "maintenance", |_| {
        let cordon = |node: u32, is_cordoned: bool| {
            let patch = json!({ "spec": { "unschedulable": is_cordoned } });
            bed.api().patch(&format!("/api/v1/nodes/n{node}"), patch)
        };
        // A cordoned node keeps its place only because no other node is free.
        cordon(4, true)?;
        cordon(1, true)?;
        wait_for_directors(bed, "n1- n2 n3")?;
        cordon(1, false)?;
        wait_for_directors(bed, "n1 n2 n3")?;
        cordon(4, false)?;
        cordon(3, true)?;
        wait_for_directors(bed, "n1 n2 n4")?;
        eventually("the node is clean", DEADLINE, || check_clean(bed, 3))?;
        cordon(3, false)?;
        // This move admits a machine that was removed before.
        let exclude = |value: Value| {
            let labels =
                json!({ "node.kubernetes.io/exclude-from-external-load-balancers": value });
            bed.api().patch("/api/v1/nodes/n4", json!({ "metadata": { "labels": labels } }))
        };
        exclude("true".into())?;
        wait_for_directors(bed, "n1 n2 n3")?;
        eventually("the node is clean", DEADLINE, || check_clean(bed, 4))?;
        exclude(Value::Null)?;
        Ok(None)
    })
}

/// Stops the directors in the order of `kubectl delete`, which ends their permissions first, and then installs them again.
/// The loss of the permissions alone must not cost a director its data.
pub fn interrupted_uninstall_is_undone(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("interrupted", 4)?;
    let service = bed.service("interrupted", Policy::Cluster)?;
    let address = service.wait_until_served()?;
    bed.api().delete(
        "/apis/rbac.authorization.k8s.io/v1/namespaces/holdfast/rolebindings/holdfast-kubernetes",
    )?;
    let find = || -> Result<String> {
        let pods = bed.api().list(CHART_PODS)?;
        let pod =
            pods.iter().find(|pod| pod["spec"]["nodeName"] == "n1").context("n1 has no pod")?;
        Ok(text(&pod["metadata"]["name"]).to_owned())
    };
    let (old, marker) = (find()?, bed.host_root("n1").join("var/lib/holdfast-node/marker"));
    std::fs::write(&marker, "")?;
    bed.api().delete(&format!("{CHART_PODS}/{old}"))?;
    until("the pod is replaced", DEADLINE, || Ok(find()? != old))?;
    ensure!(marker.exists(), "the restart has cleaned the node");
    bed.api().delete("/apis/apps/v1/namespaces/holdfast/daemonsets/holdfast-director")?;
    eventually("the nodes are clean", DEADLINE, || {
        (2..=3).try_for_each(|n| check_machine(bed, n))
    })?;
    bed.helm("upgrade holdfast ./chart/ --reuse-values")?;
    // The emptied nodes lose their places, so the free node may get one.
    eventually("three directors have settled", DEADLINE, || {
        let cluster = cluster(bed)?;
        ensure!(cluster.nodes.len() == 3 && cluster.settled, "{:?}", cluster.unsettled);
        Ok(())
    })?;
    ensure!(service.wait_until_served()? == address, "the address has changed");
    Ok(())
}

/// The lost node does not return, so no later case may need it.
pub fn lost_node_is_replaced(bed: &Testbed) -> Result<()> {
    with_connections(bed, "power", |service| {
        let node = receiver(bed, service)?;
        ip(
            &bed.lab,
            &bed.lab.backends[node as usize - 1].netns,
            &format!("link set {DATA_INTERFACE} down"),
        )?;
        bed.halt(node);
        service.wait_until_served()?;
        bed.api().delete(&format!("/api/v1/nodes/n{node}"))?;
        let others =
            Vec::from_iter((1..=4).filter(|other| *other != node).map(|other| format!("n{other}")));
        wait_for_directors(bed, &others.join(" ")).map(|()| Some(node))
    })
}

fn check_clean(bed: &Testbed, node: u32) -> Result<()> {
    let labels =
        bed.api().get(&format!("/api/v1/nodes/n{node}"))?["metadata"]["labels"].to_string();
    ensure!(!labels.contains("holdfast"), "n{node}: {labels}");
    check_machine(bed, node)
}

fn check_machine(bed: &Testbed, node: u32) -> Result<()> {
    // A container cannot remove its volumes' mount points.
    for volume in ["var/lib/holdfast-node", "run/holdfast-memory"] {
        let entries = std::fs::read_dir(bed.host_root(&format!("n{node}")).join(volume));
        let left = entries.into_iter().flatten().next();
        ensure!(left.is_none(), "n{node}: {left:?}");
    }
    let mut state = String::new();
    for command in ["ip -4 rule", "ip -6 rule", "ip route show table all", "ip link", "tc qdisc"] {
        state += &run_in(&bed.lab.backends[node as usize - 1].netns, command)?;
    }
    ensure!(
        !["4242", "4243", ": hf", "clsact"].iter().any(|trace| state.contains(trace)),
        "n{node}: {state}"
    );
    Ok(())
}

fn uninstall_leaves_nothing(bed: &Testbed) -> Result<()> {
    let service = bed.service("last", Policy::Local)?;
    service.address()?;
    bed.helm("uninstall holdfast")?;
    for node in bed.api().list("/api/v1/nodes")? {
        check_clean(bed, text(&node["metadata"]["name"])[1..].parse()?)?;
    }
    ensure!(!service.has_finalizer()?, "the Service cannot be deleted");
    let condition = &service.object()?["status"]["conditions"][0];
    ensure!(condition["status"] == "False", "{condition}");
    ensure_contains(service.condition_message()?, &["uninstalled"])?;
    service.address()?;
    Ok(())
}
