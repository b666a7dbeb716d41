//! Opens the daemon's resources and creates its features, each with the handles that it uses.
//!
//! Everything that a director keeps in memory must be stored, rebuilt or harmless to lose, even if all directors
//! restart together. If you add state, add it to one of the following lists.
//!
//! # Stored
//!
//! - The configuration, members' states and planned changes: the control log and its commit index are synced, and are
//!   readable on a full or read-only disk.
//! - The active backend, former writers, the tier that `failback-delay` keeps in service, and the ranks of SRV targets:
//!   a director acts on them only after catching up, because its disk may be behind.
//! - The deadlines of drains and confirmations: the remaining duration is stored, so a timer can end late, but never
//!   early.
//! - Replicated sessions: their database is in memory that outlives the daemon, and an orderly stop saves it to the
//!   disk. They are lost if all machines lose power. A replica that may have lost writes gets a new ID, so it cannot
//!   vote for a shorter log.
//! - Changes that `take-over` has superseded stay in `superseded.json` until the leader has archived them.
//! - ACME accounts, failures and next attempts: the next leader repeats an order that was in progress.
//!
//! # Rebuilt
//!
//! The director waits or assumes the worst until it has rebuilt the state.
//!
//! - Leases and grants: a director grants nothing until its earlier grants have expired.
//! - Health: the director is not ready until it has checked every backend. Versions of the health results are ordered
//!   by the Raft term, which is stored.
//! - Discovery answers: until a source answers, its group keeps the stored backends.
//! - Proxies' reports: proxies keep their configuration meanwhile.
//! - Young sessions: witnesses keep copies. If all directors restart, the sessions are lost unless they were replicated
//!   at shutdown or are inherited from the previous process.
//! - Local ports in use: the director allocates only ports that its ledger shows to be free.
//! - A witness's copies, and the time of the last change: this director's denials are not authoritative meanwhile.
//! - Claims and keys of cookies: the director's votes do not count while its ledger of claims is incomplete. If all
//!   directors restart, new keys invalidate the old cookies.
//! - Persistence entries: a director copies them from a peer before it becomes ready. They are lost if all directors
//!   restart. In a cluster of one, the director saves them every 5 s if they have changed.
//! - Counts for limits: a director that stores only some shards waits up to 10 s for the shares.
//! - Routes and held addresses: a director announces only when it is ready.
//! - Liveness of peers: a declaration of failure names a boot count, so it cannot apply to a later run.
//! - Flow entries, next hops and BIRD's state are caches.
//!
//! # Harmless to lose
//!
//! - The timer of `failback-delay` begins again, because the delay demands uninterrupted, observed health.
//! - Idle times, the time since a backend died or vanished, and the waits before a format switch or a LIP's release:
//!   the action is delayed.
//! - Slow start, pauses between logins, flood detection, the steps of a drain or join, and the position of
//!   `round-robin` begin again.
//! - A server's role at its last check: a promotion during the restart is not recognised. The new writer then takes
//!   over only when the former one fails, and only if it is not fenced.
//! - Flap counts: a backend that is held unhealthy for flapping returns up to 30 s sooner.
//! - Held packets, fragments and queries: the effect is the same as that of packet loss.
//! - The budgets of rate limits start full, which admits a burst of one second's allowance.
//! - The right to recover the control group: a recovery needs the consent of every survivor, and a director refuses
//!   consent while it runs a competing recovery. A restart loses that refusal, but also ends the competing recovery.
//! - API requests and their limits, and captures: a command is applied completely or not at all.
//! - Queued notifications: after a start, the director reports every abnormal state again.
//! - Counters, outage findings and the journal for `explain` only inform operators.

use std::sync::Arc;

