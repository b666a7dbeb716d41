//! Coverage points: counters that show that rare code paths were reached.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::director::process::Process;

/// A coverage point. The seeds of a soak run must together reach these.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Mark {
    /// A director did not have a packet's session, and another director returned it.
    MissFound,
    /// A query was denied with authority.
    MissDenied,
    /// A query ended without an authoritative answer.
    AuthorityWithheld,
    /// Two directors saw the same SYN, and one of the duplicate sessions yielded.
    Twin,
    /// A director cancelled the store's expiry of a session that was still active there.
    Veto,
    /// The deletion of an old incarnation of a key arrived when the table held a newer one.
    LateDelete,
    /// A session was adopted from another director.
    Adopted,
    /// A newer session took the key of an older one.
    Superseded,
    /// The witnesses of a bucket changed while it had young sessions.
    HomeChange,
    /// An installed snapshot lacked a live session.
    SnapshotOverLive,
    /// A snapshot was installed.
    Snapshot,
    /// A director was stalled and discarded the packets in its rings.
    Stalled,
    /// A planned change ended.
    PlannedChange,
    /// A drain completed.
    Drained,
    /// A director rejoined with a new replica ID.
    NewReplica,
    /// A client's key was used again while an older session of it lingered.
    KeyReused,
    /// A packet matched a possibly stale record, and the director queried others to revalidate it.
    Doubted,
    /// A packet of a session was forwarded by a director that did not create it.
    Takeover,
    /// The store expired a session that was open on a director.
    Expired,
    /// A director died with an open session whose client had used the same port before.
    DeathAfterReuse,
    /// A director died with the only record of a connection that had ended.
    RecordOutlived,
    /// A witness died with the only copy of a session whose owner had died before.
    LastHomeDied,
    /// A backend lost a connection that its client had already given up and replaced with a new one.
    EndFollowed,
    /// In a stable cluster, an unknown session was not denied because a member that may have had it was down.
    DownNotDenied,
    /// A director started while a planned change of its own was under way.
    StartInPlannedChange,
    /// A daemon exited because its disk was full.
    DiskFull,
    /// A director could not restart because its disk was full.
    StartHindered,
    /// A daemon exited after a failed write and discarded its sessions.
    WriteFailed,
    /// A shard that had permanently lost the majority of its voters was re-created.
    FormedAnew,
    /// The router dropped all of a client's packets for a whole idle timeout, and its session expired.
    ExpiredUnheard,
    /// A director transferred the leadership of a group because its disk did not respond.
    HandedOver,
    /// The link between two directors was cut for long, but neither was declared down because others reached both.
    HeardByOthers,
    /// A heartbeat, a request or an answer between directors overtook an earlier one.
    Overtaken,
    /// Messages between directors were delayed by a stalled stream and then arrived.
    StreamWaited,
    /// A client's segment matched an open record of an earlier use of its port, and caused a query.
    EarlierUse,
    /// Like `EarlierUse`, but the earlier connection was closed.
    EarlierUseOver,
    /// Like `EarlierUseOver`, and the earlier connection's last packet was seen only milliseconds before.
    JustOver,
    /// Like `EarlierUse`, but the earlier connection was half-closed and was active only milliseconds before.
    JustHalfOver,
    /// A client's segment matched a record of an earlier use of its port that the same director had created before it
    /// restarted.
    OwnEarlierLife,
    /// A client's segment was dropped instead of being forwarded by the record of an earlier use of its port.
    Refuted,
    /// A client's segment matched a duplicate session, not the one whose SYN-ACK the client had accepted.
    OtherTwin,
    /// A connection was well past its handshake when it reached a director whose record was still half-open.
    FurtherOn,
    /// A SYN was forwarded to a backend by the record of an earlier use of its port.
    SynByEarlierUse,
    /// The SYN-ACK of a reused port matched an open record of the previous connection.
    BegunOverOpen,
    /// The SYN-ACK of a reused port matched a closed record of the previous connection.
    BegunOverClosed,
    /// An owner died before it reported a session's latest activity, and the next packet arrived after the idle
    /// timeout as the other directors counted it.
    LastNewsDied,
    /// A director without a quorum kept a half-open session beyond its timeout, while others had it as established.
    HalfOpenKept,
    /// A witness had an expired duplicate of a session that it opened itself.
    ExpiredTwin,
    /// A restarted director opened a session before the cluster had recorded its start.
    OpenedUnannounced,
    /// One end of an expired connection answered a probe as idle, and the connection continued.
    WentOnAfterRest,
    /// A client's packet was dropped because all queried directors denied its session, and the connection continued.
    WentOnAfterDenial,
    /// A director began to attract clients while it lacked another director's record, but that connection had ended.
    LackedNothing,
    /// A backend's parked packet was answered with a reset.
    BackendResetInPlace,
    /// A young session was lost with its director because a stalled stream kept it from its witnesses.
    HomesDeaf,
    /// All directors were upgraded, and then the cluster switched to the newest format.
    NewFormat,
    /// The fast lane forwarded a packet.
    InLane,
    /// A process took over sessions that only its predecessor had.
    FormerLife,
    /// A half-open session was evicted in favour of a new connection.
    GaveWay,
    /// A client connected during a SYN flood that had filled a director with half-open sessions.
    ServedInFlood,
    /// A director forwarded a forged segment of a connection.
    MadeUp,
    /// With direct server return, a client moved to another director in the middle of its connection.
    DirectTakeover,
    /// With DNAT, a reply passed through a different director than the client's packets.
    AnsweredElsewhere,
    /// One direction of a connection advanced past 4 GiB, and the connection closed cleanly.
    Past4Gib,
}

