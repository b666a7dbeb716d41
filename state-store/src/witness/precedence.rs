//! Decides which session a witness keeps when a key that has a copy is registered again.
//!
//! Of two duplicates that are not established, the older one wins. The order of registration cannot decide, because it
//! differs between witnesses. If clocks differ by more than the first SYN retransmission timeout, one second, the
//! client's next segment decides instead.

use holdfast_schema::copies::{CopyTable, SessionCopy};

/// The outcome of a registration.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Outcome {
    /// The session has no duplicate at another director.
    Unique,
    /// The session replaced this duplicate (same key, same opening packet of the client).
    Replaced(SessionCopy),
    /// This duplicate takes precedence, so nothing was changed.
    LostTo(SessionCopy),
}

/// Stores a registered session, unless the key's present copy takes precedence.
pub(super) fn register(copies: &dyn CopyTable, new: &SessionCopy) -> Outcome {
    loop {
        let stored = copies.copy(&new.record.key);
        let expected = stored.as_ref().map(|stored| stored.record.incarnation);
        let (kept, outcome) = match stored {
            None => (new.clone(), Outcome::Unique),
            Some(stored) if expected == Some(new.record.incarnation) => {
                (merged(stored, new), Outcome::Unique)
            }
            Some(stored) => match (are_duplicates(&stored, new), replaces(new, &stored)) {
                (true, true) => (new.clone(), Outcome::Replaced(stored)),
                (true, false) => return Outcome::LostTo(stored),
                (false, true) => (new.clone(), Outcome::Unique),
                (false, false) => return Outcome::Unique,
            },
        };
        if copies.put_copy(&kept, expected) {
            return outcome;
        }
        std::thread::yield_now();
    }
}

fn is_from_owner(copy: &SessionCopy) -> bool {
    copy.record.owner == copy.batch.director
}

fn are_duplicates(a: &SessionCopy, b: &SessionCopy) -> bool {
    a.record.incarnation.isn == b.record.incarnation.isn
        && (a.batch.director, a.batch.boot) != (b.batch.director, b.batch.boot)
}

fn replaces(new: &SessionCopy, stored: &SessionCopy) -> bool {
    // If two directors each opened a session for the same UDP flow, the first registration wins. There is no handshake
    // that would show which session the client uses.
    let is_later = !stored.record.incarnation.is_duplicate_of(&new.record.incarnation)
        && !new.record.flags.established();
    // A registration from a director that does not own the session never decides between duplicates.
    let yields = are_duplicates(stored, new) && (is_later || !is_from_owner(new));
    !yields && new.record.supersedes(&stored.record)
}

/// Merges two registrations of one session. A director that does not own the session can add information that the owner
/// lacks, but the copy stays attributed to the director that registered it before.
fn merged(stored: SessionCopy, new: &SessionCopy) -> SessionCopy {
    let attributed = if is_from_owner(new) { new } else { &stored };
    let mut record = new.record.clone();
    record.merge(&stored.record);
    (record.owner, record.generation) = (attributed.record.owner, attributed.record.generation);
    SessionCopy { record, batch: attributed.batch }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::DirectorId;
    use holdfast_schema::copies::BatchId;
    use holdfast_schema::session::{DirectionState, SessionFlags, SessionRecord};

    use super::*;
    use crate::witness::fixture::{MemoryCopies, record};

    fn from(director: u32, record: &SessionRecord) -> SessionCopy {
        let batch = BatchId { director: DirectorId(director), boot: 1, number: 0 };
        SessionCopy { record: record.clone(), batch }
    }

    fn with(flags: SessionFlags, record: &SessionRecord) -> SessionRecord {
        SessionRecord { flags: record.flags.with(flags), ..record.clone() }
    }

    /// Returns the outcome of the second registration, and the copy that remains.
    fn in_turn(first: &SessionCopy, second: &SessionCopy) -> (Outcome, SessionCopy) {
        let copies = MemoryCopies::default();
        assert_eq!(register(&copies, first), Outcome::Unique);
        (register(&copies, second), copies.copy(&first.record.key).unwrap())
    }

    #[test]
    fn non_owner_registration_merges_without_taking_ownership() {
        let mut denied = from(2, &with(SessionFlags::DENIED, &record(1, 1, 1, 7)));
        denied.record.backend_seen = DirectionState { age_ms: 1, seq: 11, ack: 12 };
        let mut answered = from(1, &with(SessionFlags::BACKEND_ANSWERED, &record(1, 1, 1, 7)));
        answered.record.client.seq = 21;
        let mut both = from(1, &with(SessionFlags::DENIED, &answered.record));
        both.record.backend_seen = denied.record.backend_seen;
        assert_eq!(in_turn(&answered, &denied), (Outcome::Unique, both.clone()));
        assert_eq!(in_turn(&denied, &answered), (Outcome::Unique, both));
    }

    #[test]
    fn adopter_takes_over_the_copy() {
        let adopted = from(2, &SessionRecord { owner: DirectorId(2), ..record(1, 1, 1, 7) });
        assert_eq!(in_turn(&from(1, &record(1, 1, 1, 7)), &adopted).1, adopted);
    }

    #[test]
    fn later_duplicate_loses_unless_established() {
        let (earlier, later) = (from(1, &record(1, 1, 5, 7)), from(2, &record(1, 2, 6, 7)));
        let completed = from(2, &with(SessionFlags::ESTABLISHED, &later.record));
        // The order must not matter, because another witness may receive the registrations in the opposite order.
        for (winner, loser) in [(&earlier, &later), (&completed, &earlier)] {
            assert_eq!(in_turn(winner, loser), (Outcome::LostTo(winner.clone()), winner.clone()));
            assert_eq!(in_turn(loser, winner), (Outcome::Replaced(loser.clone()), winner.clone()));
        }
        let from_non_owner = from(3, &earlier.record);
        assert_eq!(in_turn(&later, &from_non_owner).0, Outcome::LostTo(later));
    }

    #[test]
    fn first_registration_of_udp_flow_wins() {
        let first = from(1, &record(1, 1, 5, 0));
        for stamp in [4, 6] {
            let outcome = in_turn(&first, &from(2, &record(1, 2, stamp, 0))).0;
            assert_eq!(outcome, Outcome::LostTo(first.clone()));
        }
    }

    #[test]
    fn only_newer_incarnation_replaces_copy() {
        let (older, newer) = (from(1, &record(1, 1, 5, 7)), from(2, &record(1, 2, 6, 8)));
        assert_eq!(in_turn(&older, &newer), (Outcome::Unique, newer.clone()));
        assert_eq!(in_turn(&newer, &older), (Outcome::Unique, newer));
    }
}
