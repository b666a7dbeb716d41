//! Defines and counts coverage points.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_director::core::{Count, DropReason};

use crate::director::process::Process;

/// A rare code path. The seeds of a soak run (a run of many seeds) must together reach each required path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CoveragePoint {
    /// A director did not have a packet's session, and another director returned the session in answer to a query.
    MissFound,
    /// A query got an authoritative "no such session" answer.
    MissDenied,
    /// A query ended without an authoritative answer.
    AuthorityWithheld,
    /// Two directors opened a session for the same SYN, and one of the two sessions was given up.
    DuplicateSession,
    /// A director cancelled the store's expiry of a session, because the session was still active on that director.
    ExpiryCancelled,
    /// The deletion of an old session arrived when the table already held a newer session with the same key.
    LateDelete,
    /// A session was adopted from another director.
    Adopted,
    /// A newer session replaced an older session with the same key.
    Superseded,
    /// The witnesses of a bucket (a hash range of clients) changed while the bucket had young sessions.
    WitnessChange,
    /// An installed snapshot lacked a live session.
    SnapshotLacksLiveSession,
    /// A snapshot was installed.
    Snapshot,
    /// A director was stalled and discarded the packets in its receive queues.
    Stalled,
    /// A planned change ended.
    PlannedChange,
    /// A drain completed.
    Drained,
    /// A director rejoined with a new replica ID.
    NewReplica,
    /// A client reused a flow key while an older session with that key still existed.
    KeyReused,
    /// A packet matched a possibly stale record, and the director queried other directors to revalidate the record.
    Revalidated,
    /// A packet of a session was forwarded by a director that did not create it.
    Failover,
    /// The store expired a session that was open on a director.
    Expired,
    /// A director died with an open session whose client had used the same port before.
    DeathAfterReuse,
    /// A director died while it held the only record of a connection that had already ended.
    RecordOutlived,
    /// A witness died with the only copy of a session whose owner had died before.
    LastWitnessDied,
    /// A backend lost a connection that its client had already abandoned and replaced with a new connection.
    LateBackendLoss,
    /// A member that might have had an unknown session was down, so a query for that session was not denied although
    /// the cluster was otherwise stable.
    DownNotDenied,
    /// A director started while its own planned change was in progress.
    StartInPlannedChange,
    /// A daemon exited because its disk was full.
    DiskFull,
    /// A director could not restart because its disk was full.
    StartOnFullDisk,
    /// A daemon exited after a failed write and discarded its sessions.
    WriteFailed,
    /// A shard that had permanently lost the majority of its voters was re-created.
    ShardRecreated,
    /// A director transferred its leadership of a Raft group because the director's disk did not respond.
    LeadershipTransferred,
    /// The heartbeats between directors woke quiescent Raft groups.
    QuiescenceEnded,
    /// A director's session groups were quiescent.
    SessionGroupsQuiescent,
    /// The link between two directors was cut for a long time, but neither was declared down because other directors
    /// reached both.
    CutPairStayedUp,
    /// A heartbeat, a request or an answer between directors overtook an earlier message.
    MessageReordered,
    /// Messages between directors were delayed by a stalled stream and then arrived.
    StreamDelayed,
    /// A client's segment matched the still-open record of an earlier connection from the same port, and caused a
    /// query.
    StaleOpenRecord,
    /// Like `StaleOpenRecord`, but the earlier connection was closed.
    StaleClosedRecord,
    /// Like `StaleClosedRecord`, but the earlier connection's last packet was seen only milliseconds before.
    RecentlyClosedRecord,
    /// Like `StaleOpenRecord`, but the earlier connection was half-closed and was active only milliseconds before.
    RecentlyHalfClosedRecord,
    /// A client's segment matched the record of an earlier connection from the same port. The director had created that
    /// record before it restarted.
    RecordFromPreviousStart,
    /// A client's segment was dropped instead of being forwarded according to the record of an earlier connection from
    /// the same port.
    StaleRecordRejected,
    /// A client's segment matched a duplicate session instead of the session whose SYN-ACK the client had accepted.
    WrongDuplicate,
    /// A connection was well past its handshake when it reached a director whose record was still half-open.
    HalfOpenRecordBehind,
    /// A SYN was forwarded to a backend according to the record of an earlier connection from the same port.
    SynViaStaleRecord,
    /// After a port was reused, the new connection's SYN-ACK matched an open record of the previous connection.
    SynAckOnOpenRecord,
    /// After a port was reused, the new connection's SYN-ACK matched a closed record of the previous connection.
    SynAckOnClosedRecord,
    /// An owner died before it reported a session's latest activity. When the next packet arrived, the idle timeout had
    /// passed according to the other directors' records.
    UnreportedActivityLost,
    /// A director without a quorum kept a half-open session beyond its timeout, while other directors had recorded the
    /// session as established.
    HalfOpenKept,
    /// A director opened a session while it held, as a witness, an expired duplicate of that session.
    ExpiredDuplicate,
    /// A restarted director opened a session before the cluster had recorded its start.
    OpenedBeforeStartRecorded,
    /// A director probed the endpoints of an expired session. One endpoint's reply showed that it was idle, but the
    /// connection later continued.
    ResumedAfterIdleProbe,
    /// A client's packet was dropped because all queried directors denied its session, and the connection continued.
    ResumedAfterDenial,
    /// A director began to attract clients although it lacked a record that another director had. The record belonged
    /// to a connection that had already ended.
    LackedOnlyEndedSessions,
    /// A young session was lost when its director failed, because a stalled message stream had kept the session's copy
    /// from reaching the witnesses.
    WitnessesStalled,
    /// All directors were upgraded, and then the cluster switched to the newest data format.
    NewFormat,
    /// The XDP program forwarded a packet inside the kernel, without a worker thread.
    FastLane,
    /// A restarted daemon took over sessions that only the previous daemon process had.
    InheritedSessions,
    /// A half-open session was evicted in favour of a new connection.
    HalfOpenEvicted,
    /// A client connected during a SYN flood that had filled a director with half-open sessions.
    ServedInFlood,
    /// A director forwarded a forged segment of a connection.
    ForgedSegment,
    /// With direct server return, a client moved to another director in the middle of its connection.
    DirectFailover,
    /// With DNAT, a backend's reply passed through a different director than the client's packets did.
    ReplyViaOtherDirector,
    /// One direction of a connection advanced past 4 GiB, and the connection closed cleanly.
    Past4Gib,
    /// A retransmitted SYN reached another director, whose query found the session of the first SYN.
    RetransmittedSynFound,
    /// Another director chose the backend of a client that had no persistence entry.
    ClaimGranted,
    /// The director that arbitrates for a new client did not choose a backend in time.
    ClaimFailed,
    /// A director copied persistence entries, after its start or after a missed update.
    BindingsCopied,
    /// A new connection reached the backend that its client had to keep because of persistence.
    BackendKept,
    /// Like `BackendKept`, but the director had started after the client got its backend.
    BackendKeptAfterStart,
    /// A client with a live persistence entry got another backend, because its backend was drained.
    ClientReleased,
    /// A SYN or datagram went to another backend while one was known to be dead.
    DeadBackendAvoided,
    /// A director found that no host replies on its second interface.
    SecondLinkSilent,
    /// One director of a pair took over from the other.
    PairTakeOver,
    /// A director stopped in order after another member's failure, and handed over its votes.
    OrderlyStop,
    /// A message reached its recipient through another member.
    Relayed,
    /// A tie-breaker led the control group.
    TieBreakerLed,
    /// A removed member started again, and learned of its removal.
    RemovedReturned,
    /// A machine with an empty disk replaced its former member.
    ReplacedItself,
    /// A take-over was void, because a director had joined meanwhile.
    StaleTakeOver,
    /// The revisions that a take-over had superseded were added to the history.
    RevisionSuperseded,
    /// A flood switched SYN cookies on, and a client accepted a cookie.
    CookieInFlood,
    /// A director was refused a SYN cookie, because another director had already claimed that cookie.
    CookieRefused,
    /// A director accepted a SYN cookie without the vote of another director.
    CookieGrantedAlone,
    /// A segment with a SYN cookie was replayed after its connection had ended.
    ReplayAfterClose,
    /// A segment with a SYN cookie was replayed after its client had reused the port.
    ReplayAfterReuse,
    /// A client connected during a flood of ACKs, resets or datagrams.
    ServedInStrayFlood,
    /// A client connected while a director forwarded SYNs without a session.
    ServedByHash,
    /// A director fetched a session of a shard that is placed on other directors.
    FetchedOutsideShard,
    /// A replica moved between two live directors.
    ReplicaMoved,
    /// A replica was moved off a director that was down.
    DownReplicaReplaced,
    /// A shard was placed on fewer directors.
    CopiesLowered,
    /// A shard was placed on more directors.
    CopiesRaised,
    /// Within a second after a replica began to move, one of the directors involved failed.
    FailureInMove,
    /// Most of a placed shard's voters were dead.
    ShardWithoutMajority,
    /// A director dropped a packet because it could reach no replica of the packet's shard.
    CutOffFromShard,
    /// A client connected with a copy of its session in another failure domain.
    CopyInOtherDomain,
    /// A client connected through a director that had witnesses only in its own failure domain.
    CopyInSameDomain,
    /// A client connected, and its session was reported as unprotected.
    ConnectedUnprotected,
    /// An unacknowledged commit was sent again.
    CommitRepeated,
    /// The fast lane forwarded a step of a handshake, and a worker read its notice.
    NoticeRead,
    /// A worker sent an update of a committed session.
    UpdateSent,
    /// An update was refused or lost, so its session was registered.
    UpdateFailed,
    /// The verdict on a commit took a detour around a broken link.
    CommitRelayed,
    /// A witness answered a commit with the flow's earlier session.
    CommitPreceded,
    /// A held packet was dropped, because no witness acknowledged its session.
    CommitTimedOut,
    /// A director died as the only one to know that a handshake had completed.
    OnlyHalfOpenCopiesLeft,
}

