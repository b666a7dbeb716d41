//! Checks the local conditions that must hold before this director announces its routes and so attracts traffic.

use std::sync::Arc;
use std::time::Duration;

use crate::netlink::rules::{Rules, blackhole_prefixes};
use crate::node::Node;

/// The interval between checks of the routing rules and blackhole routes while the configuration is unchanged.
const RULES_REFRESH: Duration = Duration::from_secs(1);

/// The routing rules that this director needs, or `None` if it announces no routes.
pub fn rules(node: &Node) -> Option<Rules> {
    let announce = node.spec.announce.as_ref()?;
    Some(Rules::from_spec(&node.spec, announce))
}

/// Returns the local problems that prevent this director from announcing its routes.
pub fn local_problems(node: &Node) -> Vec<String> {
    let mut problems = Vec::new();
    let Some(cluster) = node.cluster() else {
        return vec!["no configuration yet".to_owned()];
    };
    match node.forwarder.get() {
        None => problems.push("the packet forwarder has not started".to_owned()),
        Some(forwarder) => {
            problems.extend(forwarder.problems());
            if forwarder.tables().revision != cluster.revision {
                problems
                    .push(format!("configuration revision {} is being applied", cluster.revision));
            }
        }
    }
    // A director that ignored a key would handle connections differently from the other directors. The check is slow
    // with many backends, so it is skipped unless the tables show that there is such a key.
    if node.forwarder.get().is_some_and(|forwarder| forwarder.tables().has_unknown_keys) {
        problems.extend(crate::admin::key_support::own_problem(&cluster.spec));
    }
    match node.lan {
        // A LAN needs no router.
        Some(_) => problems.extend(node.network.borrow().link_problems()),
        None => problems.extend(node.network.borrow().problems(&cluster.vips())),
    }
    problems.extend(crate::lan::report::detachment(node));
    if crate::persistence::service::is_copying(node) {
        problems.push("the persistence entries of the other directors are being copied".to_owned());
    }
    match node.health.runner.unchecked() {
        0 => {}
        n => problems.push(format!("{n} backends have not been checked yet")),
    }
    problems.extend(node.rule_problems.lock().iter().cloned());
    problems
}

/// Updates the blackhole routes to match the configuration, and checks that the routing rule exists.
pub async fn watch_rules(node: Arc<Node>) {
    let Some(rules) = rules(&node) else {
        node.rule_problems.lock().clear();
        return;
    };
    let mut changed = node.store.cluster();
    loop {
        if let Some(cluster) = node.cluster() {
            let blackholes = blackhole_prefixes(&cluster.vips(), cluster.lips.keys().copied());
            if let Err(error) = rules.sync_blackholes(&node.netlink, &blackholes).await {
                tracing::warn!(%error, "cannot update the blackhole routes");
            }
            let problems = match rules.missing(&node.netlink, &blackholes).await {
                Ok(missing) => missing,
                Err(error) => vec![format!("the kernel's rules cannot be read: {error}")],
            };
            *node.rule_problems.lock() = problems;
        }
        tokio::select! {
            _ = changed.changed() => {}
            () = tokio::time::sleep(RULES_REFRESH) => {}
        }
    }
}
