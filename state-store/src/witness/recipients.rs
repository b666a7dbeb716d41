//! Selects the directors to query for a session that this director does not have.

use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::{ForwardingMode, SessionRecord};

use super::WitnessAssignment;
use crate::codec::wire::ReplicaConfig;

/// The recipients of a query.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Recipients {
    /// The directors that may be witnesses for the bucket. Each bucket ranks the directors, and these rank highest.
    pub witnesses: Vec<DirectorId>,
    /// The leader of the shard, if one is known.
    pub leader: Option<DirectorId>,
    /// Other directors that may have the session. These are the witnesses from before a membership change and, for a
    /// packet from a backend, the owner of the LIP.
    pub others: Vec<DirectorId>,
    /// The shard's replicas, or an empty list if every director has the shard. This list only identifies which
    /// recipients are replicas; it does not add any recipients.
    pub replicas: Vec<DirectorId>,
    /// Whether the cluster has been unchanged for ten seconds. Only then can a denial be authoritative.
    pub settled: bool,
}

/// Whether a denial can be authoritative, which requires that the cluster has been stable for a while and that every
/// member is up. A member that was declared down may still be alive, cut off from this director but not from its
/// clients. It may then have sessions that no other director has.
fn may_deny(cluster: &ClusterState, unchanged: bool) -> bool {
    unchanged && !cluster.change_planned() && cluster.members.values().all(|m| !m.down)
}

/// The bucket of a packet's key, for either direction.
pub fn bucket_of(cluster: &ClusterState, key: &FlowKey) -> Bucket {
    let to = key.dst.to_ip();
    if cluster.lips.contains_key(&to) {
        return Bucket::of_local_port(key.dst_port);
    }
    // With DNAT, a backend's reply is addressed to the client itself rather than to a LIP.
    let mut listeners = cluster.listeners.values().map(|l| &l.spec);
    let replies = listeners.any(|l| l.mode == ForwardingMode::Dnat)
        && cluster.listeners.values().all(|l| l.spec.vip != to);
    let client = if replies { key.reversed() } else { *key };
    cluster.bucket_key.bucket(client.protocol, &client.src, client.src_port)
}

impl Recipients {
    /// Selects the directors to query for this key. `unchanged` means that, for ten seconds, this director has seen no
    /// change in the membership or in the list of planned operations (joins, drains and undrains).
    pub fn select(
        cluster: &ClusterState,
        witnesses: &WitnessAssignment,
        now_ms: u64,
        key: &FlowKey,
        leader: Option<DirectorId>,
        unchanged: bool,
    ) -> Recipients {
        if key.is_fragment() {
            return Recipients::all(cluster);
        }
        let bucket = bucket_of(cluster, key);
        let (current, previous) = witnesses.query_targets(now_ms, bucket);
        let owner = cluster.lips.get(&key.dst.to_ip()).and_then(|lip| lip.owner);
        let live = |id: &DirectorId| cluster.members.get(id).is_some_and(|m| !m.down);
        Recipients {
            witnesses: current.to_vec(),
            leader,
            others: previous.iter().copied().chain(owner).filter(live).collect(),
            replicas: cluster.replicas(cluster.shards.shard(bucket)).unwrap_or_default().to_vec(),
            settled: may_deny(cluster, unchanged),
        }
    }
}

impl Recipients {
    /// Selects all live directors, because any of them may have received a packet's first fragment. Their denials are
    /// never authoritative.
    fn all(cluster: &ClusterState) -> Recipients {
        let live = cluster.members.values().filter(|member| !member.down);
        Recipients { others: live.map(|member| member.id).collect(), ..Recipients::default() }
    }
}

/// Returns the directors that forward a session according to its record. The session's owner receives the client's
/// packets, and the owner of its LIP receives the backend's packets.
///
/// If a `dnat` session is ending, returns all live directors. Any of them may have opened a session for another VIP
/// that reuses the same backend-side flow key.
fn forwarders(cluster: &ClusterState, record: &SessionRecord) -> Vec<DirectorId> {
    let live = |id: &DirectorId| cluster.members.get(id).is_some_and(|m| !m.down);
    if record.mode == ForwardingMode::Dnat && record.flags.ending() {
        return cluster.members.keys().copied().filter(live).collect();
    }
    let lip = cluster.lips.get(&record.reply.dst.to_ip());
    let owners = std::iter::once(record.owner).chain(lip.and_then(|lip| lip.owner));
    owners.filter(live).collect()
}

impl Recipients {
    /// Adds the voters that the placement no longer lists, because the directors that replace them may not have
    /// received the shard yet.
    #[must_use]
    pub fn with_voters(
        mut self,
        cluster: &ClusterState,
        config: impl FnOnce() -> ReplicaConfig,
    ) -> Recipients {
        if !self.replicas.is_empty() {
            let config = config();
            let unlisted =
                cluster.members.values().filter(|m| !m.down && !self.replicas.contains(&m.id));
            let voters =
                unlisted.filter(|m| config.voter_sets().any(|set| set.contains(&m.replica.0)));
            self.others.extend(voters.map(|m| m.id));
        }
        self
    }