impl CoveragePoint {
    /// All coverage points.
    pub const ALL: [CoveragePoint; 106] = [
        CoveragePoint::MissFound,
        CoveragePoint::MissDenied,
        CoveragePoint::AuthorityWithheld,
        CoveragePoint::DuplicateSession,
        CoveragePoint::ExpiryCancelled,
        CoveragePoint::LateDelete,
        CoveragePoint::Adopted,
        CoveragePoint::Superseded,
        CoveragePoint::WitnessChange,
        CoveragePoint::SnapshotLacksLiveSession,
        CoveragePoint::Snapshot,
        CoveragePoint::Stalled,
        CoveragePoint::PlannedChange,
        CoveragePoint::Drained,
        CoveragePoint::NewReplica,
        CoveragePoint::KeyReused,
        CoveragePoint::Revalidated,
        CoveragePoint::Failover,
        CoveragePoint::Expired,
        CoveragePoint::DeathAfterReuse,
        CoveragePoint::RecordOutlived,
        CoveragePoint::LastWitnessDied,
        CoveragePoint::LateBackendLoss,
        CoveragePoint::DownNotDenied,
        CoveragePoint::StartInPlannedChange,
        CoveragePoint::DiskFull,
        CoveragePoint::StartOnFullDisk,
        CoveragePoint::WriteFailed,
        CoveragePoint::ShardRecreated,
        CoveragePoint::LeadershipTransferred,
        CoveragePoint::QuiescenceEnded,
        CoveragePoint::SessionGroupsQuiescent,
        CoveragePoint::CutPairStayedUp,
        CoveragePoint::MessageReordered,
        CoveragePoint::StreamDelayed,
        CoveragePoint::StaleOpenRecord,
        CoveragePoint::StaleClosedRecord,
        CoveragePoint::RecordFromPreviousStart,
        CoveragePoint::StaleRecordRejected,
        CoveragePoint::RecentlyClosedRecord,
        CoveragePoint::RecentlyHalfClosedRecord,
        CoveragePoint::WrongDuplicate,
        CoveragePoint::HalfOpenRecordBehind,
        CoveragePoint::SynViaStaleRecord,
        CoveragePoint::SynAckOnOpenRecord,
        CoveragePoint::SynAckOnClosedRecord,
        CoveragePoint::UnreportedActivityLost,
        CoveragePoint::HalfOpenKept,
        CoveragePoint::ExpiredDuplicate,
        CoveragePoint::OpenedBeforeStartRecorded,
        CoveragePoint::ResumedAfterIdleProbe,
        CoveragePoint::ResumedAfterDenial,
        CoveragePoint::LackedOnlyEndedSessions,
        CoveragePoint::WitnessesStalled,
        CoveragePoint::NewFormat,
        CoveragePoint::FastLane,
        CoveragePoint::InheritedSessions,
        CoveragePoint::HalfOpenEvicted,
        CoveragePoint::ServedInFlood,
        CoveragePoint::ForgedSegment,
        CoveragePoint::DirectFailover,
        CoveragePoint::ReplyViaOtherDirector,
        CoveragePoint::Past4Gib,
        CoveragePoint::RetransmittedSynFound,
        CoveragePoint::ClaimGranted,
        CoveragePoint::ClaimFailed,
        CoveragePoint::BindingsCopied,
        CoveragePoint::BackendKept,
        CoveragePoint::BackendKeptAfterStart,
        CoveragePoint::ClientReleased,
        CoveragePoint::DeadBackendAvoided,
        CoveragePoint::SecondLinkSilent,
        CoveragePoint::PairTakeOver,
        CoveragePoint::OrderlyStop,
        CoveragePoint::Relayed,
        CoveragePoint::TieBreakerLed,
        CoveragePoint::RemovedReturned,
        CoveragePoint::ReplacedItself,
        CoveragePoint::StaleTakeOver,
        CoveragePoint::RevisionSuperseded,
        CoveragePoint::CookieInFlood,
        CoveragePoint::CookieRefused,
        CoveragePoint::CookieGrantedAlone,
        CoveragePoint::ReplayAfterClose,
        CoveragePoint::ReplayAfterReuse,
        CoveragePoint::ServedInStrayFlood,
        CoveragePoint::ServedByHash,
        CoveragePoint::FetchedOutsideShard,
        CoveragePoint::ReplicaMoved,
        CoveragePoint::DownReplicaReplaced,
        CoveragePoint::CopiesLowered,
        CoveragePoint::CopiesRaised,
        CoveragePoint::FailureInMove,
        CoveragePoint::ShardWithoutMajority,
        CoveragePoint::CutOffFromShard,
        CoveragePoint::CopyInOtherDomain,
        CoveragePoint::CopyInSameDomain,
        CoveragePoint::ConnectedUnprotected,
        CoveragePoint::CommitRepeated,
        CoveragePoint::NoticeRead,
        CoveragePoint::UpdateSent,
        CoveragePoint::UpdateFailed,
        CoveragePoint::CommitRelayed,
        CoveragePoint::CommitPreceded,
        CoveragePoint::CommitTimedOut,
        CoveragePoint::OnlyHalfOpenCopiesLeft,
    ];

