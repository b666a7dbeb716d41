//! Proposes commands to the control group: finds the leader, forwards the command to it, and retries under the same
//! request ID.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::BoxFuture;
use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, DirectorId, ExtensionCommand, JoinSlot, Refusal,
    RefusalCode, RequestId, RevisionCommand,
};
use tokio::sync::oneshot;

use super::member::Member;
use super::query::confirm_leadership;
use super::{Store, unexpected};
use crate::blocking;
use crate::codec;
use crate::codec::wire::{Address, ControlEntry, Proposal, Request, Response};
use crate::control;
use crate::error::StoreError;
use crate::permissions::Role;
use crate::pki::{JoinToken, PkiError, inspect_pem};
use crate::raft::Input;

/// Timeout of one attempt to reach a leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The lowest rate at which a working cluster transfers, stores and applies a command.
const BYTES_PER_S: usize = 1 << 20;
/// Pause between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long `issue_token` waits until the new join slot (the cluster's record of the token) is applied locally.
const SLOT_TIMEOUT: Duration = Duration::from_secs(10);
/// A director counts as running if its last heartbeat arrived within this time.
const RUNNING_MS: u64 = 1_000;

pub(super) fn new_request() -> RequestId {
    RequestId(rand::random())
}

pub(super) fn unix_time() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// The time that a command of this size adds to each timeout. An attempt that ends too early is not cancelled, so its
/// retry would add a second copy to the log, and wait behind the first.
fn time_for(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_PER_S) as u64)
}

/// Whether a heartbeat recently arrived from `director`. If `incarnation` (a boot count) is given, the heartbeat must
/// carry that boot count.
pub(super) fn is_running(member: &Member, director: DirectorId, incarnation: Option<u64>) -> bool {
    member.transport.liveness().into_iter().any(|p| {
        p.id == director
            && incarnation.is_none_or(|i| p.incarnation == i)
            && p.heartbeat_age_ms.is_some_and(|ms| ms < RUNNING_MS)
    })
}

/// The result of one attempt to propose a command.
pub(super) enum Attempt {
    Decided(ControlOutcome),
    /// This director is not the leader. The value is the probable leader, if known.
    NotLeader(Option<DirectorId>),
    /// The outcome is unknown; the command may still be committed.
    Unknown(String),
}

impl Store {
    /// Proposes a command to the control group: finds the leader, forwards the command, and retries with the same
    /// request ID. A refusal is returned as `Ok(ControlOutcome::Refused)`. A large command extends the deadline.
    pub async fn control(
        &self,
        command: ControlCommand,
        deadline: Duration,
    ) -> Result<ControlOutcome, StoreError> {
        self.control_with_id(new_request(), command, 0, deadline).await
    }

    /// The future is boxed, so that only this crate compiles it.
    pub(super) fn control_with_id(
        &self,
        request: RequestId,
        command: ControlCommand,
        incarnation: u64,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<ControlOutcome, StoreError>> {
        Box::pin(async move {
            let proposal = Proposal { request, command, incarnation };
            let extra = time_for(codec::encoded_len(&proposal));
            let until = Instant::now() + deadline + extra;
            let mut cause = "the control group has no leader".to_owned();
            let mut hint = None;
            let mut round = 0;
            loop {
                let member = self.member()?;
                let left = until.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    let deadline_ms = (deadline + extra).as_millis() as u64;
                    let operation = "the control command".to_owned();
                    return Err(StoreError::Deadline { operation, deadline_ms, cause });
                }
                let attempt = left.min(ATTEMPT_TIMEOUT);
                // If no leader is known, try the peers in turn. That happens when this director has just started, or when
                // the leader does not know this director's address yet.
                let leader = hint.take().or_else(|| member.control_leader()).or_else(|| {
                    let peers = self.live_peers(&member);
                    round += 1;
                    peers.get(round % peers.len().max(1)).copied()
                });
                if member.leads_control() {
                    match self.propose_control(&member, &proposal, attempt).await {
                        Attempt::Decided(outcome) => return Ok(outcome),
                        Attempt::NotLeader(other) => hint = other.filter(|o| *o != member.me),
                        Attempt::Unknown(reason) => cause = reason,
                    }
                } else if let Some(leader) = leader.filter(|l| *l != member.me) {
                    let forwarded = Request::Control(Box::new(proposal.clone()));
                    match self.request(&member, leader, &forwarded, attempt + extra).await {
                        Ok(Response::Outcome(outcome)) => {
                            self.wait_until_applied(&outcome).await;
                            return Ok(outcome);
                        }
                        Ok(Response::NotLeader(other)) => hint = other.filter(|o| *o != member.me),
                        Ok(other) => cause = unexpected(leader, &other).to_string(),
                        Err(e) => cause = e.to_string(),
                    }
                }
                tokio::time::sleep(RETRY_DELAY.min(left)).await;
            }
        })
    }

