//! Summarises the protection of connections for `status` and the console.
//!
//! The summary covers every open connection. A session that began unprotected counts as such until it is replicated,
//! even if a witness receives it sooner.
//!
//! Directors cannot keep a copy for each forged packet, so a flood gives these reasons within about a second:
//!
//! - `syn_flood`: a listener's SYNs get cookies, or are forwarded by hash without a session. With cookies, `connect()`
//!   returns before a session exists.
//! - `flood`: new sessions do not wait for a witness, because they are tentative or too many are half-open. A UDP flood
//!   does not affect TCP. With full NAT, SYNs that no backend answers do not count.
//! - `copies_evicted`: a witness evicts its oldest half-open copies, which may use a quarter of `max-young-sessions`.

use holdfast_admin::ClusterStatus;
use holdfast_schema::cluster::name_list;

/// The cluster's protection in one line, or `None` if no director reports its protection.
pub fn summary(cluster: &ClusterStatus) -> Option<String> {
    cluster.nodes.iter().find_map(|node| node.protection)?;
    let sessions: u64 = cluster.nodes.iter().map(|node| node.unprotected_sessions).sum();
    let state = if cluster.unprotected.iter().any(|entry| entry.is_failure) {
        "UNPROTECTED"
    } else if cluster.unprotected.is_empty() && sessions == 0 {
        "protected"
    } else {
        "some unprotected"
    };
    let mut parts = vec![state.to_owned()];
    if sessions > 0 {
        parts.push(format!("{sessions} open without a confirmed second copy"));
    }
    for (label, is_isolated) in
        [("isolated from the majority", Some(true)), ("not reported by", None)]
    {
        let nodes = cluster
            .nodes
            .iter()
            .filter(|n| n.up && n.protection.map(|p| p.is_isolated) == is_isolated);
        let names = name_list(nodes.map(|node| node.name.as_str()));
        if !names.is_empty() {
            parts.push(format!("{label}: {names}"));
        }
    }
    Some(parts.join("; "))
}