    /// Coverage points that a few hundred seeds may miss. Regression tests reach them.
    pub const RARE: &[CoveragePoint] = &[
        CoveragePoint::LastWitnessDied,
        CoveragePoint::LateBackendLoss,
        CoveragePoint::StartOnFullDisk,
        CoveragePoint::RecordFromPreviousStart,
        CoveragePoint::RecentlyClosedRecord,
        CoveragePoint::RecentlyHalfClosedRecord,
        CoveragePoint::WrongDuplicate,
        CoveragePoint::HalfOpenRecordBehind,
        CoveragePoint::HalfOpenKept,
        CoveragePoint::ExpiredDuplicate,
        CoveragePoint::OpenedBeforeStartRecorded,
        CoveragePoint::ResumedAfterIdleProbe,
        CoveragePoint::RetransmittedSynFound,
        CoveragePoint::ClientReleased,
        CoveragePoint::SecondLinkSilent,
        CoveragePoint::RevisionSuperseded,
        CoveragePoint::CopyInSameDomain,
        CoveragePoint::CommitPreceded,
        CoveragePoint::OnlyHalfOpenCopiesLeft,
    ];

    /// Coverage points that barely one seed in ten thousand reaches. Regression or unit tests must cover them.
    pub const TEST_ONLY: &[CoveragePoint] = &[
        CoveragePoint::DeadBackendAvoided,
        CoveragePoint::LackedOnlyEndedSessions,
        CoveragePoint::WitnessesStalled,
        CoveragePoint::ResumedAfterDenial,
        CoveragePoint::Past4Gib,
    ];

