//! Tests who holds an address after a partition, without a link, and if another host uses the address.

use std::collections::BTreeSet;

use holdfast_admin::{AddressState, LanAddress};
use holdfast_tests::prelude::*;

use super::traffic::{Traffic, open_all};
use super::{holders, lab, on_switch, sh, wait_for_holders, wait_until_steady};

/// The addresses in a director's status.
fn reported(director: &Director) -> Result<Vec<LanAddress>> {
    Ok(director.status()?.lan.context("the status has no addresses")?.addresses)
}

/// Waits until a director reports that it holds all addresses, or none.
fn wait_until_holding(director: &Director, all: bool) -> Result<()> {
    let expected = if all { "all" } else { "nothing" };
    eventually(&format!("{} holds {expected}", director.id), TIMEOUT, || {
        let addresses = reported(director)?;
        ensure!(!addresses.is_empty(), "no address is reported");
        let wrong = addresses.iter().find(|a| (a.holder.as_ref() == Some(&director.id)) != all);
        ensure!(wrong.is_none(), "{wrong:?}");
        Ok(())
    })
}

#[test]
fn one_holder_remains_after_partition_link_loss_and_conflict() -> Result<()> {
    let lab = lab(&["--proxies", "--sysctls=rhel"])?;
    let cluster = Cluster::of(&lab);
    let mut traffic = Traffic::start(open_all(&lab)?);
    partition(&lab, &cluster, &mut traffic).context("partition")?;
    loss_of_lan(&lab, &cluster, &mut traffic, ["down", "up"]).context("without a carrier")?;
    loss_of_lan(&lab, &cluster, &mut traffic, ["master split", "master lan"])
        .context("alone on a segment")?;
    conflict(&lab, &cluster).context("conflict")?;
    https_through_both_proxies(&lab, &cluster).context("proxies")?;
    traffic.verify()?;
    lab.down()
}

/// Each side has a director, a client and a backend, so that hosts on both sides learn a different holder.
fn partition(lab: &Lab, cluster: &Cluster, traffic: &mut Traffic) -> Result<()> {
    wait_until_steady(lab, cluster)?;
    let move_to = |bridge| {
        ["d2", "c1", "b2"]
            .iter()
            .try_for_each(|port| on_switch(lab, &format!("link set {port} master {bridge}")))
    };
    move_to("split")?;
    cluster.live().iter().try_for_each(|director| wait_until_holding(director, true))?;
    move_to("lan")?;
    wait_until_steady(lab, cluster)?;
    traffic.add(open_all(lab)?)
}

/// Applies the setting `lost` to the bridge port of d1, and later the setting `restored`.
fn loss_of_lan(
    lab: &Lab,
    cluster: &Cluster,
    traffic: &mut Traffic,
    [lost, restored]: [&str; 2],
) -> Result<()> {
    wait_until_steady(lab, cluster)?;
    on_switch(lab, &format!("link set d1 {lost}"))?;
    wait_until_holding(&cluster.live()[0], false)?;
    wait_for_holders(lab, &[], &["d2"])?;
    traffic.verify()?;
    on_switch(lab, &format!("link set d1 {restored}"))?;
    wait_for_holders(lab, &[], &["d1", "d2"])?;
    traffic.verify()
}

/// Proxies run on the directors' machines, so one of them replies to a LIP that its own machine holds.
fn https_through_both_proxies(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let (vip, backend) = (lab.spare_vips[1], lab.backends[0].addr);
    cluster.extend_configuration(&proxies::https_listener("site", vip, &[backend]))?;
    let url = format!("https://{vip}/");
    proxies::wait_until_served(lab, &url)?;
    let mut peers = BTreeSet::new();
    for _ in 0..30 {
        let head = stdout_of(proxies::curl(lab).args(["--noproxy", "*", "-fsSI", &url]))?;
        peers.extend(
            head.to_lowercase().lines().filter(|line| line.starts_with("x-peer")).map(String::from),
        );
    }
    ensure!(peers.len() == 2, "{peers:?}");
    Ok(())
}

fn conflict(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let (host, client) = (lab.backend(), &lab.clients[1].netns);
    let vips = [lab.spare_vips[0], lab.spare_vips6[0]].map(|vip| vip.to_string());
    let vips = [vips[0].as_str(), vips[1].as_str()];
    for (index, vip) in vips.iter().enumerate() {
        // The host must not use the address as a source, because it is also a backend.
        sh(&format!("ip -n {host} address add {vip} dev data0 preferred_lft 0"))?;
        cluster
            .holdfast(&format!("listener add taken{index} --vip {vip} --port 80 --group bulk"))?;
    }
    for director in cluster.live() {
        eventually("the conflict is reported", TIMEOUT, || {
            let addresses = reported(director)?;
            let warnings = director.warnings()?;
            for vip in vips {
                let entry = addresses
                    .iter()
                    .find(|a| a.address.to_string() == vip)
                    .context("not listed")?;
                ensure!(entry.state == AddressState::Conflict, "{entry:?}");
                ensure!(entry.foreign_mac.as_deref() == Some("02:00:0a:49:01:02"), "{entry:?}");
                ensure!(warnings.contains(vip), "{warnings}");
            }
            Ok(())
        })?;
    }
    let holders = holders(lab, &vips)?;
    ensure!(holders.values().all(|machines| machines == "b1"), "{holders:?}");
    for vip in vips {
        sh(&format!("ip -n {host} address del {vip} dev data0"))?;
    }
    for url in [format!("http://{}/bulk.bin", vips[0]), format!("http://[{}]/bulk.bin", vips[1])] {
        let curl = format!("ip netns exec {client} curl --noproxy * -fsSI -m 2 {url}");
        eventually("the directors serve the address", TIMEOUT, || sh(&curl))?;
    }
    Ok(())
}
