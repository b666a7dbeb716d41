//! Implements both sides of a join: the new director's request and the existing members' handling of it. The new
//! director presents a join token, whose secret must match an open join slot.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use holdfast_schema::cluster::{ControlCommand, ControlOutcome, DirectorId, Refusal};
use holdfast_schema::join_token::ANY_NAME;

use super::Store;
use super::command::{Attempt, is_running, new_request};
use super::query::confirm_leadership;
use crate::codec::disk::Identity;
use crate::codec::wire::{Address, JoinAnswer, JoinAsk, Proposal, Request, Response};
use crate::control::Admission;
use crate::error::StoreError;
use crate::permissions::Role;
use crate::pki::{Authority, ClusterId, DirectorKey, JoinToken, PkiError};
use crate::raft::{self, ReplicaKey};
use crate::sealing::Sealing;
use crate::{codec, control, pki, storage};

/// How long a joining director keeps trying.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// How long the leader tries to commit a join.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The directory in which a joining director keeps its key until it is a member.
fn key_directory(data_dir: &Path) -> PathBuf {
    data_dir.join("joining")
}

/// Loads the key of an earlier attempt, or generates a new key. The key is saved before it is presented to the cluster,
/// so that a director that crashes after being admitted is recognised when it retries.
fn load_or_create_key(folder: &Path) -> Result<DirectorKey, PkiError> {
    if let Some(key) = DirectorKey::load(folder)? {
        return Ok(key);
    }
    let key = DirectorKey::generate()?;
    key.save(folder)?;
    Ok(key)
}

impl Store {
    /// Joins a cluster with a token from `holdfast node add`.
    pub async fn join(&self, token: &str) -> Result<(), StoreError> {
        let _guard = self.shared.init_lock.lock().await;
        self.ensure_not_member()?;
        let token: JoinToken =
            token.trim().parse().map_err(|e: pki::TokenError| StoreError::Join(e.to_string()))?;
        let config = &self.shared.config;
        if token.name != config.name && token.name != ANY_NAME {
            return Err(StoreError::Join(format!(
                "the token is for director `{}`, but the node file has `{}`; correct `id` there, or issue \
                 a token for that name",
                token.name, config.name
            )));
        }
        let folder = key_directory(&config.data_dir);
        let key = load_or_create_key(&folder).map_err(|e| StoreError::Join(e.to_string()))?;
        let request = JoinAsk {
            request: new_request(),
            name: config.name.clone(),
            secret: token.secret,
            address: config.listen,
            signing_request: key.request().map_err(|e| StoreError::Join(e.to_string()))?,
            connected: config.connected.clone(),
            hops: 0,
        };
        let answer = self.request_join(&token, &request).await?;
        let (director, chain_pem, cluster, generations) = match answer {
            JoinAnswer::Welcome { director, chain_pem, cluster, generations } => {
                (director, chain_pem, cluster, generations)
            }
            JoinAnswer::Refused(reason) | JoinAnswer::Again(reason) => {
                return Err(StoreError::Join(reason));
            }
        };
        pki::Identity::new(&key, &chain_pem).map_err(|e| StoreError::Join(e.to_string()))?;
        let replica = match cluster.control_member(director) {
            Some(member) => member.replica,
            None => {
                return Err(StoreError::Join(
                    "the cluster's reply does not list this director as a member".to_owned(),
                ));
            }
        };
        drop(self.empty_sessions()?);
        let (generation, control_replica) =
            (cluster.control.generation, cluster.control.replica(director));
        let replica_key =
            ReplicaKey { group: Address::CONTROL, generation, replica: control_replica };
        raft::create_empty(&self.shared.control_db, replica_key)?;
        let identity = Identity {
            cluster_id: cluster.cluster_id.clone(),
            name: config.name.clone(),
            director,
            replica,
            incarnation: 1,
            boot_id: storage::identity::boot_id()?,
            clean: false,
            damaged: false,
            durable: false,
            chain_pem,
            key_pem: key.pem(),
            generations,
            cluster: Some(cluster),
        };
        storage::identity::write(&self.shared.control_db, &identity)?;
        // The stored identity record now contains the key. If deleting the directory fails, the extra copy is harmless.
        let _ = std::fs::remove_dir_all(&folder);
        self.start_member(identity, false).await?;
        tracing::info!(%director, "joined the cluster");
        Ok(())
    }

