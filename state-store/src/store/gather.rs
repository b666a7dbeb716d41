//! Creates or joins a cluster without an operator, and admits the other peers to it: see [`crate::life::gather`].

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use holdfast_schema::cluster::ControlOutcome;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Store;
use super::types::Phase;
use crate::control::REPLACED;
use crate::error::StoreError;
use crate::life::gather::{Ask, Gathering, Knowledge, Reply, Step, Welcome, welcome};
use crate::peer::shared_secret::{Sealed, SharedSecret};

/// The pause between two rounds, and that after a failed join, whose token cost the cluster a write.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for a command to the cluster, and that for a request, which may need several commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The lifetime of a token. It allows for differences between the members' clocks.
const TOKEN_LIFETIME: Duration = Duration::from_secs(600);
const MAX_REQUESTS: usize = 64;
const SHARDS: u16 = 64;

const GUESSABLE: &str = "the secret could be guessed; replace it on all machines with the output of `openssl rand -hex 32`";

/// The settings that all machines of a cluster share.
#[derive(Clone)]
pub struct Peers {
    /// The peer addresses of all machines.
    pub addresses: BTreeSet<SocketAddr>,
    /// The secret that admits a machine at one of these addresses.
    pub secret: SharedSecret,
}

/// Reads the current settings, which may change while the daemon runs.
pub type PeerSource = fn() -> Result<Peers, String>;

/// The TCP address on which a peer serves these requests.
fn endpoint(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip(), peer.port().wrapping_add(1))
}

impl Store {
    /// The reason why this machine has not joined its peers, if it has a list of peers and is not a member.
    pub fn gathering_reason(&self) -> Option<String> {
        self.shared.gathering_reason.lock().clone().filter(|_| self.phase() == Phase::Waiting)
    }

