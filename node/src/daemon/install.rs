//! Implements `holdfastd --install-rules` and `holdfastd --clean-up`. The former installs the routing state that must
//! exist before the daemon starts and remain after it exits.

use anyhow::Context;
use holdfast_config::NodeSpec;
use holdfast_node_cluster::saved;
use holdfast_node_os::netlink::Netlink;
use holdfast_node_os::netlink::rules::{Rules, blackhole_prefixes, covers_lips};

/// Installs the routing rule. Also installs blackhole routes for the VIPs and LIPs of the last known configuration.
/// This function is idempotent.
pub async fn rules(spec: &NodeSpec) -> anyhow::Result<()> {
    let Some(announce) = &spec.announce else {
        println!("the node file has no [announce]: no rules are needed");
        return Ok(());
    };
    let netlink = Netlink::open()?;
    let rules = Rules::from_spec(spec, announce);
    rules.install(&netlink).await?;
    let known = saved::read(&spec.data_dir);
    let blackholes = match &known {
        Some(cluster) => blackhole_prefixes(
            &cluster.vips(),
            cluster.lips.keys().copied().filter(|_| covers_lips(spec)),
        ),
        None => Default::default(),
    };
    if known.is_some() {
        rules
            .sync_blackholes(&netlink, &blackholes)
            .await
            .context("cannot update the blackhole routes")?;
    }
    println!(
        "rule: iif {} lookup {}; {} blackholes",
        rules.interfaces.join(" and "),
        rules.table,
        blackholes.len()
    );
    Ok(())
}

/// Removes the devices and tc filters that a daemon has left behind. Fails if the daemon is forwarding.
pub async fn clean_up(spec: &NodeSpec) -> anyhow::Result<()> {
    holdfast_director::steering::remove_leftovers(&Vec::from_iter(spec.interfaces()))?;
    if spec.is_lan() {
        Netlink::open()?.remove_local_link().await?;
    }
    Ok(())
}
