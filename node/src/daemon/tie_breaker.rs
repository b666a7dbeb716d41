//! Runs the daemon as a tie-breaker, which votes in the control group of a pair and grants leases for active backends.
//!
//! Directors refuse its other requests, such as for the storage key. Raft does not tolerate lying members, so a
//! compromised tie-breaker can still forge entries. A tie-breaker that joined before format 12 restarts once at the
//! switch, and removes the unencrypted secrets from its directory. An earlier copy of that directory decrypts what it
//! receives later.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use futures_util::future::BoxFuture;
use holdfast_node_backends::single_active::TieBreakerGrants;
use holdfast_node_cluster::recovery;
use holdfast_node_os::clock::mono_ms;
use holdfast_schema::cluster::{DirectorId, tie_breaker_marker};
use holdfast_state_store::pki::JoinToken;
use holdfast_state_store::storage::spare;
use holdfast_state_store::{PeerCalls, Phase, Store, StoreConfig, StoreError};
use tokio::signal::unix::{SignalKind, signal};

use super::inbox::wire;

struct Inbox {
    store: OnceLock<Store>,
    grants: Arc<TieBreakerGrants>,
}

impl PeerCalls for Inbox {
    fn call(&self, from: DirectorId, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let (store, grants) = (self.store.get().cloned(), self.grants.clone());
        let answer = async move {
            let store = store.context("the tie-breaker is still starting")?;
            match wire::name(&request) {
                Some("standing") => {
                    let response = recovery::respond(&store, serde_json::from_slice(&request)?);
                    wire::encode(response.await.map_err(anyhow::Error::msg)?)
                }
                Some("active-backends") => {
                    let cluster =
                        store.cluster().borrow().clone().filter(|_| store.has_current_cluster());
                    let cluster = cluster.context("the tie-breaker has not caught up")?;
                    wire::encode(grants.respond(
                        &cluster,
                        from,
                        serde_json::from_slice(&request)?,
                        mono_ms(),
                    ))
                }
                Some("newest-format") => wire::encode(holdfast_schema::format::Format::NEWEST),
                _ => anyhow::bail!("this member is a tie-breaker"),
            }
        };
        Box::pin(async { wire::response(answer.await) })
    }

    fn message(&self, _: DirectorId, _: Vec<u8>) {}
}

/// The address from which this machine reaches a director. No packet is sent.
fn source_for(director: &SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if director.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(director).and_then(|()| socket.local_addr()).ok().map(|local| local.ip())
}

/// The tie-breaker's name and default address.
fn identify(data_dir: &Path, token: Option<&str>) -> anyhow::Result<(String, Option<SocketAddr>)> {
    if let Some(identity) = spare::read(data_dir) {
        let address = identity.cluster.and_then(|cluster| {
            let recorded = cluster.control_member(identity.director)?.address;
            let is_local = UdpSocket::bind((recorded.ip(), 0)).is_ok();
            let current =
                cluster.members.values().find_map(|m| source_for(&m.address)).filter(|_| !is_local);
            Some(current.map_or(recorded, |ip| (ip, recorded.port()).into()))
        });
        return Ok((identity.name, address));
    }
    let token: JoinToken = token.with_context(|| {
        format!("{} has no tie-breaker's data: get a token with `holdfast node add NAME --tie-breaker`, and pass it in HOLDFAST_JOIN_TOKEN", data_dir.display())
    })?.trim().parse()?;
    let address = token.addresses.iter().find_map(|to| Some((source_for(to)?, to.port()).into()));
    Ok((token.name.clone(), address))
}

fn removed(cause: String) -> StoreError {
    let remedy =
        "to use this machine again, empty the data directory and join with a new token".to_owned();
    StoreError::Lost { cause, remedy }
}

/// Re-executes the program, which repairs the store when it starts. Exiting is not enough, because a tie-breaker may
/// have no service manager to restart it.
fn restart() -> anyhow::Result<()> {
    let mut arguments = std::env::args_os();
    Err(Command::new(arguments.next().unwrap_or_default()).args(arguments).exec().into())
}

async fn serve(store: &Store, token: Option<String>) -> anyhow::Result<()> {
    if store.phase() == Phase::Waiting {
        store.join(&token.unwrap_or_default()).await.context("cannot join with the token")?;
    }
    tracing::info!(name = store.name(), "the tie-breaker is running");
    let mut changes = store.changes();
    loop {
        store.eviction_reason().map_or(Ok(()), |cause| Err(removed(cause)))?;
        store.failure().map_or(Ok(()), |cause| Err(anyhow::Error::msg(cause)))?;
        changes.changed().await?;
    }
}

/// Runs until the process receives a stop signal, is removed from the cluster or fails.
pub fn run(
    data_dir: PathBuf,
    address: Option<SocketAddr>,
    token: Option<String>,
) -> anyhow::Result<()> {
    let (name, default) = identify(&data_dir, token.as_deref())?;
    let address = address
        .or(default)
        .context("this machine has no route to a director, or was removed from the cluster")?;
    anyhow::ensure!(
        !address.ip().is_unspecified() && address.port() != 0,
        "the directors cannot reach {address}: give this machine's own address and a port"
    );
    // Fail early if the address cannot be bound. A join records the address in the cluster before the store listens on
    // it, so a later failure would leave an unusable address recorded.
    UdpSocket::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    let inbox = Arc::new(Inbox {
        store: OnceLock::new(),
        grants: Arc::new(TieBreakerGrants::new(mono_ms())),
    });
    let mut config = StoreConfig::new(data_dir, name, address, inbox.clone());
    config.connected = vec![tie_breaker_marker()];
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?.block_on(
        async {
            let (mut terminate, mut interrupt) =
                (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
            let store = Store::open(config).await?;
            let result = tokio::select! {
                _ = terminate.recv() => Ok(()),
                _ = interrupt.recv() => Ok(()),
                result = serve(inbox.store.get_or_init(|| store.clone()), token) => result,
            };
            let failure = store.failure().filter(|_| result.is_err());
            store.shutdown().await;
            let Some(cause) = failure else { return result };
            tracing::error!(cause, "restarting");
            // Pause before the restart, to limit the rate of restarts and to give a stop signal time to end the
            // process.
            tokio::select! {
                            _ = terminate.recv() => Ok(()),
                            _ = interrupt.recv() => Ok(()),
                            () = tokio::time::sleep(holdfast_node_os::clock::TICK) => restart(),
            }
        },
    )
}
