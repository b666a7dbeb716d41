//! Implements the control group's state machine, which is deterministic and uses no I/O and no clock.
//!
//! Every replica applies the same commands in the same order, and reaches the same state and the same outcomes. A
//! refused command changes only the list of remembered request IDs. Checks that need a clock or the network, such as
//! whether a join token has expired or a director is reachable, are made by the leader before it proposes a command.
//!
//! During an upgrade, members that run different software releases apply the same entries. An entry's effect must
//! therefore depend only on the entry and the state. The effect may change only together with the state's format, and
//! `tests/history.rs` checks that it stays the same within each format. `past.rs` lists the rules of old formats. Rules
//! that may differ between releases, such as which configurations are valid, are checked by the leader ([`objection`]).

mod access;
mod certificates;
mod configure;
pub mod continuity;
mod discovery;
pub mod edits;
mod extensions;
pub mod format;
mod lan;
mod lips;
mod members;
pub mod merge;
mod migration;
pub(crate) mod past;
mod placement;
pub mod proxies;
pub mod recovery;
pub mod removal;
pub mod revisions;
pub mod services;
pub mod take_over;
mod tokens;
mod validate;

#[cfg(test)]
pub(crate) mod tests;

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{
    ClusterState, ControlCommand, ControlOutcome, DirectorId, Member, MemberState, NextIds,
    PlannedChange, PlannedKind, Refusal, RefusalCode, ReplicaId, RequestId,
};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;

use crate::codec::disk::{ControlRecord, ForcedOperation, ShardGeneration};
use crate::codec::wire::{ControlEntry, Proposal};

pub use certificates::{MAX_CERTIFICATE_BYTES, MAX_CERTIFICATES};
pub use configure::require_revision;
pub use discovery::provisional;
pub use lips::shortage as lip_shortage;
pub use members::{MAX_MEMBERS, REPLACED, STOLEN, check_tie_breaker};
pub use tokens::{Admission, MAX_SLOTS, admit};
pub use validate::{check as check_spec, objection};

/// The number of request IDs that are remembered, so that a repeated request is not applied twice.
const MAX_REQUESTS: usize = 512;
/// The maximum number of forced changes that are recorded. The oldest records are discarded first.
const MAX_FORCED_OPERATIONS: usize = 256;
/// Maximum number of voters in a group.
pub const MAX_VOTERS: usize = 5;

/// The result of a command: the ID that it allocated, if any, or the refusal.
type CommandResult = Result<Option<u64>, Refusal>;

/// The parameters of a new cluster.
pub struct InitParams {
    /// The cluster's id.
    pub cluster_id: String,
    /// The key of the hash function that distributes sessions over the session groups.
    pub bucket_key: BucketKey,
    /// The number of session groups (the Raft groups that replicate sessions).
    pub shards: u16,
    /// PEM of the CA's certificate.
    pub ca_certificate: String,
    /// PEM of the CA's key.
    pub ca_key: String,
    /// The name of the founder, which is the cluster's first director.
    pub name: String,
    /// The address at which peers reach the founder.
    pub address: std::net::SocketAddr,
    /// SHA-256 of the founder's public key.
    pub key_fingerprint: [u8; 32],
    /// The prefixes that are directly connected to the founder.
    pub connected: Vec<Prefix>,
}

/// The ID of the director that founds a cluster, and of its replica.
pub const FOUNDER: u32 = 1;

/// Returns the state of a new cluster. Its only member is the founder, which starts in the active state.
pub fn init_cluster(f: InitParams) -> ControlRecord {
    let id = DirectorId(FOUNDER);
    let replica = ReplicaId(u64::from(FOUNDER));
    let founder = founder(id, f.name, f.address, f.key_fingerprint, f.connected);
    let next = NextIds {
        director: FOUNDER + 1,
        replica: replica.0 + 1,
        listener: 1,
        group: 1,
        backend: 1,
        planned: 1,
    };
    let cluster = ClusterState {
        members: [(id, founder)].into(),
        next,
        ca_certificate: f.ca_certificate,
        ca_key: f.ca_key,
        format: Format::NEWEST,
        ..ClusterState::empty(f.cluster_id, f.bucket_key, f.shards)
    };
    let shard_generation = ShardGeneration { generation: 1, first_voter: replica };
    ControlRecord {
        cluster,
        shards: vec![shard_generation; usize::from(f.shards)],
        forced: Vec::new(),
    }
}

