//! Creates or joins a cluster without an operator, and admits the other peers to it: see [`crate::life::gather`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::{LocalBoxFuture, join_all};
use holdfast_schema::cluster::{ControlOutcome, DirectorId};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::types::Phase;
use super::{Store, stale};
use crate::control::REPLACED;
use crate::error::StoreError;
use crate::life::gather::{Ask, Gathering, Knowledge, Reply, Request, Step, Welcome, welcome};
use crate::life::roster::{Lists, OMITTED, PeerList, Wish};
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
/// How long a starting machine waits for an invitation before it creates a cluster. It outlasts a round of invitations.
const INVITATION_TIMEOUT: Duration = Duration::from_secs(3);

const FORMER: &str =
    "it was removed from a cluster, and creates another only with an empty data directory";

const GUESSABLE: &str = "the secret could be guessed; replace it on all machines with the output of `openssl rand -hex 32`";

/// The settings that all machines of a cluster share, or the reasons why they cannot be read.
#[derive(Clone)]
pub struct Peers {
    /// The machines.
    pub list: Result<PeerList, String>,
    /// The secret that admits a listed machine.
    pub secret: Result<SharedSecret, String>,
}

/// Returns the lists of the directors that are in contact with this one, including its own.
pub type ListSource = Arc<dyn Fn() -> Lists + Send + Sync>;

/// Creates the cluster, or gives the reason why it cannot.
pub type Founder<'a> = &'a dyn Fn() -> LocalBoxFuture<'a, Result<(), String>>;

/// The part of the store's state that concerns the list of peers.
#[derive(Default)]
pub(super) struct Listing {
    peers: Option<Peers>,
    /// See [`Store::gathering_reason`].
    reason: Option<String>,
    /// See [`Store::absence_reason`].
    absences: BTreeMap<SocketAddr, String>,
}

/// The TCP address on which a peer serves these requests.
fn endpoint(peer: SocketAddr) -> SocketAddr {
    SocketAddr::new(peer.ip(), peer.port().wrapping_add(1))
}

impl Store {
    /// Replaces this machine's list and secret, which may change while the daemon runs.
    pub fn set_peers(&self, peers: Peers) {
        self.shared.listing.lock().peers = Some(peers);
    }

    /// This machine's list and secret, if it is configured to have them.
    pub fn listed_peers(&self) -> Option<Peers> {
        self.shared.listing.lock().peers.clone()
    }

    /// This machine's list, if it has a readable one.
    pub fn peer_list(&self) -> Option<PeerList> {
        self.listed_peers()?.list.ok()
    }

    /// The reason why this machine has not joined its peers, if it has a list of peers and is not a member.
    pub fn gathering_reason(&self) -> Option<String> {
        self.shared.listing.lock().reason.clone().filter(|_| self.phase() == Phase::Waiting)
    }

    /// The reason why a listed machine is no member, once it has been invited.
    pub fn absence_reason(&self, machine: SocketAddr) -> Option<String> {
        self.shared.listing.lock().absences.get(&machine).cloned()
    }

    fn list_and_secret(&self) -> Result<(PeerList, SharedSecret), String> {
        let Peers { list, secret } = self.listed_peers().ok_or("it has no list of peers")?;
        Ok((list?, secret?))
    }

