//! Decides when the cluster switches to a newer format. Each member announces the newest format that its software
//! release can read.

use std::collections::BTreeMap;

use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::format::Format;

/// The cluster switches to a newer format only after all members have announced that format for this many milliseconds.
/// To roll a director back to the previous release, an operator has to stop the director first. A stopped director
/// announces no format, so the switch is postponed.
const SWITCH_DELAY_MS: u64 = 60_000;

/// Tracks the newest format that each member can read, and the time at which the member began to announce that format.
pub struct FormatSwitch {
    announced: BTreeMap<DirectorId, (Format, u64)>,
    delay_ms: u64,
}

impl Default for FormatSwitch {
    fn default() -> Self {
        FormatSwitch::with_delay(SWITCH_DELAY_MS)
    }
}

impl FormatSwitch {
    /// Creates a tracker that waits for `delay_ms` before a switch, instead of the default of one minute.
    pub fn with_delay(delay_ms: u64) -> FormatSwitch {
        FormatSwitch { announced: BTreeMap::new(), delay_ms }
    }

    /// Records the format that each member currently announces. `readable_format` returns that format, or `None` for a
    /// member whose heartbeats do not arrive. `now_ms` is from a monotonic clock.
    pub fn observe(
        &mut self,
        cluster: &ClusterState,
        now_ms: u64,
        readable_format: impl Fn(DirectorId) -> Option<Format>,
    ) {
        self.announced.retain(|id, _| cluster.members.contains_key(id));
        for id in cluster.members.keys() {
            match readable_format(*id) {
                Some(format) => {
                    let known = self.announced.entry(*id).or_insert((format, now_ms));
                    if known.0 != format {
                        *known = (format, now_ms);
                    }
                }
                None => {
                    self.announced.remove(id);
                }
            }
        }
    }

    /// The format to switch to now, if all members have been able to read it for long enough.
    pub fn due(&self, cluster: &ClusterState, now_ms: u64) -> Option<Format> {
        let mut oldest = Format::NEWEST;
        for id in cluster.control_members().map(|member| &member.id) {
            let (format, since_ms) = self.announced.get(id)?;
            if now_ms < since_ms + self.delay_ms {
                return None;
            }
            oldest = oldest.min(*format);
        }
        (oldest > cluster.format).then_some(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::tests::Cluster;

    #[test]
    fn format_switches_one_minute_after_all_members_support_it() {
        let mut cluster = Cluster::of(3).record.cluster;
        cluster.format = Format::FIRST;
        let all = |_| Some(Format::SECOND);
        let mut switch = FormatSwitch::default();
        switch.observe(&cluster, 0, |id| {
            Some(if id.0 == 3 { Format::FIRST } else { Format::SECOND })
        });
        assert_eq!(switch.due(&cluster, 70_000), None, "d3 runs the previous release");
        switch.observe(&cluster, 100_000, all);
        assert_eq!(switch.due(&cluster, 159_999), None);
        assert_eq!(switch.due(&cluster, 160_000), Some(Format::SECOND));

        switch.observe(&cluster, 160_000, |id| (id.0 != 2).then_some(Format::SECOND));
        assert_eq!(switch.due(&cluster, 300_000), None, "d2 sends no heartbeats");
        switch.observe(&cluster, 300_000, all);
        assert_eq!(
            switch.due(&cluster, 359_999),
            None,
            "d2 may have restarted with another release"
        );
        assert_eq!(switch.due(&cluster, 360_000), Some(Format::SECOND));
        cluster.format = Format::SECOND;
        assert_eq!(switch.due(&cluster, 360_000), None);
    }

    #[test]
    fn cluster_never_switches_beyond_newest_known_format() {
        let mut cluster = Cluster::of(2).record.cluster;
        cluster.format = Format::FIRST;
        let mut switch = FormatSwitch::default();
        switch.observe(&cluster, 0, |_| Some(Format(99)));
        assert_eq!(switch.due(&cluster, 60_000), Some(Format::NEWEST));
    }
}
