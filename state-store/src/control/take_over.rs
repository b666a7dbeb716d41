//! Lets either director of a pair lead the cluster while the other is down. This module does no I/O.
//!
//! A *take-over* re-creates all Raft groups on one director, and keeps the other director as a member. Both directors
//! may take over while they are apart. When they reconnect, the director with the higher generation leads, and
//! [merges](super::merge) the two states.
//!
//! A replica that receives a message from a later generation joins that generation, so the other director needs no
//! command. Raft terms in the new generation start at the generation's number, because versions of backend health are
//! ordered by term. The director in the lower generation sends its changes to the other, which merges them in one step
//! by beginning another generation.
//!
//! A starting director of a pair first contacts the other for up to 1.5 s, so that it records its start in the right
//! generation.
//!
//! A tie-breaker is a member of only the control group, so the packet path and the session protocols still see a pair.
//! When the shards' voter is declared down, the control group re-creates the shards on the other director.

use holdfast_schema::cluster::{ClusterState, DirectorId, Member, Refusal, RefusalCode};

use super::past;
use super::recovery::skip_ids;
use super::{members, record_forced, refuse};
use crate::codec::disk::{ControlRecord, ShardGeneration};

/// A take-over skips at least this many generations. The other director advances by only one generation or term per
/// restart, so it cannot reach the new generation while the two are separated.
const STRIDE: u32 = 1 << 13;

/// Whether a take-over lies between two generations of the control group.
pub fn is_take_over(older: u32, newer: u32) -> bool {
    newer.saturating_sub(older) >= STRIDE / 4
}

/// The other member of a cluster that has exactly two members.
pub fn partner(cluster: &ClusterState, me: DirectorId) -> Option<&Member> {
    let is_pair = cluster.members.len() == 2 && cluster.members.contains_key(&me);
    cluster.members.values().find(|member| is_pair && member.id != me)
}

/// Returns the director from which `me` would take over, or the reason why this cluster allows no take-over.
pub fn check(cluster: &ClusterState, me: DirectorId) -> Result<&Member, Refusal> {
    let Some(other) = partner(cluster, me) else {
        return refuse(
            RefusalCode::Precondition,
            format!("a take-over needs a cluster of two directors, not {}", cluster.members.len()),
            "`holdfast cluster recover` shows whether this cluster has a majority, and how to regain it",
        );
    };
    if let Some(Member { name, .. }) = &cluster.extensions.tie_breaker {
        return refuse(
            RefusalCode::Precondition,
            format!(
                "a cluster with a tie-breaker has no take-over: a director continues by itself if it reaches {name}"
            ),
            format!("if both {name} and {} are lost, run `holdfast cluster recover`", other.name),
        );
    }
    if !past::keeps_history(cluster.format) {
        return refuse(
            RefusalCode::Unsupported,
            format!("a take-over is impossible in the cluster's format {}", cluster.format),
            format!("start {} again, or remove it with `holdfast cluster recover`", other.name),
        );
    }
    Ok(other)
}

/// Builds the error that refuses a take-over because the other director is still running.
pub fn alive(other: &Member, evidence: &str) -> Refusal {
    Refusal {
        code: RefusalCode::Precondition,
        message: format!(
            "nothing was changed: director {} is running, because {evidence}",
            other.name
        ),
        hint:
            "no take-over is needed while both directors run; if changes are refused, repair the \
               connection between their peer addresses, or stop that daemon"
                .to_owned(),
    }
}

/// Advances the state to a new generation, in which `me` is the only voter of every group. Returns the other director.
pub fn take_over(record: &mut ControlRecord, me: DirectorId) -> Result<DirectorId, Refusal> {
    let other = check(&record.cluster, me)?.id;
    let (cluster, is_second) = (&mut record.cluster, me > other);
    let used =
        record.shards.iter().map(|shard| shard.generation).chain([cluster.control.generation]);
    // Each director uses a different offset, so that they never choose the same generation if both take over.
    let generation =
        (used.max().unwrap_or(0) / STRIDE + 2) * STRIDE + u32::from(is_second) * STRIDE / 2;
    (cluster.control.generation, cluster.control.first) = (generation, cluster.control.replica(me));
    let first_voter = members::find(cluster, me)?.replica;
    record.shards.fill(ShardGeneration { generation, first_voter });
    cluster.members.values_mut().for_each(|member| member.down = member.id != me);
    cluster.membership_epoch += 1;
    if past::records_former_members(cluster.format) {
        cluster.extensions.skipped_from.get_or_insert(DirectorId(cluster.next.director));
    }
    // If both directors take over, they must allocate new IDs from different ranges. The director with the higher
    // member ID therefore skips twice as far.
    (0..=u8::from(is_second)).for_each(|_| skip_ids(&mut cluster.next));
    let operation = format!("take-over by {}", members::name(cluster, me));
    record_forced(record, &operation, "the other director was down");
    Ok(other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{InitParams, founder, init_cluster};

    fn pair() -> ControlRecord {
        let mut record = init_cluster(InitParams {
            cluster_id: "0123456789abcdef0123456789abcdef".into(),
            bucket_key: holdfast_schema::bucket::BucketKey([7; 16]),
            shards: 2,
            ca_certificate: String::new(),
            ca_key: String::new(),
            name: "d1".into(),
            address: "10.0.0.1:7000".parse().unwrap(),
            key_fingerprint: [1; 32],
            connected: Vec::new(),
        });
        let second = founder(
            DirectorId(2),
            "d2".into(),
            "10.0.0.2:7000".parse().unwrap(),
            [2; 32],
            Vec::new(),
        );
        record.cluster.members.insert(second.id, second);
        record
    }

    fn after(mut record: ControlRecord, me: u32) -> ControlRecord {
        take_over(&mut record, DirectorId(me)).unwrap();
        record
    }

    #[test]
    fn generations_increase_and_simultaneous_ones_differ() {
        let mut record = pair();
        for me in [2, 1, 1, 2, 2] {
            let (before, rival) =
                (record.cluster.control.generation, after(record.clone(), 3 - me).cluster);
            record = after(record, me);
            assert!(
                record.cluster.control.generation.abs_diff(rival.control.generation) >= STRIDE / 2
            );
            assert!(record.shards.iter().all(|shard| shard.generation > before + STRIDE));
            assert_ne!(record.cluster.next, rival.next);
        }
    }

    #[test]
    fn take_over_needs_two_members() {
        let mut record = pair();
        record.cluster.members.remove(&DirectorId(2));
        let refusal = take_over(&mut record, DirectorId(1)).unwrap_err();
        assert_eq!(refusal.message, "a take-over needs a cluster of two directors, not 1");
    }
}