use anyhow::Context;
use holdfast_config::NodeSpec;
use holdfast_node_api::features::Features;
use holdfast_node_backends::discovery::Discovery;
use holdfast_node_backends::health::service::Health;
use holdfast_node_backends::single_active::SingleActive;
use holdfast_node_cluster::format::FormatHold;
use holdfast_node_cluster::{Node, saved};
use holdfast_node_http::proxies::Proxies;
use holdfast_node_os::fd_store::{FdStorage, StoredFd};
use holdfast_node_os::guard::child::{Guard, default_program};
use holdfast_node_os::netlink::{self, Netlink};
use holdfast_node_routing::announce::state::Announcer;
use holdfast_node_routing::outages::watch::Outages;
use holdfast_node_routing::readiness::Readiness;
use holdfast_node_routing::summary::SummaryBuilder;
use holdfast_node_traffic::forward::{ForwarderCell, use_control_priority, use_worker_priority};
use holdfast_node_traffic::inspect::Inspector;
use holdfast_node_traffic::lan::Lan;
use holdfast_node_traffic::load::Load;
use holdfast_node_traffic::persistence::service::Persistence;
use holdfast_node_traffic::ports;
use holdfast_node_traffic::sessions::Sessions;
use holdfast_node_traffic::syn_cookies::SynCookies;
use holdfast_state_store::{Phase, Store, StoreConfig};
use tokio::sync::Notify;

use super::disk_watch;
use super::inbox::{Inbox, Receivers};

/// Everything that lives as long as the daemon.
pub struct Daemon {
    pub features: Arc<Receivers>,
    pub readiness: Arc<Readiness>,
    pub netlink: Netlink,
    /// Notified after the kernel's routes or rules have changed.
    pub routing: Arc<Notify>,
}

