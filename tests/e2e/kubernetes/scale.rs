//! Cases that measure how fast changes reach the directors. They need the network with BGP.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;

use super::testbed::Protocol::Tcp;
use super::testbed::{Pod, Policy, SERVICES, Testbed, annotation, ip, ports, throughout};

const SERVICE_COUNT: usize = 500;
const NODE_COUNT: usize = 500;
const FIRST_REQUEST_TARGET: Duration = Duration::from_secs(2);
const POD_CHANGE_TARGET: Duration = Duration::from_millis(300);

pub fn new_service_is_served_promptly(bed: &Testbed) -> Result<()> {
    let _pods = bed.pods("new", [1, 2, 3])?;
    let client = bed.client.with_timeout_ms(50);
    let verdicts = Policy::ALL.map(|policy| {
        let measure = |_| {
            let started = Instant::now();
            let to = bed.service("new", policy)?.address()?;
            time_until(started, || client.request(Tcp, to).map(drop))
        };
        let times = (0..5).map(measure).collect::<Result<_>>()?;
        report(&format!("first request, {policy:?}"), times, FIRST_REQUEST_TARGET)
    });
    verdicts.into_iter().collect()
}

pub fn many_services_are_served(bed: &Testbed) -> Result<()> {
    let _pods = fill_cluster(bed)?;
    // Run the second case even if the first fails, so that all figures are printed.
    controller_restart_changes_nothing(bed).and(pod_change_reaches_all_directors_promptly(bed))
}

fn pod_change_reaches_all_directors_promptly(bed: &Testbed) -> Result<()> {
    // The directors forward to the pod directly, so that the time excludes kube-proxy's delay. The router sends each of
    // the three ports to a different director, so that every director is measured.
    let pod = bed.pod("change", 1)?;
    let port_numbers = [9001, 9002, 9003];
    let list = port_numbers
        .map(|port| json!({"name": format!("p{port}"), "port": port, "targetPort": "http"}));
    let vip =
        bed.service_with("change", Policy::Pods, json!({"spec": {"ports": list}}))?.address()?.ip();
    for (index, port) in port_numbers.iter().enumerate() {
        let director = bed.lab.directors[index].addr;
        let commands = format!(
            "route add {vip} via {director} table {port}\nrule add to {vip} dport {port} lookup {port}"
        );
        ip(&bed.lab, bed.lab.router(), &commands)?;
    }

    let client = bed.client.with_timeout_ms(100);
    let measure = |ready| -> Result<Duration> {
        let started = Instant::now();
        pod.set_ready(ready)?;
        let times = concurrently(port_numbers.map(|port| SocketAddr::new(vip, port)), |to| {
            time_until(started, || {
                if ready {
                    client.request(Tcp, to).map(drop)
                } else {
                    client.expect_refusal(Tcp, to)
                }
            })
        })?;
        Ok(times.into_iter().max().unwrap_or_default())
    };
    measure(true)?;
    let (removals, additions) =
        (0..11).map(|_| Ok((measure(false)?, measure(true)?))).collect::<Result<_>>()?;
    report("a pod becomes unready", removals, POD_CHANGE_TARGET).and(report(
        "a pod becomes ready",
        additions,
        POD_CHANGE_TARGET,
    ))
}

fn controller_restart_changes_nothing(bed: &Testbed) -> Result<()> {
    let cluster = Cluster::of(&bed.lab);
    let tables = || cluster.values("holdfast_tables_installed_total", &[]);
    let installed = eventually("the tables are stable", 2 * TIMEOUT, || {
        let installed = tables()?;
        throughout(Duration::from_secs(3), || {
            ensure!(tables()? == installed, "new tables were installed");
            Ok(())
        })?;
        Ok(installed)
    })?;
    until("all conditions are true", TIMEOUT, || {
        Ok(bed.api().list(SERVICES)?.iter().all(|s| {
            s["spec"]["selector"]["app"] != "many"
                || s["status"]["conditions"][0]["status"] == "True"
        }))
    })?;
    let (services, objects) = (bed.owner()?.services, bed.api().list(SERVICES)?);

    bed.take_controller()?.stop()?;
    // Create a Service with an invalid scheduler. The resulting warning shows that the new controller is working. The
    // Service changes nothing on the directors.
    let marker =
        bed.service_with("the-marker", Policy::Cluster, annotation("scheduler", "fastest"))?;
    let started = Instant::now();
    bed.start_controller("")?;
    marker.wait_for_warning(&["fastest"])?;
    let resumed = started.elapsed();
    throughout(Duration::from_secs(5), || {
        ensure!(bed.owner()?.services == services, "a service was changed");
        ensure!(tables()? == installed, "new tables were installed");
        Ok(())
    })?;
    let after = bed.api().list(SERVICES)?;
    let after = after.iter().filter(|object| object["metadata"]["name"] != marker.name);
    ensure!(after.eq(&objects), "a Service was changed in Kubernetes");
    println!(
        "figure: restart with {} Services: no change, at work after {resumed:.1?}",
        services.len()
    );
    Ok(())
}

/// Creates [`SERVICE_COUNT`] Services with one TCP port, and waits until all are served. One in
/// ten has the policy `Local`. Returns their pods.
fn fill_cluster(bed: &Testbed) -> Result<Vec<Pod<'_>>> {
    let pods = bed.pods("many", [1, 2, 3])?;
    // The additional nodes exist only as API objects. Make their addresses local to the router, which then refuses
    // their health checks.
    ip(&bed.lab, bed.lab.router(), "route add local 10.99.0.0/22 dev lo")?;
    for n in bed.lab.backends.len() + 1..=NODE_COUNT {
        let address =
            json!({"type": "InternalIP", "address": format!("10.99.{}.{}", n / 250, n % 250 + 1)});
        let status =
            json!({"addresses": [address], "conditions": [{"type": "Ready", "status": "True"}]});
        bed.api().create(
            "/api/v1/nodes",
            json!({"metadata": {"name": format!("n{n}")}, "status": status}),
        )?;
    }
    let started = Instant::now();
    let create = |index| {
        let policy = if index % 10 == 0 { Policy::Local } else { Policy::Cluster };
        bed.service_with("many", policy, json!({"spec": {"ports": [ports(80)[0]]}}))
    };
    for service in (0..SERVICE_COUNT).map(create).collect::<Result<Vec<_>>>()? {
        let to = service.address()?;
        service.wait("a pod replies", || service.probe(&bed.client, Tcp, to))?;
    }
    println!(
        "figure: {SERVICE_COUNT} new Services on {NODE_COUNT} nodes are served after {:.1?}",
        started.elapsed()
    );
    Ok(pods)
}

/// Polls more often than [`eventually`], and returns the time from `started` to the first success.
fn time_until(started: Instant, condition: impl Fn() -> Result<()>) -> Result<Duration> {
    while let Err(error) = condition() {
        ensure!(started.elapsed() < TIMEOUT, error);
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(started.elapsed())
}

/// Prints the times, and fails if their median exceeds the target.
fn report(title: &str, mut times: Vec<Duration>, target: Duration) -> Result<()> {
    times.sort();
    let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
    println!(
        "figure: {title}: median {} ms, longest {} ms of {}",
        median.as_millis(),
        longest.as_millis(),
        times.len()
    );
    ensure!(median <= target, "{title}: the median exceeds {target:?}");
    Ok(())
}