    /// The coverage points that `seeds` seeds must reach together.
    pub fn required(seeds: u64) -> impl Iterator<Item = CoveragePoint> {
        let rare = |point: &CoveragePoint| CoveragePoint::RARE.contains(point);
        let reachable = CoveragePoint::ALL
            .into_iter()
            .filter(|point| !CoveragePoint::TEST_ONLY.contains(point));
        reachable.filter(move |point| seeds >= RARE_SEEDS || !rare(point))
    }

    /// Looks a coverage point up by name.
    pub fn from_name(name: &str) -> Option<CoveragePoint> {
        CoveragePoint::ALL.into_iter().find(|point| format!("{point:?}") == name)
    }
}

/// With at least this many seeds, the rare coverage points are required too.
const RARE_SEEDS: u64 = 10_000;

/// The number of seeds that must together reach every required coverage point. A smaller run may miss a tenth of the
/// points, because it misses some by chance.
const COMPLETE_SEEDS: u64 = 300;

/// How often each coverage point was reached.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Coverage(BTreeMap<CoveragePoint, u64>);

impl Coverage {
    /// Adds `times` to the count of a coverage point.
    pub fn reach(&mut self, point: CoveragePoint, times: u64) {
        if times > 0 {
            *self.0.entry(point).or_default() += times;
        }
    }

