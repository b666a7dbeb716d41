//! Tests every combination of IPv4 and IPv6 clients and backends. The connections must survive when the director that
//! forwards them is killed.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use holdfast_tests::prelude::*;

const PORT: u16 = 9000;

#[test]
fn connections_of_all_address_family_combinations_survive_director_crash() -> Result<()> {
    let lab = Lab::serving(3, 2, 1, &["--families=both"])?;
    for &(.., server) in &lab.families(PORT)[..2] {
        Echo::start(lab.backend(), server)?;
    }
    let mut listeners = Vec::new();
    for (name, front, server) in lab.families(PORT) {
        for protocol in ["tcp", "udp"] {
            let name = format!("{name}-{protocol}");
            lab.listen(&name, front, server, &format!("--protocol {protocol}"))?;
            listeners.push((name, protocol, front));
        }
    }
    lab_workload_uses_ipv4_and_ipv6(&lab)?;

    // Wait until planned changes have ended, so that the connections open in a stable cluster.
    lab.settle()?;
    let (mut failover, mut exchanges) = (Failover::new(&lab), Vec::new());
    for (name, protocol, front) in &listeners {
        let start = || Exchange::over(protocol, lab.client(), *front);
        exchanges.push((name, failover.exchange(name, start)?));
    }
    failover.kill()?.finish(exchanges)?;
    lab.down()
}

fn lab_workload_uses_ipv4_and_ipv6(lab: &Lab) -> Result<()> {
    let records = lab.dir().join("records.json");
    stdout_of(lab.chaos("workload --seconds 6").arg("--records").arg(&records))?;
    let records: Vec<Value> = serde_json::from_slice(&std::fs::read(&records)?)?;
    // The first backend is configured with its IPv4 address, the second with its IPv6 address.
    let combinations: BTreeSet<(bool, &str, &str)> = records
        .iter()
        .filter_map(|r| {
            let remote: SocketAddr = r["remote"].as_str()?.parse().ok()?;
            Some((remote.is_ipv6(), r["backend"].as_str()?, r["transport"].as_str()?))
        })
        .collect();
    for v6 in [false, true] {
        for backend in ["b1", "b2"] {
            for transport in ["tcp", "udp"] {
                let combination = (v6, backend, transport);
                ensure!(
                    combinations.contains(&combination),
                    "no connection used {combination:?}: {combinations:?}"
                );
            }
        }
    }
    Ok(())
}
