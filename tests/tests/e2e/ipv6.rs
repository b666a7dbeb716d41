//! Tests every combination of IPv4 and IPv6 clients and backends. The connections must survive when the director that
//! forwards them is killed.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::service::listen_with;
use holdfast_tests::takeover::Takeover;
use holdfast_tests::{Lab, binary, run};
use serde_json::Value;

const PORT: u16 = 9000;

#[test]
fn connections_of_all_address_family_combinations_survive_director_crash() -> Result<()> {
    let lab = Lab::up_with(3, 2, 1, &["--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let address = |pointer: &str| -> Result<IpAddr> { Ok(lab.text(pointer)?.parse()?) };
    let (backend_v4, backend_v6) = (address("/backends/0/addr")?, address("/backends/0/addr6")?);
    for address in [backend_v4, backend_v6] {
        Echo::start(&backend, (address, PORT).into())?;
    }
    let cases = [
        ("six-six", address("/spare_vips6/0")?, backend_v6),
        ("six-four", address("/spare_vips6/1")?, backend_v4),
        ("four-six", address("/spare_vips/0")?, backend_v6),
        ("four-four", address("/spare_vips/1")?, backend_v4),
    ];
    let mut takeover = Takeover::new(&lab);
    let mut exchanges = Vec::new();
    for (name, vip, backend) in cases {
        let (backend, to) =
            (SocketAddr::new(backend, PORT).to_string(), SocketAddr::new(vip, PORT));
        for protocol in ["tcp", "udp"] {
            let name = format!("{name}-{protocol}");
            let (vip, port) = (vip.to_string(), PORT.to_string());
            listen_with(&lab, &name, &vip, &port, &backend, &["--protocol", protocol])?;
            let exchange = takeover.exchange(&name, || match protocol {
                "tcp" => Exchange::tcp(&client, to),
                _ => Exchange::udp(&client, to),
            })?;
            exchanges.push((name, exchange));
        }
    }
    let killed = takeover.kill()?;
    for (name, exchange) in exchanges {
        killed.finish(&name, exchange)?;
    }
    lab.down()
}

#[test]
fn lab_workload_uses_ipv4_and_ipv6() -> Result<()> {
    let lab = Lab::up_with(2, 2, 1, &["--families", "both"])?;
    let records = lab.dir().join("records.json");
    run(
        Command::new(binary("holdfast-chaos"))
            .args(["workload", "--seconds", "6", "--lab"])
            .arg(lab.file())
            .arg("--records")
            .arg(&records),
        Duration::from_secs(60),
    )?
    .ok()?;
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
    lab.down()
}
