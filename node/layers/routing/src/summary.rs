//! Builds and broadcasts this director's summary.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_node_backends::health::service::Health;
use holdfast_node_cluster::format::FormatHold;
use holdfast_node_cluster::summary::{Diagnosis, Message, Summary};
use holdfast_node_cluster::{Node, broadcast};
use holdfast_node_http::site_certificates::keys;
use holdfast_node_os::clock::{next_tick, unix_ms};
use holdfast_node_traffic::forward::ForwarderCell;
use holdfast_node_traffic::syn_cookies::SynCookies;
use holdfast_schema::cluster::ClusterState;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::format::Format;

use super::announce::state::Announcer;

/// The pause between two attempts to confirm the copies.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(100);

/// Builds this director's status summary from the state of these features.
pub struct SummaryBuilder {
    /// The state that all features share.
    pub node: Arc<Node>,
    /// The operator's hold on the cluster's format.
    pub format_hold: Arc<FormatHold>,
    /// The packet forwarder, once it runs.
    pub forwarder: ForwarderCell,
    /// The keys and claims of SYN cookies.
    pub syn_cookies: Arc<SynCookies>,
    /// The backends' health.
    pub health: Arc<Health>,
    /// The state of the routes.
    pub announcer: Arc<Announcer>,
}

impl SummaryBuilder {
    /// Builds this director's summary.
    pub fn build(&self) -> Summary {
        let (node, forwarder, announced) =
            (&self.node, self.forwarder.get(), self.announcer.status());
        let (cluster, tables) = (node.cluster(), forwarder.map(|f| f.tables()));
        Summary {
            incarnation: node.store.incarnation(),
            ready: announced.ready,
            not_ready: announced.not_ready.clone(),
            announcement: announced.announcement,
            announces: node.spec.announce.is_some(),
            lan: node.spec.is_lan(),
            is_blocked: self.announcer.lan.as_ref().is_some_and(|lan| lan.is_blocked()),
            connected: if node.spec.is_lan() {
                node.network.borrow().connected.iter().copied().chain(node.spec.markers()).collect()
            } else {
                Vec::new()
            },
            stalled_ms: self.announcer.recent_stall_ms(),
            defending_listeners: tables
                .as_ref()
                .map(|t| t.defending_listeners())
                .unwrap_or_default(),
            cookie_clock: Some(self.syn_cookies.clock()),
            lacks_claims: !self.syn_cookies.has_all_claims(),
            owned: forwarder.map_or(0, |f| f.sessions().stats().pass.owned_open),
            never_replicated: Some(
                forwarder.map_or(0, |f| f.sessions().stats().pass.never_replicated),
            ),
            protection: node.store.protection(),
            copies_epoch: Some(node.summaries.copies_epoch.load(Ordering::Relaxed)),
            unprotected_sessions: forwarder.map_or(0, |f| f.sessions().commits().unprotected()),
            impaired_vips: cluster
                .iter()
                .flat_map(|c| self.health.unreached(c))
                .map(|u| u.vip)
                .collect(),
            withdrawn_vips: announced.withdrawn_vips.clone(),
            healthy_vips: cluster
                .map_or_else(BTreeSet::new, |c| (*self.health.healthy_vips(&c)).clone()),
            revision: tables.as_ref().map_or(0, |t| t.revision),
            health_version: tables.as_ref().map_or(0, |t| t.health_version),
            discovery_version: forwarder.map_or(0, |f| f.discovery_version.load(Ordering::Acquire)),
            table_hash: tables.as_ref().map_or(0, |t| t.hash),
            caught_up: node.store.caught_up().is_ok(),
            reads: Format::NEWEST,
            key_level: Some(KEY_LEVEL),
            holds_format: self.format_hold.is_held(),
            certificate_ends_s: node.store.certificate_expiry_s(),
            lacks_storage_key: !keys::missing(node).is_empty(),
            peer_list: node.store.peer_list(),
            diagnosis: Some(Diagnosis {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                unix_ms: unix_ms(),
                ..Diagnosis::clone(&node.summaries.diagnosis.load())
            }),
        }
    }

    /// Confirms this director's copies after each change of the membership.
    async fn confirm_copies(&self) {
        let (node, mut changed) = (&self.node, self.node.store.cluster());
        let confirmed = &node.summaries.copies_epoch;
        let is_new = |cluster: &Option<Arc<ClusterState>>| {
            cluster.as_ref().is_some_and(|c| c.membership_epoch > confirmed.load(Ordering::Relaxed))
        };
        while changed.wait_for(is_new).await.is_ok() {
            if let Some(epoch) = node.store.confirm_copies().await {
                confirmed.store(epoch, Ordering::Relaxed);
                node.notify();
            }
            next_tick(CONFIRMATION_INTERVAL).await;
        }
    }

    /// Broadcasts the summary.
    pub async fn run(self: Arc<Self>) {
        let own = &self.node.summaries.own;
        let current = |repeat| {
            let summary = self.build();
            if repeat || summary.differs_from(&own.load()) {
                if let Some(me) = self.node.me() {
                    self.node.store.report_connected(me, summary.incarnation, &summary.connected);
                }
                own.store(Arc::new(summary));
            }
            Some(own.load_full())
        };
        tokio::select! {
            () = broadcast::publish(&self.node, current, |summary| Message::Summary(summary.clone())) => {}
            () = self.confirm_copies() => {}
        }
    }
}