    /// Adds the directors that forward a possibly stale or half-open session, because they may have a more recent record of it.
    #[must_use]
    pub fn with_forwarders(
        mut self,
        cluster: &ClusterState,
        stale: Option<&SessionRecord>,
    ) -> Recipients {
        self.others.extend(stale.into_iter().flat_map(|record| forwarders(cluster, record)));
        self
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::LipAssignment;

    use super::*;
    use crate::control::tests::Cluster;
    use crate::witness::fixture::record;

    const A: DirectorId = DirectorId(1);
    const B: DirectorId = DirectorId(2);
    const C: DirectorId = DirectorId(3);

    #[test]
    fn query_for_backend_packet_goes_to_same_witnesses_and_lip_owner() {
        let mut cluster = Cluster::of(6).record.cluster;
        let mut session = record(1, 2, 1, 7);
        let bucket = session.bucket(&cluster.bucket_key);
        session.reply.dst_port = 1_024 + bucket.index() as u16;
        let lip = LipAssignment { owner: Some(B), quarantined: false };
        cluster.lips.insert(session.reply.dst.to_ip(), lip);
        let witnesses = WitnessAssignment::of(&cluster);
        let recipients = |cluster: &ClusterState, key| {
            Recipients::select(cluster, &witnesses, 0, key, Some(A), true)
        };
        let request = recipients(&cluster, &session.key);
        assert_eq!((request.witnesses.len(), request.leader, request.settled), (3, Some(A), true));
        assert!(request.others.is_empty());
        let reply = recipients(&cluster, &session.reply);
        assert_eq!((reply.witnesses, reply.others), (request.witnesses, vec![B]));
        cluster.members.get_mut(&B).unwrap().down = true;
        assert!(
            recipients(&cluster, &session.reply).others.is_empty(),
            "a down director is not queried"
        );
    }

    #[test]
    fn query_for_stale_session_includes_directors_that_forward_it() {
        let mut cluster = Cluster::of(6).record.cluster;
        let mut session = record(1, 2, 1, 7);
        session.owner = C;
        let lip = LipAssignment { owner: Some(B), quarantined: false };
        cluster.lips.insert(session.reply.dst.to_ip(), lip);
        let others = |cluster: &ClusterState, stale: Option<&SessionRecord>| {
            Recipients { witnesses: vec![A], ..Recipients::default() }
                .with_forwarders(cluster, stale)
                .others
        };
        assert!(others(&cluster, None).is_empty());
        assert_eq!(others(&cluster, Some(&session)), [C, B]);
        let mut closed = session.clone();
        closed.flags = holdfast_schema::session::SessionFlags::RESET;
        assert_eq!(others(&cluster, Some(&closed)), [C, B]);
        closed.mode = ForwardingMode::Dnat;
        assert_eq!(others(&cluster, Some(&closed)).len(), 6, "another VIP may reuse the reply key");
        cluster.members.get_mut(&C).unwrap().down = true;
        assert_eq!(others(&cluster, Some(&session)), [B], "the down owner is not queried");
    }

    #[test]
    fn query_includes_voter_that_is_being_replaced() {
        let cluster = Cluster::of(6).record.cluster;
        let voters = [A, C].map(|id| cluster.members[&id].replica.0).into();
        let config = || ReplicaConfig { voters, ..ReplicaConfig::default() };
        let placed = Recipients { replicas: vec![A, B], ..Recipients::default() };
        assert_eq!(placed.with_voters(&cluster, config).others, [C]);
    }

    #[test]
    fn fragment_query_goes_to_all_live_directors() {
        let mut cluster = Cluster::of(4).record.cluster;
        cluster.members.get_mut(&B).unwrap().down = true;
        let key = record(1, 2, 1, 7).key;
        let fragment = FlowKey::of_fragment(key.src, key.dst, key.protocol, 9);
        let recipients = Recipients::select(
            &cluster,
            &WitnessAssignment::of(&cluster),
            0,
            &fragment,
            Some(A),
            true,
        );
        let others = vec![A, C, DirectorId(4)];
        assert_eq!(recipients, Recipients { others, ..Recipients::default() });
    }

    #[test]
    fn down_member_prevents_authoritative_denial() {
        use holdfast_schema::cluster::ControlCommand;

        let mut cluster = Cluster::of(3);
        assert!(may_deny(&cluster.record.cluster, true));
        assert!(!may_deny(&cluster.record.cluster, false));
        let (director, incarnation) = (C, cluster.record.cluster.members[&C].incarnation);
        cluster.expect_done(ControlCommand::SetDown { director, incarnation, down: true });
        assert!(!may_deny(&cluster.record.cluster, true));
    }
}
