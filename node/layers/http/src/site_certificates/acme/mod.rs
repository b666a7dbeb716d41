//! Obtains and renews certificates with ACME (RFC 8555). Only the control group's leader contacts the CA, and it works
//! on one order at a time. The proxies answer HTTP-01 challenges, and [`dns`] publishes DNS-01 challenges.
//!
//! Each order has a new P-256 key. The cluster keeps up to 32 accounts that no certificate uses, because CAs limit new
//! accounts.

mod advice;
mod client;
pub mod dns;
mod order;
pub mod request;
pub(super) mod schedule;

use std::sync::Arc;
use std::time::Duration;

use holdfast_admin::Announcement;
use holdfast_common::text::abridged;
use holdfast_node_cluster::Node;
use holdfast_node_cluster::summary::Summary;
use holdfast_node_os::clock::TICK;
use holdfast_schema::cluster::{AcmeStep, ClusterState, RefusalCode};
use holdfast_schema::config::{ListenerProtocol, ListenerSpec};
use holdfast_state_store::StoreError;

use self::advice::Queries;
use self::client::CaClient;
use self::order::Attempt;
use super::{applied, keys, now_s};
use crate::proxies::Proxies;

/// The port to which CAs send their validation requests.
const HTTP_PORT: u16 = 80;

/// The time limit for one attempt, not counting the extra time for publishing DNS-01 records.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);

/// The maximum length of a recorded error, in characters.
const MAX_ERROR_CHARS: usize = 500;

/// Returns the reason why a CA's validation request could not be answered now. No order begins then, because CAs limit
/// the number of failed validations.
pub fn obstacle(node: &Node, cluster: &ClusterState) -> Option<&'static str> {
    let mut listeners: Vec<&ListenerSpec> = cluster.spec.listeners.iter().collect();
    listeners.retain(|l| l.protocol == ListenerProtocol::Http && l.ports().contains(HTTP_PORT));
    let vips: Vec<_> = listeners.iter().map(|listener| listener.vip).collect();
    if vips.is_empty() {
        return Some("the CA's validation needs an `http` listener on port 80, and there is none");
    }
    let serves = |summary: &Summary| {
        summary.ready
            && summary.revision >= cluster.revision
            && (!summary.announces || summary.announcement == Some(Announcement::Announced))
            && vips.iter().any(|vip| summary.healthy_vips.contains(vip))
    };
    let mut others = cluster.members.keys().filter_map(|id| node.summaries.get(*id));
    let served = serves(&node.summaries.own.load()) || others.any(|summary| serves(&summary));
    (!served).then_some("no proxy serves the `http` listeners, which answer the CA's validation")
}

/// Works on the orders that are due, while this director leads the control group.
pub async fn run(node: Arc<Node>, proxies: Arc<Proxies>) {
    let (mut changes, mut queries) = (node.changes(), Queries::default());
    let leads_with_acme = |cluster: &Arc<ClusterState>| {
        let mut items = cluster.certificates.items.values();
        items.any(|item| item.content.acme().is_some()) && node.control_term().is_some()
    };
    loop {
        let Some(cluster) = applied(&node).ok().filter(leads_with_acme) else {
            changes.wait(None).await;
            continue;
        };
        let lost = keys::fetch(&node, &cluster).await;
        let serves_http = obstacle(&node, &cluster).is_none();
        if let Some(name) = schedule::due(&cluster.certificates, &lost, now_s(), serves_http) {
            attempt(&node, &proxies, &cluster, name).await;
        } else {
            queries.advance(&node, &cluster.certificates).await;
        }
        // Poll instead of sleeping until the next renewal, because renewals are scheduled by the wall clock, which may
        // jump.
        tokio::time::sleep(TICK).await;
    }
}

/// Makes one attempt, and records its failure.
async fn attempt(node: &Node, proxies: &Proxies, cluster: &ClusterState, name: &str) {
    let item = &cluster.certificates.items[name];
    let Some(state) = item.content.acme() else { return };
    let mut attempt = Attempt::new(node, name, state, item.changed);
    tracing::info!(certificate = name, directory = state.settings.directory, "ordering with ACME");
    let limit = ATTEMPT_TIMEOUT + dns::time_limit(&state.settings);
    let result = tokio::select! {
        result = tokio::time::timeout(limit, attempt.obtain(proxies)) => Some(result),
        () = superseded(node, name, item.configured) => None,
    };
    attempt.withdraw_records().await;
    let Some(result) = result else { return };
    let (error, keep) = match result {
        Ok(Ok(())) => {
            return tracing::info!(certificate = name, "obtained a certificate with ACME");
        }
        Ok(Err(error)) if leaves_order_open(&error) => {
            return tracing::warn!(certificate = name, %error, "the ACME order was interrupted");
        }
        Ok(Err(error)) => (abridged(&format!("{error:#}"), MAX_ERROR_CHARS), keeps_order(&error)),
        Err(_) => (format!("the order took longer than {} s", limit.as_secs()), true),
    };
    tracing::warn!(certificate = name, error, "cannot obtain a certificate with ACME");
    let retry_at_s = schedule::retry_at(now_s(), state.failures.saturating_add(1));
    let retry_at_s = retry_at_s.max(attempt.client.as_ref().map_or(0, CaClient::refused_until_s));
    // A failure clears the order, so an order that is kept is recorded again.
    let kept = attempt.order.take().filter(|_| keep).map(AcmeStep::Ordered);
    for step in [AcmeStep::Failed { error, retry_at_s }].into_iter().chain(kept) {
        if let Err(error) = attempt.record(step).await {
            tracing::warn!(certificate = name, %error, "cannot record the failure of an ACME order");
            return;
        }
    }
}

/// Whether the next attempt should continue the order after this error. The CA may already have issued the
/// certificate, and CAs limit the number of certificates for the same names.
fn keeps_order(error: &anyhow::Error) -> bool {
    error.is::<StoreError>()
        || error.downcast_ref::<instant_acme::Error>().is_some_and(order::is_temporary)
}

/// Whether an attempt has ended because of a concurrent change or the loss of the majority. The CA has not refused
/// anything then, and the next attempt continues from the replicated state.
fn leaves_order_open(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(StoreError::Refused(refusal)) => {
            matches!(refusal.code, RefusalCode::RevisionConflict | RefusalCode::NotFound)
        }
        Some(StoreError::Deadline { .. }) => true,
        _ => false,
    }
}

/// Completes when this director no longer leads, or an operator has replaced or removed the certificate.
async fn superseded(node: &Node, name: &str, configured: u64) {
    let is_current = |cluster: Arc<ClusterState>| {
        cluster.certificates.items.get(name).is_some_and(|item| item.configured == configured)
    };
    let mut changes = node.changes();
    while node.control_term().is_some() && applied(node).is_ok_and(is_current) {
        changes.wait(None).await;
    }
}

#[cfg(test)]
mod tests {
    use instant_acme::{Error, Problem};

    use super::*;

    #[test]
    fn order_is_kept_unless_the_ca_has_refused_it() {
        let kept = |error: Error| keeps_order(&anyhow::Error::new(error).context("no certificate"));
        let problem = |status| {
            Error::Api(Problem { r#type: None, detail: None, status, subproblems: Vec::new() })
        };
        assert!(kept(Error::Other("connection reset".into())) && kept(Error::Timeout(None)));
        assert!(kept(problem(Some(503))) && kept(problem(Some(429))));
        assert!(!kept(problem(Some(403))) && !kept(problem(None)));
        assert!(keeps_order(&StoreError::Closed.into()));
        assert!(!keeps_order(&anyhow::anyhow!("the CA could not validate a.test")));
    }
}
