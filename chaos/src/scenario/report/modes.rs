//! Counts the *eligible* connections by forwarding mode.

use serde::{Deserialize, Serialize};

use crate::lab::modes::{self, FULL_NAT, MODE_VARIANTS};
use crate::workload::record::Record;

/// The eligible connections of one forwarding mode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ModeReport {
    /// The name of the mode, or of a variant of the mode such as `dsr-gre`.
    pub mode: String,
    /// The number of eligible connections.
    pub eligible: u64,
    /// The number of eligible connections that another director had to take over.
    pub taken_over: u64,
    /// The number of eligible connections that were lost.
    pub lost: u64,
}

/// Counts connections by mode. Nothing is reported if all connections use full NAT.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ModeCounts(Vec<ModeReport>);

impl Default for ModeCounts {
    fn default() -> ModeCounts {
        let all = std::iter::once(FULL_NAT).chain(MODE_VARIANTS.iter().map(|variant| variant.name));
        let none =
            |name: &str| ModeReport { mode: name.to_owned(), eligible: 0, taken_over: 0, lost: 0 };
        ModeCounts(all.map(none).collect())
    }
}

impl ModeCounts {
    /// Adds an eligible connection.
    pub fn count(&mut self, record: &Record, taken_over: bool, lost: bool) {
        let (mode, eligible) = (modes::name_for_vip(record.remote.ip()).to_owned(), 1);
        let (taken_over, lost) = (taken_over.into(), lost.into());
        self.add(&[ModeReport { mode, eligible, taken_over, lost }]);
    }

    /// Adds the counts of a step.
    pub fn add(&mut self, others: &[ModeReport]) {
        for other in others {
            for sum in self.0.iter_mut().filter(|sum| sum.mode == other.mode) {
                sum.eligible += other.eligible;
                sum.taken_over += other.taken_over;
                sum.lost += other.lost;
            }
        }
    }

    /// Returns the counts of each mode, full NAT first. Empty if all connections used full NAT.
    pub fn into_reports(self) -> Vec<ModeReport> {
        if self.0.iter().any(|report| report.mode != FULL_NAT && report.eligible > 0) {
            self.0
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::record::{Cohort, Transport};

    fn record(remote: &str) -> Record {
        Record::new(1, Cohort::Echo, Transport::Tcp, remote.parse().unwrap(), 0)
    }

    #[test]
    fn connections_are_counted_by_forwarding_mode_of_their_vip() {
        let mut modes = ModeCounts::default();
        modes.count(&record("203.0.113.10:7001"), true, false);
        assert!(modes.clone().into_reports().is_empty(), "all connections use full NAT");
        modes.count(&record("203.0.113.13:7001"), true, true);
        modes.count(&record("203.0.113.13:7004"), false, false);
        let reports = modes.into_reports();
        let report = |mode| {
            let report = reports.iter().find(|report| report.mode == mode).unwrap();
            (report.eligible, report.taken_over, report.lost)
        };
        assert_eq!(report(FULL_NAT), (1, 1, 0));
        assert_eq!(report("dsr-l2"), (2, 1, 1));
        assert_eq!(report("dnat"), (0, 0, 0));
        let mut sum = ModeCounts::default();
        sum.add(&reports);
        sum.add(&reports);
        assert_eq!(sum.into_reports()[0].eligible, 2);
    }
}