impl Mark {
    /// All coverage points.
    pub const ALL: [Mark; 63] = [
        Mark::MissFound,
        Mark::MissDenied,
        Mark::AuthorityWithheld,
        Mark::Twin,
        Mark::Veto,
        Mark::LateDelete,
        Mark::Adopted,
        Mark::Superseded,
        Mark::HomeChange,
        Mark::SnapshotOverLive,
        Mark::Snapshot,
        Mark::Stalled,
        Mark::PlannedChange,
        Mark::Drained,
        Mark::NewReplica,
        Mark::KeyReused,
        Mark::Doubted,
        Mark::Takeover,
        Mark::Expired,
        Mark::DeathAfterReuse,
        Mark::RecordOutlived,
        Mark::LastHomeDied,
        Mark::EndFollowed,
        Mark::DownNotDenied,
        Mark::StartInPlannedChange,
        Mark::DiskFull,
        Mark::StartHindered,
        Mark::WriteFailed,
        Mark::FormedAnew,
        Mark::ExpiredUnheard,
        Mark::HandedOver,
        Mark::HeardByOthers,
        Mark::Overtaken,
        Mark::StreamWaited,
        Mark::EarlierUse,
        Mark::EarlierUseOver,
        Mark::OwnEarlierLife,
        Mark::Refuted,
        Mark::JustOver,
        Mark::JustHalfOver,
        Mark::OtherTwin,
        Mark::FurtherOn,
        Mark::SynByEarlierUse,
        Mark::BegunOverOpen,
        Mark::BegunOverClosed,
        Mark::LastNewsDied,
        Mark::HalfOpenKept,
        Mark::ExpiredTwin,
        Mark::OpenedUnannounced,
        Mark::WentOnAfterRest,
        Mark::WentOnAfterDenial,
        Mark::LackedNothing,
        Mark::BackendResetInPlace,
        Mark::HomesDeaf,
        Mark::NewFormat,
        Mark::InLane,
        Mark::FormerLife,
        Mark::GaveWay,
        Mark::ServedInFlood,
        Mark::MadeUp,
        Mark::DirectTakeover,
        Mark::AnsweredElsewhere,
        Mark::Past4Gib,
    ];

    /// Coverage points that a few hundred seeds may miss. Regression tests reach them.
    pub const RARE: &[Mark] = &[
        Mark::LastHomeDied,
        Mark::EndFollowed,
        Mark::StartHindered,
        Mark::ExpiredUnheard,
        Mark::OwnEarlierLife,
        Mark::JustOver,
        Mark::JustHalfOver,
        Mark::OtherTwin,
        Mark::FurtherOn,
        Mark::HalfOpenKept,
        Mark::ExpiredTwin,
        Mark::OpenedUnannounced,
        Mark::WentOnAfterRest,
    ];

    /// Coverage points that hardly one seed in ten thousand reaches. Regression tests must reach them.
    pub const OF_TESTS: &[Mark] = &[
        Mark::LackedNothing,
        Mark::BackendResetInPlace,
        Mark::HomesDeaf,
        Mark::WentOnAfterDenial,
        Mark::Past4Gib,
    ];

    /// The coverage points that `seeds` seeds must reach together.
    pub fn due(seeds: u64) -> impl Iterator<Item = Mark> {
        let rare = |mark: &Mark| Mark::RARE.contains(mark);
        let ever = Mark::ALL.into_iter().filter(|mark| !Mark::OF_TESTS.contains(mark));
        ever.filter(move |mark| seeds >= RARE_SEEDS || !rare(mark))
    }