/// The member record of a director that founds a cluster. Its replica ID equals its director ID.
pub fn founder(
    id: DirectorId,
    name: String,
    address: std::net::SocketAddr,
    key_fingerprint: [u8; 32],
    connected: Vec<Prefix>,
) -> Member {
    Member {
        id,
        name,
        address,
        replica: ReplicaId(u64::from(id.0)),
        incarnation: 1,
        state: MemberState::Active,
        down: false,
        unclean: false,
        key_fingerprint,
        connected,
    }
}

/// The result of applying an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applied {
    /// The request that the entry belongs to, if any.
    pub request: Option<RequestId>,
    /// The outcome of the entry.
    pub outcome: ControlOutcome,
    /// Whether an entry with the same request ID was applied before.
    pub repeated: bool,
}

/// Applies one log entry.
pub fn apply(record: &mut ControlRecord, entry: &ControlEntry) -> Applied {
    match entry {
        ControlEntry::Command(proposal) => {
            let known = record.cluster.requests.iter().find(|(id, _)| *id == proposal.request);
            if let Some((_, outcome)) = known {
                let outcome = outcome.clone();
                return Applied { request: Some(proposal.request), outcome, repeated: true };
            }
            let result = command(record, proposal);
            if result.is_ok() && past::has_extensions(record.cluster.format) {
                extensions::update_drains(&mut record.cluster);
                merge::stamp(&mut record.cluster, &proposal.command);
            }
            let outcome = outcome(&record.cluster, result);
            remember(&mut record.cluster, proposal.request, outcome.clone());
            Applied { request: Some(proposal.request), outcome, repeated: false }
        }
        ControlEntry::Reform { shard, old_generation, voter } => {
            let result = recreate_shard(record, *shard, *old_generation, *voter);
            Applied { request: None, outcome: outcome(&record.cluster, result), repeated: false }
        }
    }
}

fn outcome(cluster: &ClusterState, result: CommandResult) -> ControlOutcome {
    match result {
        Ok(number) => ControlOutcome::Done {
            revision: cluster.revision,
            membership_epoch: cluster.membership_epoch,
            number,
        },
        Err(refusal) => ControlOutcome::Refused(refusal),
    }
}

fn remember(cluster: &mut ClusterState, request: RequestId, outcome: ControlOutcome) {
    if cluster.requests.len() >= MAX_REQUESTS {
        cluster.requests.drain(..=cluster.requests.len() - MAX_REQUESTS);
    }
    cluster.requests.push((request, outcome));
}

fn command(record: &mut ControlRecord, proposal: &Proposal) -> CommandResult {
    let cluster = &mut record.cluster;
    match &proposal.command {
        ControlCommand::Configure { expected, spec, force } => {
            revisions::require_none_pending(cluster)?;
            configure::configure(cluster, *expected, spec)?;
            if let Some(reason) = force {
                record_forced(record, "configure", reason);
            }
            Ok(None)
        }
        ControlCommand::Discover { revision, version, updates } => {
            discovery::discover(cluster, (*revision, *version), updates)
        }
        ControlCommand::Revision(command) => revisions::apply(record, command),
        ControlCommand::Access(command) => access::apply(cluster, command),
        ControlCommand::Service(command) => services::apply(cluster, command),
        ControlCommand::Placement(command) => placement::apply(cluster, command),
        ControlCommand::Extension(command) => extensions::apply(cluster, command),
        ControlCommand::Proxy(command) => proxies::apply(record, command),
        ControlCommand::Certificates(change) => {
            certificates::change(&mut cluster.certificates, change, cluster.format)
        }
        ControlCommand::IssueToken { name, slot, now_s } => {
            tokens::issue(cluster, name, slot, *now_s)
        }
        ControlCommand::Join { name, secret_hash, address, key_fingerprint, connected } => {
            let newcomer = members::NewMember {
                name,
                slot: tokens::slot_for(cluster, name, secret_hash),
                address: *address,
                key_fingerprint: *key_fingerprint,
                connected,
            };
            tokens::check_secret(cluster, name, secret_hash)?;
            members::join(cluster, newcomer)
        }
        ControlCommand::Started {
            director,
            address,
            unclean,
            amnesiac: sessions_lost,
            connected,
        } => {
            let start = members::Start {
                incarnation: proposal.incarnation,
                address: *address,
                unclean: *unclean,
                sessions_lost: *sessions_lost,
                connected,
            };
            members::started(cluster, *director, start)
        }
        ControlCommand::SetDown { director, incarnation, down } => {
            members::set_down(cluster, *director, *incarnation, *down)
        }
        ControlCommand::SetState { director, state, force } => {
            let forced = members::set_state(cluster, *director, *state, force.is_some())?;
            if let (true, Some(reason)) = (forced, force) {
                record_forced(record, &format!("director {director} to {state:?}"), reason);
            }
            Ok(None)
        }
        ControlCommand::Proceed { director, from, to } => {
            members::proceed(cluster, *director, *from, *to)
        }
        ControlCommand::BeginPlanned { director, kind } => begin_planned(cluster, *director, *kind),
        ControlCommand::EndPlanned { id } => {
            let before = cluster.planned.len();
            cluster.planned.retain(|p| p.id != *id);
            if cluster.planned.len() == before {
                let message = format!("there is no planned change {id}");
                return refuse(RefusalCode::NotFound, message, "it may have ended already");
            }
            Ok(None)
        }
        ControlCommand::Remove { director, force } => {
            let name = members::name(cluster, *director);
            let forced = members::remove(cluster, *director, force.as_deref())?;
            if let (true, Some(reason)) = (forced, force) {
                record_forced(record, &format!("remove {name}"), reason);
            }
            Ok(None)
        }
        ControlCommand::ReleaseLip { lip } => lips::release(cluster, *lip),
        ControlCommand::RaiseFormat { to, .. } => {
            migration::prepare_format(cluster, *to)?;
            proxies::prepare_format(cluster, *to);
            cluster.format = cluster.format.max(*to);
            Ok(None)
        }
        ControlCommand::TakeSeat { director, seat } => {
            members::take_seat(cluster, *director, *seat)
        }
        ControlCommand::ReplaceAuthority { certificate, key } => {
            cluster.ca_certificate.clone_from(certificate);
            cluster.ca_key.clone_from(key);
            cluster.tokens.clear();
            // Revoke the admin API's tokens, because each token makes its client trust the old CA, whose key may have
            // leaked.
            cluster.access.clear();
            Ok(None)
        }
    }
}

