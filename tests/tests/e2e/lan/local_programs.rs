//! Tests clients and backends on the directors' machines, with the reverse-path filter of each distribution.

use std::net::SocketAddr;

use holdfast_tests::prelude::*;

use super::{lab, wait_for_holders};

fn move_vip(distribution: &str) -> Result<()> {
    let lab = lab(&["--sysctls", distribution])?;
    let front = lab.front(9000);
    let mut servers = Vec::new();
    for director in &lab.directors {
        let address = SocketAddr::new(director.addr, 9000);
        Echo::start(&director.netns, address)?;
        servers.push(address);
    }
    lab.add_group("local", "", &servers)?;
    lab.add_listener("local", front, "--scheduler round-robin")?;
    Cluster::of(&lab).wait_until_applied(&[])?;
    let mut connections = Vec::new();
    for holder in ["d1", "d2", "d1"] {
        lab.holdfast(&format!("listener set local --preferred-holder {holder} --return-after 0s"))?;
        wait_for_holders(&lab, &[&front.ip().to_string()], &[holder])?;
        for client in [lab.client(), &lab.directors[0].netns, &lab.directors[1].netns] {
            for _ in &servers {
                connections.push(net::connect_echo(client, front, TIMEOUT)?);
            }
        }
        for stream in &connections {
            net::echo(stream, b'!')
                .with_context(|| format!("{distribution}, {holder}: {stream:?}"))?;
        }
    }
    Ok(())
}

#[test]
fn local_connections_survive_moves_of_the_vip() -> Result<()> {
    ["debian", "ubuntu", "rhel"].into_iter().try_for_each(move_vip)
}
