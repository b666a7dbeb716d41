//! Decides whether a director counts as cut off from its cluster.

/// A director counts as cut off after this long without contact. The value exceeds the 1.5 s that an election takes, so
/// that elections do not move traffic.
const CUT_OFF_MS: u64 = 4_000;

/// A director stops counting as cut off once contact has been restored for this long.
const RECONNECTED_MS: u64 = 1_000;

/// The recent history of one kind of contact.
#[derive(Clone, Debug)]
pub(super) struct Contact {
    since_ms: Option<u64>,
    pub(super) lost_ms: Option<u64>,
    pub(super) cut_off: bool,
}

impl Contact {
    pub(super) fn lost_at(now_ms: u64) -> Contact {
        Contact { since_ms: None, lost_ms: Some(now_ms), cut_off: false }
    }

    pub(super) fn observe(&mut self, now_ms: u64, has_contact: bool) {
        if has_contact {
            self.lost_ms = None;
            let since = *self.since_ms.get_or_insert(now_ms);
            self.cut_off &= now_ms < since + RECONNECTED_MS;
        } else {
            self.since_ms = None;
            let lost = *self.lost_ms.get_or_insert(now_ms);
            self.cut_off |= now_ms >= lost + CUT_OFF_MS;
        }
    }
}