/// Records a forced change. The recorded texts are part of the replicated state, so every release must produce the same
/// texts.
fn record_forced(record: &mut ControlRecord, act: &str, reason: &str) {
    if record.forced.len() >= MAX_FORCED_OPERATIONS {
        record.forced.remove(0);
    }
    record.forced.push(ForcedOperation {
        revision: record.cluster.revision,
        membership_epoch: record.cluster.membership_epoch,
        operation: act.to_owned(),
        reason: reason.to_owned(),
    });
}

fn begin_planned(
    cluster: &mut ClusterState,
    director: DirectorId,
    kind: PlannedKind,
) -> CommandResult {
    members::find(cluster, director)?;
    let same = cluster.planned.iter().find(|p| p.director == director && p.kind == kind);
    if let Some(planned) = same {
        return Ok(Some(planned.id));
    }
    let id = cluster.next.planned;
    cluster.next.planned += 1;
    cluster.planned.push(PlannedChange { id, director, kind });
    Ok(Some(id))
}

fn recreate_shard(
    record: &mut ControlRecord,
    shard: u16,
    old_generation: u32,
    voter: DirectorId,
) -> CommandResult {
    let first_voter = members::find(&record.cluster, voter)?.replica;
    let Some(shard_generation) = record.shards.get_mut(usize::from(shard)) else {
        return refuse(RefusalCode::NotFound, format!("there is no shard {shard}"), "");
    };
    if shard_generation.generation != old_generation {
        let message =
            format!("shard {shard} is in generation {} already", shard_generation.generation);
        return refuse(RefusalCode::Precondition, message, "nothing needs to be done");
    }
    *shard_generation = ShardGeneration { generation: old_generation + 1, first_voter };
    record_forced(
        record,
        &format!("shard {shard} formed anew as generation {}", old_generation + 1),
        "a majority of its voters is gone or lost its memory",
    );
    Ok(None)
}

fn refuse<T>(
    code: RefusalCode,
    message: impl Into<String>,
    hint: impl Into<String>,
) -> Result<T, Refusal> {
    Err(Refusal { code, message: message.into(), hint: hint.into() })
}

/// The number of voters that a group should have: the largest odd number that does not exceed the number of live
/// members. However, failed members alone never cause a reduction from three voters to one. With a single voter, a
/// committed entry might exist on only one director.
pub fn target_voter_count(live: usize, members: usize) -> usize {
    odd_voter_count(live).max(odd_voter_count(members).min(3))
}

/// The largest odd number that exceeds neither `replicas` nor [`MAX_VOTERS`].
pub fn odd_voter_count(replicas: usize) -> usize {
    match replicas.min(MAX_VOTERS) {
        0 => 0,
        n => n - (n + 1) % 2,
    }
}
