//! Lets either director of a pair lead the cluster while the other is down. This module does no I/O.
//!
//! A *take-over* re-creates all Raft groups on one director, and keeps the other director as a member. Both directors
//! may take over while they are apart. The new generation is therefore derived from the time, and the director in the
//! earlier generation discards its state when they meet. The revisions that only it had are *superseded*.

use holdfast_schema::cluster::{ClusterState, DirectorId, Member, Refusal, RefusalCode};
use holdfast_schema::format::Format;

use super::recovery::skip_ids;
use super::{members, record_forced, refuse};
use crate::codec::disk::{ControlRecord, ShardGeneration};

/// The Unix time from which generations count seconds: the beginning of 2026.
const ORIGIN_S: u64 = 1_767_225_600;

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
    match cluster.format >= Format::SIXTH {
        true => Ok(other),
        false => refuse(
            RefusalCode::Unsupported,
            format!("a take-over needs format 6, and the cluster uses format {}", cluster.format),
            format!("start {} again, or remove it with `holdfast cluster recover`", other.name),
        ),
    }
}

/// The refusal of a take-over from a director that is running.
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

/// Turns the state into that of a new generation, in which `me` is the only voter of every group. Returns the other
/// director.
pub fn take_over(
    record: &mut ControlRecord,
    me: DirectorId,
    now_s: u64,
) -> Result<DirectorId, Refusal> {
    let other = check(&record.cluster, me)?.id;
    let (cluster, is_second) = (&mut record.cluster, me > other);
    // The limit leaves room for later generations, even after a take-over with a wrong clock.
    let by_time = now_s.saturating_sub(ORIGIN_S).min(u64::from(u32::MAX / 2)) as u32;
    let used =
        record.shards.iter().map(|shard| shard.generation).chain([cluster.control.generation]);
    let least = by_time.max(used.max().unwrap_or(0) + 1);
    // One director uses even generations and the other odd ones, so that two take-overs never tie.
    let generation = least + u32::from(least.is_multiple_of(2) == is_second);
    (cluster.control.generation, cluster.control.first) = (generation, cluster.control.replica(me));
    let first_voter = members::find(cluster, me)?.replica;
    record.shards.fill(ShardGeneration { generation, first_voter });
    cluster.members.values_mut().for_each(|member| member.down = member.id != me);
    cluster.membership_epoch += 1;
    // The two directors continue in different ranges of IDs.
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

    fn after(mut record: ControlRecord, me: u32, now_s: u64) -> ControlRecord {
        take_over(&mut record, DirectorId(me), now_s).unwrap();
        record
    }

    #[test]
    fn later_take_over_wins_and_simultaneous_ones_differ() {
        for (first, second) in [(1, 2), (2, 1)] {
            for now_s in ORIGIN_S + 100..ORIGIN_S + 104 {
                let generation = |me, now_s| after(pair(), me, now_s).cluster.control.generation;
                assert_ne!(generation(first, now_s), generation(second, now_s));
                assert!(generation(first, now_s) < generation(second, now_s + 2));
            }
        }
        assert_ne!(after(pair(), 1, 0).cluster.next, after(pair(), 2, 0).cluster.next);
    }

    #[test]
    fn generation_increases_with_any_clock() {
        let mut record = pair();
        for (me, now_s) in [(2, 0), (1, u64::MAX), (2, ORIGIN_S), (2, u64::MAX), (1, 0)] {
            let before = record.cluster.control.generation;
            record = after(record, me, now_s);
            assert!(record.cluster.control.generation > before);
            assert!(record.shards.iter().all(|shard| shard.generation > before));
        }
    }

    #[test]
    fn take_over_needs_two_members() {
        let mut record = pair();
        record.cluster.members.remove(&DirectorId(2));
        let refusal = take_over(&mut record, DirectorId(1), 0).unwrap_err();
        assert_eq!(refusal.message, "a take-over needs a cluster of two directors, not 1");
    }
}