/// Assembles the daemon. Resources are opened before any service starts, because opening them can fail.
pub async fn assemble(
    spec: NodeSpec,
    fd_store: FdStorage,
    memory_dir: &str,
) -> anyhow::Result<Daemon> {
    let (netlink, routing) = (Netlink::open()?, Arc::new(Notify::new()));
    if spec.is_lan() {
        // Check for a running daemon first, because a daemon of an earlier release still needs its link.
        let is_running = std::os::unix::net::UnixStream::connect(&spec.admin_socket).is_ok();
        anyhow::ensure!(
            !is_running,
            "another holdfastd responds on {}",
            spec.admin_socket.display()
        );
        netlink.remove_local_link().await?;
    }
    // Assume several uplinks if the peer address is on the loopback interface, because multihomed directors are
    // configured that way.
    let is_multihomed =
        holdfast_node_api::admin::machines::addresses("lo").contains(&spec.peer_address.ip());
    let peers = spec.announce.as_ref().filter(|_| is_multihomed).map_or(0, |announce| {
        if announce.has_local_peer() { usize::MAX } else { announce.peers.len() }
    });
    let interfaces =
        (spec.interfaces().map(str::to_owned).collect(), peers.min(spec.required_interfaces()));
    let network = netlink::watch::start(
        netlink.clone(),
        interfaces,
        (spec.is_lan(), spec.translates_vips),
        routing.clone(),
    )
    .await?;
    let tun =
        spec.announce.as_ref().and_then(|a| nix::net::if_::if_nametoindex(a.device.as_str()).ok());
    let except: Vec<u32> = tun.into_iter().collect();
    let mut connected = netlink.connected(&except).await?;
    connected.extend(spec.markers());
    tracing::debug!(links = ?network.borrow().links, ?connected, "network");
    let guard = match &spec.announce {
        Some(announce) => {
            let deadline_ms = holdfast_node_os::heartbeat::deadline_ms(spec.guard_timeout_ms);
            let guard = Guard::new(&default_program(), &announce.device, deadline_ms)
                .context("cannot create the memory shared with the guard")?;
            let guard = if spec.is_lan() { guard.on_lan(&spec.interface) } else { guard };
            if let Some(device) = fd_store.take(StoredFd::Routes).filter(|_| !spec.is_lan()) {
                guard.inherit(device);
            }
            Some(Arc::new(guard))
        }
        None => {
            drop(fd_store.take(StoredFd::Routes));
            None
        }
    };
    let inbox = Arc::new(Inbox::default());
    let mut config =
        StoreConfig::new(spec.data_dir.clone(), spec.id.clone(), spec.peer_address, inbox.clone());
    config.connected = connected;
    config.failure_domain.clone_from(&spec.failure_domain);
    config.unwritable = disk_watch::unwritable(&spec.data_dir).map(str::to_owned);
    config.memory_dir = Some(memory_dir.into());
    config.failure_marker = Some(spec.admin_socket.with_extension("disk-failed"));
    config.on_peer_thread = use_worker_priority;
    config.on_driver_thread = use_control_priority;
    let store = Store::open(config)
        .await
        .with_context(|| format!("opening the store in {}", spec.data_dir.display()))?;
    if store.phase() == Phase::Waiting
        && let Some(guard) = &guard
    {
        guard.close_inherited_device();
    }
    let saved_cluster = match store.phase() {
        Phase::Member => saved::at_start(&store, &spec.data_dir),
        Phase::Waiting => None,
    };
    let format_hold = Arc::new(FormatHold::read(&spec.data_dir));
    let node = Arc::new(Node::new(spec, store, network, saved_cluster));
    if node.me().is_some() {
        // Record this start in the file that tracks used local ports. The next run trusts that file only if it covers
        // every start, so write it now in case the daemon fails before forwarding begins.
        ports::recorded(&node);
    }
    let forwarder = ForwarderCell::default();
    let lan = node.spec.is_lan().then(|| Lan::new(node.clone())).transpose()?.map(Arc::new);
    let persistence = Arc::new(Persistence::new(node.clone(), forwarder.clone()));
    let syn_cookies = Arc::new(SynCookies::new(node.clone()));
    let health = Arc::new(Health::new(node.clone(), lan.clone()));
    let proxies = Arc::new(Proxies::new(node.clone(), forwarder.clone(), health.clone()));
    let discovery = Arc::new(Discovery {
        node: node.clone(),
        forwarder: forwarder.clone(),
        health: health.clone(),
        proxies: proxies.reports.clone(),
    });
    let load = Arc::new(Load::new(forwarder.clone()));
    let readiness = Arc::new(Readiness {
        node: node.clone(),
        forwarder: forwarder.clone(),
        persistence: persistence.clone(),
        load: load.clone(),
        lan: lan.clone(),
        health: health.clone(),
        rule_problems: Default::default(),
    });
    let announcer = Announcer::new(node.clone(), forwarder.clone(), lan.clone(), fd_store, guard);
    let (bird, announcer) = (announcer.bird.clone(), Arc::new(announcer));
    let summary = Arc::new(SummaryBuilder {
        node: node.clone(),
        format_hold: format_hold.clone(),
        forwarder: forwarder.clone(),
        health: health.clone(),
        announcer: announcer.clone(),
        syn_cookies: syn_cookies.clone(),
    });
    let outages = Outages::new(
        node.clone(),
        forwarder.clone(),
        lan.clone(),
        health.clone(),
        bird,
        proxies.reports.clone(),
    );
    let api = Arc::new(Features {
        confirmation: Default::default(),
        sessions: Arc::new(Sessions::new(node.clone(), forwarder.clone())),
        inspector: Arc::new(Inspector::new(node.clone(), forwarder.clone())),
        outages: Arc::new(outages),
        single_active: Arc::new(SingleActive::new(node.clone(), health.clone())),
        requests: Default::default(),
        notifications: Default::default(),
        events: Default::default(),
        node,
        format_hold,
        forwarder,
        persistence,
        syn_cookies,
        lan,
        health,
        proxies,
        announcer,
        summary,
    });
    let features =
        inbox.receivers.get_or_init(|| Arc::new(Receivers { api, load, discovery })).clone();
    Ok(Daemon { features, readiness, netlink, routing })
}
