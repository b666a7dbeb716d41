//! Obtains and renews certificates with ACME and its HTTP-01 challenge (RFC 8555). Only the control group's leader
//! contacts the CA, and it works on one order at a time. The proxies answer the challenges.

mod client;
mod order;
pub mod request;
pub(super) mod schedule;

use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::cluster::{AcmeStep, ClusterState, RefusalCode};
use holdfast_schema::config::ListenerProtocol;
use holdfast_state_store::StoreError;

use self::order::Attempt;
use super::{applied, keys, now_s, printable};
use crate::node::Node;
use crate::peers::Summary;

/// The interval at which a director checks whether it leads and whether an order is due.
const TICK: Duration = Duration::from_secs(1);

/// The time limit for one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(300);

/// The maximum length of a recorded error, in characters.
const MAX_ERROR_CHARS: usize = 500;

/// Returns the reason why a CA's validation request could not be answered now. No order begins then, because CAs limit
/// the number of failed validations.
pub fn obstacle(node: &Node, cluster: &ClusterState) -> Option<&'static str> {
    let listeners = cluster.spec.listeners.iter();
    let vips: Vec<_> =
        listeners.filter(|l| l.protocol == ListenerProtocol::Http).map(|l| l.vip).collect();
    if vips.is_empty() {
        return Some("the CA's validation needs an `http` listener on port 80, and there is none");
    }
    let serves = |summary: &Summary| {
        summary.ready
            && summary.revision >= cluster.revision
            && (!summary.announces || summary.announcement.as_deref() == Some("announced"))
            && vips.iter().any(|vip| summary.healthy_vips.contains(vip))
    };
    let mut others = cluster.members.keys().filter_map(|id| node.summaries.get(*id));
    let served = serves(&crate::summary::build(node)) || others.any(|summary| serves(&summary));
    (!served).then_some("no proxy serves the `http` listeners, which answer the CA's validation")
}

/// Works on the orders that are due, while this director leads the control group.
pub async fn run(node: Arc<Node>) {
    let mut states = node.store.cluster();
    let uses_acme = |state: &Option<Arc<ClusterState>>| {
        let mut items = state.iter().flat_map(|cluster| cluster.certificates.items.values());
        items.any(|item| item.content.acme().is_some())
    };
    while states.wait_for(uses_acme).await.is_ok() {
        if node.control_term().is_some()
            && let Ok(cluster) = applied(&node)
        {
            let lost = keys::fetch(&node, &cluster).await;
            if let Some(name) = schedule::due(&cluster.certificates, &lost, now_s())
                && obstacle(&node, &cluster).is_none()
            {
                attempt(&node, &cluster, name).await;
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Makes one attempt, and records its failure.
async fn attempt(node: &Node, cluster: &ClusterState, name: &str) {
    let item = &cluster.certificates.items[name];
    let Some(state) = item.content.acme() else { return };
    let mut attempt = Attempt { node, name, state, changed: item.changed };
    tracing::info!(certificate = name, directory = state.settings.directory, "ordering with ACME");
    let result = tokio::select! {
        result = tokio::time::timeout(ATTEMPT_TIMEOUT, attempt.obtain()) => result,
        () = superseded(node, name, item.configured) => return,
    };
    let error = match result {
        Ok(Ok(())) => {
            return tracing::info!(certificate = name, "obtained a certificate with ACME");
        }
        Ok(Err(error)) if leaves_order_open(&error) => {
            return tracing::warn!(certificate = name, %error, "the ACME order was interrupted");
        }
        Ok(Err(error)) => printable(&format!("{error:#}"), MAX_ERROR_CHARS),
        Err(_) => format!("the order took longer than {} s", ATTEMPT_TIMEOUT.as_secs()),
    };
    tracing::warn!(certificate = name, error, "cannot obtain a certificate with ACME");
    let retry_at_s = schedule::retry_at(now_s(), state.failures.saturating_add(1));
    if let Err(error) = attempt.record(AcmeStep::Failed { error, retry_at_s }).await {
        tracing::warn!(certificate = name, %error, "cannot record the failure of an ACME order");
    }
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
    while node.control_term().is_some() && applied(node).is_ok_and(is_current) {
        tokio::time::sleep(TICK).await;
    }
}