    /// Waits until the local replica has applied every command that was committed before the call. Returns false if no
    /// leader has confirmed that within `limit`.
    pub async fn catch_up(&self, limit: Duration) -> bool {
        let (reply, confirmed) = oneshot::channel();
        let input = Input::CatchUp(Address::CONTROL, reply);
        self.shared.member().is_some_and(|member| member.control.handle.send(input))
            && matches!(tokio::time::timeout(limit, confirmed).await, Ok(Ok(())))
    }

    /// Waits until the local replica has applied a command that was committed through another director, so that the
    /// caller can read its own write. Gives up after `ATTEMPT_TIMEOUT` if the replica lags.
    async fn wait_until_applied(&self, outcome: &ControlOutcome) {
        let ControlOutcome::Done { revision, membership_epoch, .. } = outcome else { return };
        let empty = |member: Arc<Member>| member.control.states[0].progress().applied == 0;
        if self.shared.member().is_some_and(empty) {
            // The local replica is still empty and receives nothing until the leader has discovered it, so do not wait.
            return;
        }
        let mut cluster = self.cluster();
        let applied = cluster.wait_for(|state| {
            state.as_ref().is_some_and(|state| {
                state.revision >= *revision && state.membership_epoch >= *membership_epoch
            })
        });
        tokio::time::timeout(ATTEMPT_TIMEOUT, applied).await.ok();
    }

