//! Checks that every shard is stored by at least one of the directors that responded to a request.

use holdfast_director::session::SessionTable;
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::ClusterState;

/// Runs a scan of the table, and returns the shards whose sessions the scan may have missed.
pub fn lacking_during(
    cluster: Option<&ClusterState>,
    table: Option<&SessionTable>,
    scan: impl FnOnce(&SessionTable),
) -> Vec<ShardId> {
    let stored = || table.map(|table| table.shards().stored()).unwrap_or_default();
    let before = stored();
    if let Some(table) = table {
        scan(table);
    }
    let after = stored();
    let count = cluster.map_or(0, |c| c.shard_count);
    (0..count).map(ShardId).filter(|s| !before.contains(*s) || !after.contains(*s)).collect()
}

/// Names the shards that no responding director stores. The caller adds this text to its list of directors that did not
/// respond.
pub fn uncovered<'r>(
    cluster: Option<&ClusterState>,
    lacking: impl IntoIterator<Item = &'r Vec<ShardId>>,
) -> Option<String> {
    // Skip the check only if every director has always stored every shard. If the cluster has returned to that layout,
    // directors may still be copying the shards that they lacked.
    let count = cluster.filter(|c| c.is_placed() || c.placement.version > 0)?.shard_count;
    let mut shards: Vec<ShardId> = (0..count).map(ShardId).collect();
    lacking.into_iter().for_each(|lacking| shards.retain(|shard| lacking.contains(shard)));
    match shards[..] {
        [] => None,
        [ShardId(shard)] => Some(format!("session group shard-{shard}")),
        _ => Some(format!("{} session groups", shards.len())),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_node_fixture::placed;
    use holdfast_schema::bucket::ShardSet;
    use holdfast_schema::cluster::DirectorId;

    use super::*;

    #[test]
    fn shard_that_moves_during_a_scan_is_lacking() {
        let (cluster, table) = (placed(), SessionTable::seeded(8, 8, DirectorId(1), 1, 1));
        table.shards().set_stored(ShardSet::ALL.without(ShardId(0)));
        let scan =
            |table: &SessionTable| table.shards().set_stored(ShardSet::ALL.without(ShardId(1)));
        assert_eq!(lacking_during(Some(&cluster), Some(&table), scan), [0, 1].map(ShardId));
        assert_eq!(lacking_during(Some(&cluster), None, scan).len(), 2);
    }

    #[test]
    fn shard_without_a_responding_replica_is_named() {
        let (cluster, lacking) = (placed(), [vec![ShardId(0)], vec![ShardId(1)]]);
        assert_eq!(uncovered(Some(&cluster), &lacking), None);
        assert_eq!(uncovered(Some(&cluster), &lacking[1..]).unwrap(), "session group shard-1");
        assert_eq!(uncovered(Some(&cluster), []).unwrap(), "2 session groups");
    }

    #[test]
    fn uncopied_shard_is_named_after_placement_ends() {
        let mut cluster = placed();
        cluster.placement.replicas.clear();
        cluster.placement.version = 2;
        let lacking = [vec![ShardId(1)], Vec::new()];
        assert_eq!(uncovered(Some(&cluster), &lacking[..1]).unwrap(), "session group shard-1");
        assert_eq!(uncovered(Some(&cluster), &lacking), None);
    }
}
