//! Decides when the cluster switches to a newer format. Each member announces the newest format that its software
//! release can read.

use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::format::Format;

/// How long an upgrade can be undone, unless the operator or a change asks for the switch.
const UNDO_MS: u64 = 7 * 86_400_000;

/// What a member has reported about formats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// The newest format that the member can read.
    pub reads: Format,
    /// Whether an operator has set a hold on the member.
    pub holds: bool,
}

/// The reason why a member prevents the switch to [`Format::OLDEST_SERVED`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// The member has not reported recently.
    Silent,
    /// The member cannot read the format.
    TooOld,
    /// An operator has set a hold on the member.
    Hold,
}

/// Whether a daemon may serve its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Gate {
    /// The daemon may serve.
    Open,
    /// The daemon must first switch the cluster to [`Format::OLDEST_SERVED`].
    Switch,
    /// These members prevent that switch.
    Closed(Vec<(DirectorId, Obstacle)>),
}

/// Decides whether a daemon may serve. Until it may, it runs only the store and the admin API, so no other code handles
/// older formats. `report` returns `None` for a member that has not reported recently.
pub fn gate(cluster: &ClusterState, report: impl Fn(DirectorId) -> Option<Report>) -> Gate {
    if cluster.format.is_served() {
        return Gate::Open;
    }
    let mut obstacles = Vec::new();
    for member in cluster.control_members() {
        let obstacle = match report(member.id) {
            None => Obstacle::Silent,
            Some(report) if !report.reads.is_served() => Obstacle::TooOld,
            Some(report) if report.holds => Obstacle::Hold,
            Some(_) => continue,
        };
        obstacles.push((member.id, obstacle));
    }
    if obstacles.is_empty() { Gate::Switch } else { Gate::Closed(obstacles) }
}

/// The newest format that all members can read, if it is newer than the cluster's. `readable_format` returns `None` for
/// a member that has not reported recently, and the result is then an error.
pub fn readable_by_all(
    cluster: &ClusterState,
    readable_format: impl Fn(DirectorId) -> Option<Format>,
) -> Result<Option<Format>, DirectorId> {
    let reports =
        || cluster.control_members().map(|member| readable_format(member.id).ok_or(member.id));
    let oldest = reports().flatten().fold(Format::NEWEST, Format::min);
    match reports().find_map(Result::err) {
        _ if oldest <= cluster.format => Ok(None),
        Some(silent) => Err(silent),
        None => Ok(Some(oldest)),
    }
}

/// Measures how long all members have been able to read a newer format. The time does not count while a member is
/// silent, and begins again when a member is downgraded.
#[derive(Default)]
pub struct FormatSwitch {
    /// The time so far.
    pub waited_ms: u64,
    /// The format, and the time of the last observation of it.
    readable: Option<(Format, u64)>,
    delay_ms: Option<u64>,
}

impl FormatSwitch {
    /// Creates a tracker that waits for `delay_ms` before a switch.
    pub fn with_delay(delay_ms: u64) -> FormatSwitch {
        FormatSwitch { delay_ms: Some(delay_ms), ..FormatSwitch::default() }
    }

    /// Records the result of [`readable_by_all`]. `now_ms` is from a monotonic clock.
    pub fn observe(&mut self, now_ms: u64, readable: Result<Option<Format>, DirectorId>) {
        match (readable, self.readable) {
            (Ok(None), _) => self.waited_ms = 0,
            (Ok(Some(_)), Some((_, since_ms))) => self.waited_ms += now_ms - since_ms,
            _ => {}
        }
        self.readable = readable.ok().flatten().map(|format| (format, now_ms));
    }

    /// The time until the switch, if all members keep reporting.
    pub fn remaining_ms(&self) -> u64 {
        self.delay_ms.unwrap_or(UNDO_MS).saturating_sub(self.waited_ms)
    }

    /// The format to switch to now, if all members have been able to read it for long enough.
    pub fn due(&self) -> Option<Format> {
        self.readable.map(|(format, _)| format).filter(|_| self.remaining_ms() == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::Cluster;

    fn cluster(format: Format) -> ClusterState {
        ClusterState { format, ..Cluster::of(3).record.cluster }
    }

    #[test]
    fn format_switches_after_seven_days_without_a_downgrade() {
        let (cluster, mut switch) = (cluster(Format::OLDEST_SERVED), FormatSwitch::default());
        let mut due = |now_ms, third: Option<Format>| {
            let reports = |id: DirectorId| if id.0 == 3 { third } else { Some(Format::NEWEST) };
            switch.observe(now_ms, readable_by_all(&cluster, reports));
            switch.due()
        };
        let (old, new) = (Some(Format::OLDEST_SERVED), Some(Format::NEWEST));
        for (now_ms, third) in
            [(0, new), (UNDO_MS - 1, new), (UNDO_MS, old), (UNDO_MS, new), (2 * UNDO_MS - 1, new)]
        {
            assert_eq!(due(now_ms, third), None, "{now_ms}");
        }
        assert_eq!([due(3 * UNDO_MS, None), due(4 * UNDO_MS, new)], [None; 2], "d3 was silent");
        assert_eq!(due(4 * UNDO_MS + 1, new), new);
    }

    #[test]
    fn gate_switches_an_old_format_unless_a_member_prevents_it() {
        let able = Report { reads: Format::OLDEST_SERVED, holds: false };
        let too_old = Report { reads: Format(Format::OLDEST_SERVED.0 - 1), ..able };
        let held = Report { holds: true, ..able };
        let decide =
            |format, third| gate(&cluster(format), |id| if id.0 == 3 { third } else { Some(able) });
        for format in (1..Format::OLDEST_SERVED.0).map(Format) {
            assert_eq!(decide(format, Some(able)), Gate::Switch);
            for (third, obstacle) in [
                (None, Obstacle::Silent),
                (Some(too_old), Obstacle::TooOld),
                (Some(held), Obstacle::Hold),
            ] {
                assert_eq!(decide(format, third), Gate::Closed(vec![(DirectorId(3), obstacle)]));
                assert_eq!(decide(Format::OLDEST_SERVED, third), Gate::Open);
            }
        }
    }

    #[test]
    fn tie_breaker_must_read_the_format_too() {
        let mut cluster = cluster(Format::OLDEST_SERVED);
        cluster.extensions.tie_breaker = cluster.members.remove(&DirectorId(3));
        let with_third = |third| {
            readable_by_all(&cluster, |id| Some(if id.0 == 3 { third } else { Format(99) }))
        };
        assert_eq!(
            [with_third(Format::OLDEST_SERVED), with_third(Format(99))],
            [Ok(None), Ok(Some(Format::NEWEST))]
        );
    }
}