    /// Makes this machine a member unless it is one, and replies to its peers. Returns only after an error.
    pub fn gather(&self, source: PeerSource) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            if source().is_ok_and(|peers| peers.secret.is_phrase()) {
                tracing::warn!("{GUESSABLE}");
            }
            let me = self.shared.config.listen;
            let listener = TcpListener::bind(endpoint(me)).await;
            let listener = listener.map_err(|e| {
                StoreError::Join(format!("cannot listen on TCP {}: {e}", endpoint(me)))
            })?;
            let state = Arc::new(Mutex::new(Gathering::new(me, BTreeSet::new(), rand::random())));
            tokio::try_join!(
                self.become_member(source, &state),
                self.serve_peers(listener, source, &state)
            )
            .map(drop)
        })
    }

    /// Asks the peers once.
    async fn round(&self, peers: &Peers, state: &Mutex<Gathering>) -> Step {
        state.lock().set_peers(&peers.addresses);
        let (others, mut replies) = (state.lock().others(), Vec::new());
        for peer in others {
            if !matches!(replies.last(), Some(Reply::Token(_))) {
                let reply = self.ask(peer, &peers.secret).await;
                replies.push(reply.unwrap_or_else(|error| Reply::Wait(error.to_string())));
            }
        }
        state.lock().step(replies)
    }

    async fn become_member(
        &self,
        source: PeerSource,
        state: &Mutex<Gathering>,
    ) -> Result<(), StoreError> {
        let note = |reason: &str| self.shared.gathering_reason.lock().replace(reason.to_owned());
        note("asking the peers");
        while self.phase() == Phase::Waiting {
            let step = match source() {
                Ok(peers) => match self.round(&peers, state).await {
                    // A cluster that already has such a secret must still be able to replace its machines.
                    Step::Found if peers.secret.is_phrase() => {
                        Step::Wait(format!("no cluster is created, because {GUESSABLE}"))
                    }
                    step => step,
                },
                Err(reason) => Step::Wait(reason),
            };
            let (reason, pause) = match step {
                Step::Found => return self.init_cluster(SHARDS).await,
                Step::Wait(reason) => (reason, ROUND_PAUSE),
                Step::Join(token) => match self.join(&token).await {
                    Ok(()) => break,
                    // After any other error, the disk may already have the identity.
                    Err(error) if !matches!(error, StoreError::Join(_)) => return Err(error),
                    Err(error) => (error.to_string(), FAILURE_PAUSE),
                },
            };
            state.lock().end_attempt();
            if note(&reason).as_ref() != Some(&reason) {
                tracing::warn!(reason, "not a member yet");
            }
            sleep(pause).await;
        }
        Ok(())
    }

    async fn ask(&self, peer: SocketAddr, secret: &SharedSecret) -> io::Result<Reply> {
        let ask = Ask { name: self.name().to_owned(), address: self.shared.config.listen };
        let socket = if peer.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind(SocketAddr::new(ask.address.ip(), 0))?;
        let silent =
            |_| io::Error::other(format!("no response on TCP port {}", endpoint(peer).port()));
        let open = async {
            Sealed::open(socket.connect(endpoint(peer)).await?, secret, peer, false).await
        };
        let mut connection = timeout(CONNECT_TIMEOUT, open).await.map_err(silent)??;
        connection.send(&ask).await?;
        timeout(REQUEST_TIMEOUT, connection.receive()).await?
    }

    async fn serve_peers(
        &self,
        listener: TcpListener,
        source: PeerSource,
        state: &Arc<Mutex<Gathering>>,
    ) -> Result<(), StoreError> {
        let mut requests = JoinSet::new();
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                // The process may have run out of descriptors.
                sleep(ROUND_PAUSE).await;
                continue;
            };
            while requests.try_join_next().is_some() {}
            if requests.len() < MAX_REQUESTS
                && let Ok(peers) =
                    source().inspect_err(|reason| tracing::warn!(reason, "cannot reply to a peer"))
                && peers.addresses.iter().any(|peer| peer.ip() == from.ip())
            {
                let (store, state) = (self.clone(), state.clone());
                requests.spawn(timeout(REQUEST_TIMEOUT, async move {
                    store.serve_peer(stream, &peers, &state).await
                }));
            }
        }
    }

    async fn serve_peer(
        &self,
        stream: TcpStream,
        peers: &Peers,
        state: &Mutex<Gathering>,
    ) -> io::Result<()> {
        let from = stream.peer_addr()?;
        let mut connection =
            Sealed::open(stream, &peers.secret, self.shared.config.listen, true).await?;
        let ask: Ask = connection.receive().await?;
        let reply = match self.phase() {
            _ if ask.address.ip() != from.ip() || !peers.addresses.contains(&ask.address) => {
                Reply::Wait(format!("its list of peers lacks {}", ask.address))
            }
            Phase::Waiting => state.lock().reply(),
            Phase::Member => self
                .admit_peer(&ask, peers)
                .await
                .unwrap_or_else(|error| Reply::Wait(error.to_string())),
        };
        connection.send(&reply).await
    }

    async fn admit_peer(&self, ask: &Ask, peers: &Peers) -> Result<Reply, StoreError> {
        // A member that has missed a removal must not admit the removed machine.
        // Only the control group counts, because a session group may have no majority until the former member is removed.
        let has_quorum =
            self.member()?.control.states[0].has_leader() && self.catch_up(COMMAND_TIMEOUT).await;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let is_member =
            |peer: &SocketAddr| view.cluster.members.values().any(|member| member.address == *peer);
        let has_heard_all = self.peers().iter().all(|peer| peer.heartbeat_age_ms.is_some());
        let knowledge = match has_quorum {
            true => Knowledge::Confirmed,
            false if has_heard_all && peers.addresses.iter().all(is_member) => Knowledge::Recent,
            false => Knowledge::Doubtful,
        };
        match welcome(&view.cluster, knowledge, ask, now_s) {
            Welcome::Refuse(reason) => return Ok(Reply::Wait(reason)),
            Welcome::TakeOver => {
                self.take_over().await?;
                return Ok(Reply::Wait("it has taken over from the former member".to_owned()));
            }
            Welcome::Replace(former) => {
                tracing::warn!(address = %ask.address, "replacing a member, because {REPLACED}");
                let outcome =
                    self.remove(former, Some(REPLACED.to_owned()), COMMAND_TIMEOUT).await?;
                if let ControlOutcome::Refused(refusal) = outcome {
                    return Err(StoreError::Refused(refusal));
                }
            }
            Welcome::Invite => {}
        }
        self.issue_token(&ask.name, TOKEN_LIFETIME).await.map(Reply::Token)
    }
}