    async fn request_join(
        &self,
        token: &JoinToken,
        request: &JoinAsk,
    ) -> Result<JoinAnswer, StoreError> {
        let until = Instant::now() + JOIN_TIMEOUT;
        let body = Bytes::from(codec::encode(request));
        loop {
            let attempt =
                self.shared.connector.request_join(token.clone(), body.clone(), ATTEMPT_TIMEOUT);
            let cause = match attempt.await {
                Ok(bytes) => match codec::decode::<JoinAnswer>(&bytes) {
                    Ok(JoinAnswer::Again(reason)) => reason,
                    Ok(answer) => return Ok(answer),
                    Err(e) => return Err(StoreError::Join(e.to_string())),
                },
                Err(reason) => reason,
            };
            if Instant::now() + RETRY_DELAY > until {
                return Err(StoreError::Join(cause));
            }
            tracing::info!(cause, "not joined yet");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Answers a join request from an unauthenticated peer. A follower forwards the request to the leader.
    pub(super) async fn serve_join(&self, request: JoinAsk) -> JoinAnswer {
        let Ok(member) = self.member() else {
            return JoinAnswer::Again("this director is not in a cluster".to_owned());
        };
        if self.shared.config.is_tie_breaker() {
            return JoinAnswer::Again("a tie-breaker admits no members".to_owned());
        }
        if member.leads_control() {
            return self.decide_join(&member, &request).await;
        }
        let Some(leader) = member.control_leader().filter(|l| *l != member.me && request.hops < 2)
        else {
            return JoinAnswer::Again("the control group has no leader at the moment".to_owned());
        };
        let forwarded = Request::Join(Box::new(JoinAsk { hops: request.hops + 1, ..request }));
        match self.request(&member, leader, &forwarded, ATTEMPT_TIMEOUT).await {
            Ok(Response::Join(answer)) => *answer,
            Ok(other) => JoinAnswer::Again(super::unexpected(leader, &other).to_string()),
            Err(e) => JoinAnswer::Again(e.to_string()),
        }
    }

    /// Handles a join request on the leader: validates the token's secret and expiry, proposes the join, and signs the
    /// certificate. Nothing is written or signed for a requester without an open slot.
    async fn decide_join(&self, member: &super::Member, request: &JoinAsk) -> JoinAnswer {
        let (role, now) = (Role::claimed(&request.connected), SystemTime::now());
        let now_s = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let validate = || {
            let view = self.shared.published.view()?;
            let key = || Authority::requested_key(&request.signing_request).ok();
            let slot = view.cluster.tokens.get(&request.name).or(view.cluster.tokens.get(ANY_NAME));
            let admission = role.admitting_hash(&request.secret, slot).and_then(|hash| {
                Ok((control::admit(&view.cluster, &request.name, &hash, now_s, key)?, hash))
            });
            Some((view, admission))
        };
        let mut validated = validate();
        if matches!(validated, Some((_, Err(_)))) {
            // A new leader may not yet have applied earlier entries, such as the entry that opened the slot.
            if !confirm_leadership(&member.control, Address::CONTROL).await {
                return JoinAnswer::Again("the leader changed".to_owned());
            }
            validated = validate();
        }
        let (view, (admission, secret_hash)) = match validated {
            Some((view, Ok(admission))) => (view, admission),
            Some((_, Err(refusal))) => return refused(&refusal),
            None => return JoinAnswer::Again("the control group is starting".to_owned()),
        };
        let Ok(cluster_id) = view.cluster.cluster_id.parse::<ClusterId>() else {
            return JoinAnswer::Refused("the cluster ID is invalid".to_owned());
        };
        let authority =
            match Authority::load(&view.cluster.ca_certificate, &view.ca_key, cluster_id) {
                Ok(authority) => authority,
                Err(e) => return JoinAnswer::Refused(format!("cannot load the cluster's CA: {e}")),
            };
        let sign = |director| authority.sign(&request.signing_request, director, now);
        let director = match admission {
            Admission::Retry(director) if is_running(member, director, None) => {
                // The director with this key may have died only a moment ago, so let the joining director retry.
                return JoinAnswer::Again(format!(
                    "director {} is running elsewhere with this key (do not copy a data directory; \
                     use an empty one)",
                    request.name
                ));
            }
            Admission::Retry(director) => director,
            Admission::Open => {
                // The director ID is not known yet, so this certificate is discarded. Signing it serves only to
                // validate the request and to obtain the key fingerprint.
                let key_fingerprint = match sign(DirectorId::default()) {
                    Ok(issued) => issued.key_fingerprint,
                    Err(e) => return JoinAnswer::Refused(e.to_string()),
                };
                match self.propose_join(member, request, secret_hash, key_fingerprint).await {
                    Ok(director) => director,
                    Err(answer) => return answer,
                }
            }
        };
        let Some(view) = self.shared.published.view() else {
            return JoinAnswer::Again("the control group is starting".to_owned());
        };
        let mut cluster = Box::new(view.cluster.as_ref().clone());
        if let Some(sealing) = Sealing::sealer(&cluster).filter(|_| role == Role::TieBreaker)
            && let Err(reason) = sealing.state(&mut cluster)
        {
            return JoinAnswer::Refused(reason);
        }
        match sign(director) {
            Ok(issued) => JoinAnswer::Welcome {
                director,
                chain_pem: issued.chain_pem,
                cluster,
                generations: view.shards.iter().map(|f| f.generation).collect(),
            },
            Err(e) => JoinAnswer::Refused(e.to_string()),
        }
    }

    /// Proposes the join of a director that presented the secret of an open slot.
    async fn propose_join(
        &self,
        member: &super::Member,
        request: &JoinAsk,
        secret_hash: [u8; 32],
        key_fingerprint: [u8; 32],
    ) -> Result<DirectorId, JoinAnswer> {
        let command = ControlCommand::Join {
            name: request.name.clone(),
            secret_hash,
            address: request.address,
            key_fingerprint,
            connected: request.connected.clone(),
        };
        let proposal = Proposal { request: request.request, command, incarnation: 1 };
        match self.propose_control(member, &proposal, COMMIT_TIMEOUT).await {
            Attempt::Decided(ControlOutcome::Done { number, .. }) => {
                Ok(DirectorId(number.unwrap_or_default() as u32))
            }
            Attempt::Decided(ControlOutcome::Refused(refusal)) => Err(refused(&refusal)),
            Attempt::NotLeader(_) => Err(JoinAnswer::Again("the leader changed".to_owned())),
            Attempt::Unknown(reason) => Err(JoinAnswer::Again(reason)),
        }
    }
}

fn refused(refusal: &Refusal) -> JoinAnswer {
    JoinAnswer::Refused(format!("{} ({})", refusal.message, refusal.hint))
}