    /// Makes this machine a member unless it is one, and admits its peers. Returns only after an error.
    pub fn gather<'a>(
        &'a self,
        lists: ListSource,
        founder: Founder<'a>,
    ) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            if self.list_and_secret().is_ok_and(|(_, secret)| secret.is_phrase()) {
                tracing::warn!("{GUESSABLE}");
            }
            let me = self.shared.config.listen;
            let listener = TcpListener::bind(endpoint(me)).await;
            let listener = listener.map_err(|e| {
                StoreError::Join(format!("cannot listen on TCP {}: {e}", endpoint(me)))
            })?;
            let state = Arc::new(Mutex::new(Gathering::new(me, BTreeSet::new(), rand::random())));
            let own_part = async {
                self.become_member(founder, &state).await?;
                self.invite_missing().await
            };
            tokio::try_join!(own_part, self.serve_peers(listener, lists, &state)).map(drop)
        })
    }

    /// Asks the peers once.
    async fn round(&self, state: &Mutex<Gathering>) -> Result<Step, String> {
        let (list, secret) = self.list_and_secret()?;
        let config = &self.shared.config;
        let objection = if stale::was_member(&config.data_dir) {
            Some(FORMER.to_owned())
        } else {
            list.unresolved.first().map(|name| format!("the listed name {name} has no address"))
        };
        state.lock().object(objection);
        state.lock().set_peers(&list.entries.keys().copied().collect());
        if list.wish(config.listen) == Some(Wish::Leave) {
            return Err(format!("its own list of peers omits {}", config.listen));
        }
        let wanted = list.entries.iter().filter(|(_, wish)| **wish != Wish::Leave);
        let wanted = list.unresolved.is_empty().then(|| wanted.map(|(peer, _)| *peer).collect());
        let ask = Request::Ask(Ask { name: config.name.clone(), address: config.listen, wanted });
        let others = state.lock().others();
        let mut replies = Vec::new();
        for peer in others {
            if !matches!(replies.last(), Some(Reply::Token(_))) {
                replies.push(self.send_to_peer(peer, &secret, &ask).await);
            }
        }
        match state.lock().step(replies) {
            // A cluster that already has such a secret must still be able to replace its machines.
            Step::Found if secret.is_phrase() => {
                Err(format!("no cluster is created, because {GUESSABLE}"))
            }
            step => Ok(step),
        }
    }

    async fn become_member(
        &self,
        founder: Founder<'_>,
        state: &Mutex<Gathering>,
    ) -> Result<(), StoreError> {
        let note = |reason: &str| self.shared.listing.lock().reason.replace(reason.to_owned());
        note("asking the peers");
        let started = Instant::now();
        while self.phase() == Phase::Waiting {
            let (reason, pause) = match self.round(state).await.unwrap_or_else(Step::Wait) {
                Step::Found if started.elapsed() < INVITATION_TIMEOUT => {
                    ("no peer has a cluster; confirming that".to_owned(), ROUND_PAUSE)
                }
                Step::Found => match founder().await {
                    Ok(()) => break,
                    Err(reason) => (reason, FAILURE_PAUSE),
                },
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

    /// Invites the listed machines that are no members, and records why they are not.
    async fn invite_missing(&self) -> Result<(), StoreError> {
        let invitation = Request::Invite { member: self.shared.config.listen };
        loop {
            let mut absences = BTreeMap::new();
            if let Some(view) = self.shared.published.view()
                && let Ok((list, secret)) = self.list_and_secret()
            {
                let invitations = list.missing(&view.cluster).map(async |machine| {
                    (machine, self.send_to_peer(machine, &secret, &invitation).await)
                });
                for (machine, reply) in join_all(invitations).await {
                    if let Reply::Wait(reason) = reply {
                        absences.insert(machine, reason);
                    }
                }
            }
            self.shared.listing.lock().absences = absences;
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Sends a request. A failure counts as the peer's reason for waiting.
    async fn send_to_peer(
        &self,
        peer: SocketAddr,
        secret: &SharedSecret,
        request: &Request,
    ) -> Reply {
        let exchange = async {
            let socket = if peer.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.bind(SocketAddr::new(self.shared.config.listen.ip(), 0))?;
            let silent =
                |_| io::Error::other(format!("no response on TCP port {}", endpoint(peer).port()));
            let open = async {
                Sealed::open(socket.connect(endpoint(peer)).await?, secret, peer, false).await
            };
            let mut connection = timeout(CONNECT_TIMEOUT, open).await.map_err(silent)??;
            connection.send(request).await?;
            timeout(REQUEST_TIMEOUT, connection.receive()).await?
        };
        exchange.await.unwrap_or_else(|error: io::Error| Reply::Wait(error.to_string()))
    }

    async fn serve_peers(
        &self,
        listener: TcpListener,
        lists: ListSource,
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
            let Ok((list, secret)) = self.list_and_secret() else { continue };
            let is_listed = list.entries.keys().any(|peer| peer.ip() == from.ip());
            // An invitation can come from any address, but strangers must leave room for the peers.
            let limit = if is_listed { MAX_REQUESTS } else { MAX_REQUESTS / 2 };
            if requests.len() < limit {
                let (store, lists, state) = (self.clone(), lists.clone(), state.clone());
                requests.spawn(timeout(REQUEST_TIMEOUT, async move {
                    let me = store.shared.config.listen;
                    let mut connection = Sealed::open(stream, &secret, me, true).await?;
                    let reply = match connection.receive().await? {
                        Request::Ask(ask) if ask.address.ip() == from.ip() => {
                            store.answer_peer(&ask, &list, &lists(), &state).await
                        }
                        Request::Invite { member } if member.ip() == from.ip() => {
                            state.lock().invite(member);
                            let other = || "it is a member of another cluster".to_owned();
                            Reply::Wait(store.gathering_reason().unwrap_or_else(other))
                        }
                        _ => Reply::Wait(format!("the request came from {}", from.ip())),
                    };
                    connection.send(&reply).await
                }));
            }
        }
    }

    async fn answer_peer(
        &self,
        ask: &Ask,
        list: &PeerList,
        lists: &Lists,
        state: &Mutex<Gathering>,
    ) -> Reply {
        match self.phase() {
            _ if list.entries.get(&ask.address).is_none_or(|wish| *wish == Wish::Leave) => {
                Reply::Wait(format!("its list of peers omits {}", ask.address))
            }
            Phase::Waiting => state.lock().reply(),
            Phase::Member => self
                .admit_peer(ask, list, lists)
                .await
                .unwrap_or_else(|error| Reply::Wait(error.to_string())),
        }
    }

    async fn admit_peer(
        &self,
        ask: &Ask,
        list: &PeerList,
        lists: &Lists,
    ) -> Result<Reply, StoreError> {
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
            false if has_heard_all && list.entries.keys().all(is_member) => Knowledge::Recent,
            false => Knowledge::Doubtful,
        };
        match welcome(&view.cluster, knowledge, lists, ask, now_s) {
            Welcome::Refuse(reason) => return Ok(Reply::Wait(reason)),
            Welcome::TakeOver => {
                self.take_over().await?;
                return Ok(Reply::Wait("it has taken over from the former member".to_owned()));
            }
            Welcome::Replace(former) => self.make_room(former, REPLACED).await?,
            Welcome::Succeed(lost) => {
                self.make_room(lost, OMITTED).await?;
                return Ok(Reply::Wait("it has removed a lost member".to_owned()));
            }
            Welcome::Invite => {}
        }
        self.issue_token(&ask.name, TOKEN_LIFETIME).await.map(Reply::Token)
    }

    async fn make_room(&self, member: DirectorId, reason: &str) -> Result<(), StoreError> {
        tracing::warn!(%member, "removing a member, because {reason}");
        match self.remove(member, Some(reason.to_owned()), COMMAND_TIMEOUT).await? {
            ControlOutcome::Refused(refusal) => Err(StoreError::Refused(refusal)),
            ControlOutcome::Done { .. } => Ok(()),
        }
    }
}