    /// How often a coverage point was reached.
    pub fn count(&self, point: CoveragePoint) -> u64 {
        self.0.get(&point).copied().unwrap_or(0)
    }

    /// Adds the counters of a process. Called when the process dies or the run ends.
    pub(super) fn collect(&mut self, process: &Process) {
        let (stats, counters) = (process.table.stats(), process.counters());
        self.reach(CoveragePoint::CommitRepeated, counters.count(Count::CommitsRepeated));
        self.reach(CoveragePoint::NoticeRead, counters.count(Count::Notices));
        self.reach(CoveragePoint::UpdateSent, counters.count(Count::UpdatesSent));
        self.reach(CoveragePoint::UpdateFailed, counters.count(Count::UpdatesFailed));
        self.reach(CoveragePoint::CommitTimedOut, counters.dropped(DropReason::CommitTimeout));
        self.reach(CoveragePoint::Adopted, stats.adopted);
        self.reach(CoveragePoint::ExpiryCancelled, stats.expiries_cancelled);
        self.reach(CoveragePoint::Superseded, stats.superseded);
        self.reach(CoveragePoint::HalfOpenEvicted, stats.half_open_evicted);
        self.reach(
            CoveragePoint::DuplicateSession,
            stats.duplicates_adopted + stats.duplicates_rejected,
        );
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        self.reach(CoveragePoint::Expired, load(&process.store_events.expired));
        self.reach(CoveragePoint::LateDelete, load(&process.store_events.late));
        self.reach(
            CoveragePoint::SnapshotLacksLiveSession,
            load(&process.store_events.missing_live),
        );
        self.reach(CoveragePoint::Snapshot, load(&process.store_events.snapshots));
        self.reach(CoveragePoint::ClaimGranted, process.exchanges.claims_granted);
        self.reach(CoveragePoint::ClaimFailed, process.exchanges.claims_failed);
        self.reach(CoveragePoint::BindingsCopied, process.exchanges.bindings_copied);
        self.reach(CoveragePoint::NewReplica, process.store.new_replica_ids);
        self.reach(CoveragePoint::ExpiredDuplicate, process.young.expired_duplicates);
        self.reach(CoveragePoint::LeadershipTransferred, process.store.leadership_transfers());
        self.reach(CoveragePoint::QuiescenceEnded, process.store.quiescent_wakes);
        self.reach(CoveragePoint::SessionGroupsQuiescent, process.store.quiescent_sessions);
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Coverage) {
        other.0.iter().for_each(|(point, times)| self.reach(*point, *times));
    }
}