    /// Proposes as the leader and waits for the outcome.
    pub(super) async fn propose_control(
        &self,
        member: &Member,
        proposal: &Proposal,
        timeout: Duration,
    ) -> Attempt {
        // Process these commands one at a time. Without the lock, each of two concurrent removals could rely on a voter
        // that the other removes, and a configuration could be validated against a membership that is changing.
        let guard = match &proposal.command {
            ControlCommand::Remove { .. }
            | ControlCommand::Configure { .. }
            | ControlCommand::Revision(RevisionCommand::Create(_) | RevisionCommand::Edit(_))
            | ControlCommand::Certificates(_)
            | ControlCommand::Service(_)
            | ControlCommand::Join { .. }
            | ControlCommand::ReplaceAuthority { .. }
            | ControlCommand::RaiseFormat { .. } => Some(self.shared.validation_lock.lock().await),
            _ => None,
        };
        // A new leader may not yet have applied the entries committed before its election.
        if guard.is_some() {
            let confirmed = confirm_leadership(&member.control, Address::CONTROL);
            if !tokio::time::timeout(timeout, confirmed).await.unwrap_or_default() {
                return Attempt::Unknown(
                    "a majority of the control group is not responding".to_owned(),
                );
            }
        }
        let mut proposal = proposal.clone();
        if let Some(refusal) = self.validate_as_leader(member, &mut proposal, guard.is_some()).await
        {
            return Attempt::Decided(ControlOutcome::Refused(refusal));
        }
        // A removed director must not receive the new keys. Its machine may have been stolen, and the theft may be
        // the very reason for replacing them.
        if matches!(
            proposal.command,
            ControlCommand::ReplaceAuthority { .. }
                | ControlCommand::Extension(ExtensionCommand::ReplaceSecret(_))
        ) && self.has_removed_replicas(member)
        {
            return Attempt::Unknown(
                "a removed director still receives the control log".to_owned(),
            );
        }
        let outcome = self.shared.published.wait_for(proposal.request);
        if let ControlCommand::IssueToken { now_s, .. } = &mut proposal.command {
            *now_s = unix_time().as_secs();
        }
        let entry = ControlEntry::Command(Box::new(proposal));
        let (reply, answer) = oneshot::channel();
        let entry = codec::encode(&entry);
        let timeout = timeout + time_for(entry.len());
        let input = Input::Propose(Address::CONTROL, entry, reply);
        if !member.control.handle.send(input) {
            return Attempt::Unknown("the control group's driver is busy".to_owned());
        }
        match tokio::time::timeout(timeout, answer).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(0))) => return Attempt::NotLeader(None),
            Ok(Ok(Err(leader))) => return Attempt::NotLeader(Some(DirectorId(leader as u32))),
            _ => {
                return Attempt::Unknown("the control group's driver is not responding".to_owned());
            }
        }
        match tokio::time::timeout(timeout, outcome).await {
            Ok(Ok(outcome)) => Attempt::Decided(outcome),
            _ => Attempt::Unknown("a majority of the control group is not responding".to_owned()),
        }
    }

    /// Whether the control log is still replicated to a director that is no longer a member.
    fn has_removed_replicas(&self, member: &Member) -> bool {
        let Some(view) = self.shared.published.view() else { return true };
        let conf = member.control.states[0].conf();
        let mut replicas = [conf.voters, conf.voters_outgoing, conf.learners, conf.learners_next]
            .into_iter()
            .flatten();
        replicas.any(|replica| view.control_director(replica).is_none())
    }

    /// Makes the checks that only the leader can make before it proposes: checks that need a clock or liveness data,
    /// and rules that may differ between software releases. `is_exclusive` states that the caller holds the validation
    /// lock.
    async fn validate_as_leader(
        &self,
        member: &Member,
        proposal: &mut Proposal,
        is_exclusive: bool,
    ) -> Option<Refusal> {
        let view = self.shared.published.view()?;
        let mut validate = || {
            control::edits::checks::stamp(&view.cluster, &mut proposal.command);
            control::objection(&self.with_current_subnets(&view.cluster), &proposal.command)
        };
        // Validating a large configuration must not delay health checks.
        let objection = if is_exclusive { blocking::in_place(validate) } else { validate() };
        if let Some(refusal) = objection {
            return Some(refusal);
        }
        match &proposal.command {
            ControlCommand::Started { director, address, .. } => {
                self.check_duplicate_identity(member, *director, *address)
            }
            ControlCommand::Remove { director, force } => {
                let objection = self.check_quorum(member, *director).await?;
                (!objection.forcible || force.is_none()).then_some(objection.refusal)
            }
            _ => None,
        }
    }

    fn check_duplicate_identity(
        &self,
        member: &Member,
        director: DirectorId,
        address: SocketAddr,
    ) -> Option<Refusal> {
        let view = self.shared.published.view()?;
        let known = view.cluster.control_member(director)?;
        if known.address == address || director == member.me {
            return None;
        }
        is_running(member, director, Some(known.incarnation)).then(|| Refusal {
            code: RefusalCode::NotAllowed,
            message: format!(
                "director {} is running at {}; a second director with the same identity tried to start \
                 at {address}",
                known.name, known.address
            ),
            hint: "do not copy a data directory; use an empty one and a join token".to_owned(),
        })
    }

    /// Opens a join slot for a new director and returns its one-time join token.
    pub async fn issue_token(&self, name: &str, ttl: Duration) -> Result<String, StoreError> {
        self.issue_token_for(Role::Director, name, ttl).await
    }

    /// Like [`Store::issue_token`], for a member with at most this role.
    pub async fn issue_token_for(
        &self,
        role: Role,
        name: &str,
        ttl: Duration,
    ) -> Result<String, StoreError> {
        let member = self.member()?;
        let view = self.shared.published.view().ok_or(StoreError::NotMember)?;
        let mut addresses = vec![self.shared.config.listen];
        let others = view.cluster.members.values().filter(|m| !m.down && m.id != member.me);
        addresses.extend(others.map(|m| m.address));
        let damaged = |e: PkiError| self.shared.control_db.corrupt(e);
        let authority = |cluster: &ClusterState| {
            inspect_pem(&cluster.ca_certificate).map(|facts| facts.key_fingerprint).map_err(damaged)
        };
        let cluster = view.cluster.cluster_id.parse().map_err(damaged)?;
        let mut token = JoinToken::new(cluster, authority(&view.cluster)?, name, addresses)
            .map_err(|e| StoreError::Join(e.to_string()))?;
        let now = unix_time();
        let secret_hash = role.token_hash(&token.secret);
        let slot = JoinSlot { secret_hash, expires_at_s: (now + ttl).as_secs() };
        let command = ControlCommand::IssueToken { name: name.to_owned(), slot, now_s: 0 };
        match self.control(command, Duration::from_secs(10)).await? {
            ControlOutcome::Done { .. } => {}
            ControlOutcome::Refused(refusal) => return Err(StoreError::Refused(refusal)),
        }
        // The token names the CA, which may just have been replaced. Once the slot is applied locally, this director's
        // copy of the CA is up to date too, so wait for the slot.
        let mut updates = self.cluster();
        let open = |cluster: &Option<Arc<ClusterState>>| {
            let slot = cluster.as_ref().and_then(|cluster| cluster.tokens.get(name));
            slot.is_some_and(|slot| slot.secret_hash == secret_hash)
        };
        match tokio::time::timeout(SLOT_TIMEOUT, updates.wait_for(open)).await {
            Ok(Ok(cluster)) => {
                let cluster = cluster.clone();
                token.authority = cluster.map_or(Ok(token.authority), |c| authority(&c))?;
                Ok(token.encode())
            }
            _ => Err(StoreError::Join(format!(
                "the slot for {name} was opened, but this director has not applied the change yet; \
                 try again, or use another director"
            ))),
        }
    }
}