    /// Looks a coverage point up by name.
    pub fn named(name: &str) -> Option<Mark> {
        Mark::ALL.into_iter().find(|mark| format!("{mark:?}") == name)
    }
}

/// With at least this many seeds, the rare coverage points are required too.
const RARE_SEEDS: u64 = 10_000;

/// How often each coverage point was reached.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Marks(BTreeMap<Mark, u64>);

impl Marks {
    /// Adds `times` to the count of a coverage point.
    pub fn reach(&mut self, mark: Mark, times: u64) {
        if times > 0 {
            *self.0.entry(mark).or_default() += times;
        }
    }

    /// How often a coverage point was reached.
    pub fn count(&self, mark: Mark) -> u64 {
        self.0.get(&mark).copied().unwrap_or(0)
    }

    /// Adds the counters of a process. Called when the process dies or the run ends.
    pub(super) fn collect(&mut self, process: &Process) {
        let stats = process.table.stats();
        self.reach(Mark::Adopted, stats.adopted);
        self.reach(Mark::Veto, stats.vetoed);
        self.reach(Mark::Superseded, stats.superseded);
        self.reach(Mark::GaveWay, stats.gave_way);
        self.reach(Mark::Twin, stats.twins_adopted + stats.twins_kept);
        let told = |count: &AtomicU64| count.load(Ordering::Relaxed);
        self.reach(Mark::Expired, told(&process.told.expired));
        self.reach(Mark::LateDelete, told(&process.told.late));
        self.reach(Mark::SnapshotOverLive, told(&process.told.over_live));
        self.reach(Mark::Snapshot, told(&process.told.snapshots));
        self.reach(Mark::NewReplica, process.share.new_numbers);
        self.reach(Mark::ExpiredTwin, process.young.expired_twins);
        self.reach(Mark::HandedOver, process.share.handed_over());
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Marks) {
        other.0.iter().for_each(|(mark, times)| self.reach(*mark, *times));
    }
}

impl Marks {
    /// Formats all coverage points and their counts as a table.
    pub fn table(&self) -> String {
        let line = |mark: &Mark| format!("{:>22}  {}", format!("{mark:?}"), self.count(*mark));
        Mark::ALL.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    /// Formats the reached coverage points and their counts on one line.
    pub fn reached(&self) -> String {
        let one = |(mark, times): (&Mark, &u64)| format!("{mark:?} {times}");
        format!("reached: {}", self.0.iter().map(one).collect::<Vec<_>>().join(", "))
    }

    /// The coverage points that `seeds` seeds should have reached but did not.
    pub fn missed(&self, seeds: u64) -> Vec<Mark> {
        Mark::due(seeds).filter(|mark| self.count(*mark) == 0).collect()
    }

    /// Describes whether all coverage points required of `seeds` seeds were reached.
    pub fn verdict(&self, seeds: u64) -> String {
        let (missed, due) = (self.missed(seeds), Mark::due(seeds).count());
        let rare = match seeds < RARE_SEEDS {
            true => format!("; {:?} are required from {RARE_SEEDS} seeds on", Mark::RARE),
            false => String::new(),
        };
        match missed.is_empty() {
            true => format!(
                "all coverage points reached ({due} of {} are required{rare})",
                Mark::ALL.len()
            ),
            false => format!("coverage points not reached: {missed:?} ({due} are required{rare})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_points_are_required_with_many_seeds() {
        let mut marks = Marks::default();
        Mark::due(1).for_each(|mark| marks.reach(mark, 1));
        assert!(marks.missed(RARE_SEEDS - 1).is_empty());
        assert!(marks.verdict(RARE_SEEDS - 1).starts_with("all coverage points reached"));
        assert_eq!(marks.missed(RARE_SEEDS), Mark::RARE);
        assert!(marks.verdict(RARE_SEEDS).starts_with("coverage points not reached: ["));
        Mark::RARE.iter().for_each(|mark| marks.reach(*mark, 1));
        assert!(marks.verdict(RARE_SEEDS).starts_with("all coverage points reached"));
        let others = Mark::RARE.len() + Mark::OF_TESTS.len();
        assert_eq!(Marks::default().missed(1).len(), Mark::ALL.len() - others);
    }

    #[test]
    fn coverage_point_is_found_by_name() {
        for mark in Mark::ALL {
            assert_eq!(Mark::named(&format!("{mark:?}")), Some(mark));
        }
        assert_eq!(Mark::named("Nothing"), None);
    }
}