impl Coverage {
    /// Formats all coverage points and their counts as a table.
    pub fn table(&self) -> String {
        let line =
            |point: &CoveragePoint| format!("{:>22}  {}", format!("{point:?}"), self.count(*point));
        CoveragePoint::ALL.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    /// Formats the reached coverage points and their counts on one line.
    pub fn reached(&self) -> String {
        let one = |(point, times): (&CoveragePoint, &u64)| format!("{point:?} {times}");
        format!("reached: {}", self.0.iter().map(one).collect::<Vec<_>>().join(", "))
    }

    /// The coverage points that `seeds` seeds should have reached but did not.
    pub fn missed(&self, seeds: u64) -> Vec<CoveragePoint> {
        CoveragePoint::required(seeds).filter(|point| self.count(*point) == 0).collect()
    }

    /// Whether `seeds` seeds have reached enough coverage points.
    pub fn is_sufficient(&self, seeds: u64) -> bool {
        let tenth = CoveragePoint::required(seeds).count() / 10;
        self.missed(seeds).len() <= if seeds < COMPLETE_SEEDS { tenth } else { 0 }
    }

    /// Describes whether all coverage points were reached that a run of `seeds` seeds must reach.
    pub fn verdict(&self, seeds: u64) -> String {
        let (missed, required) = (self.missed(seeds), CoveragePoint::required(seeds).count());
        let rare = if seeds < RARE_SEEDS {
            format!("; {:?} are required from {RARE_SEEDS} seeds on", CoveragePoint::RARE)
        } else {
            String::new()
        };
        if missed.is_empty() {
            format!(
                "all coverage points reached ({required} of {} are required{rare})",
                CoveragePoint::ALL.len()
            )
        } else {
            format!("coverage points not reached: {missed:?} ({required} are required{rare})")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_coverage_points_are_required_only_with_many_seeds() {
        let mut coverage = Coverage::default();
        CoveragePoint::required(1).for_each(|point| coverage.reach(point, 1));
        assert!(coverage.missed(RARE_SEEDS - 1).is_empty());
        assert!(coverage.verdict(RARE_SEEDS - 1).starts_with("all coverage points reached"));
        assert_eq!(coverage.missed(RARE_SEEDS), CoveragePoint::RARE);
        assert!(coverage.verdict(RARE_SEEDS).starts_with("coverage points not reached: ["));
        for point in CoveragePoint::RARE.iter() {
            coverage.reach(*point, 1);
        }
        assert!(coverage.verdict(RARE_SEEDS).starts_with("all coverage points reached"));
        let others = CoveragePoint::RARE.len() + CoveragePoint::TEST_ONLY.len();
        assert_eq!(Coverage::default().missed(1).len(), CoveragePoint::ALL.len() - others);
    }

    #[test]
    fn only_short_soak_may_miss_a_point() {
        let mut coverage = Coverage::default();
        assert!(!coverage.is_sufficient(100));
        CoveragePoint::required(1).skip(1).for_each(|point| coverage.reach(point, 1));
        assert!(coverage.is_sufficient(100) && !coverage.is_sufficient(COMPLETE_SEEDS));
    }

    #[test]
    fn coverage_point_is_found_by_name() {
        for point in CoveragePoint::ALL {
            assert_eq!(CoveragePoint::from_name(&format!("{point:?}")), Some(point));
        }
        assert_eq!(CoveragePoint::from_name("Nothing"), None);
    }
}
