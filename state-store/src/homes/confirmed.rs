//! Decides when a witness's "no such session" is authoritative.
//!
//! An owner numbers the batches that it sends to each witness. A batch also carries the number of the batch that began
//! the owner's last full resync. A witness that has missed no batch since that one, and has received a batch recently,
//! has all of the owner's young sessions that it is a witness for. Its denials are authoritative when this holds for
//! every live owner.

use std::collections::BTreeMap;

use holdfast_schema::cluster::DirectorId;

/// Delay (ms) between the last owner's confirmation and authority. It allows for two batches of registrations, so that
/// those that were in flight at the confirmation have arrived.
pub const SETTLING_MS: u64 = 10;

/// How long (ms) an owner may be silent: three times [`super::saying::BEAT_MS`]. An owner that is silent for longer may
/// have sessions that this witness has not received.
pub const HEARD_MS: u64 = 150;

/// The header of a batch of registrations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heading {
    /// The owner's boot count. Batches from an earlier boot confirm nothing.
    pub incarnation: u64,
    /// The owner's current membership epoch.
    pub epoch: u64,
    /// Sequence number of the batch, counted from 0 for each pair of owner and witness.
    pub number: u64,
    /// A witness that has received every batch from this number on is in sync with the owner.
    pub told: Option<u64>,
}

/// The state of the batch sequence from one owner.
#[derive(Clone, Copy, Debug, Default)]
struct Owner {
    incarnation: u64,
    /// The number the next batch must have.
    next: u64,
    /// Every batch from this number on has been received.
    unbroken: u64,
    /// The epoch for which the witness is in sync with this owner, and since when (ms).
    complete: Option<(u64, u64)>,
    heard_ms: u64,
}

/// Confirmations of all owners.
#[derive(Debug, Default)]
pub struct Confirmed {
    owners: BTreeMap<DirectorId, Owner>,
}

impl Confirmed {
    /// Records a batch from an owner. Returns `Some(n)` if the owner must do a full resync because a batch before
    /// number `n` was missed.
    pub fn batch(&mut self, now_ms: u64, owner: DirectorId, heading: &Heading) -> Option<u64> {
        let said = self.owners.entry(owner).or_default();
        if heading.incarnation > said.incarnation {
            *said = Owner { incarnation: heading.incarnation, ..Owner::default() };
        }
        // Ignore late batches from another connection or an earlier boot. The gap has been detected already.
        if heading.incarnation < said.incarnation || heading.number < said.next {
            return None;
        }
        if heading.number > said.next {
            said.unbroken = heading.number;
            said.complete = None;
        }
        said.next = heading.number + 1;
        said.heard_ms = now_ms;
        match heading.told {
            Some(since) if since >= said.unbroken => {
                if said.complete.is_none_or(|(epoch, _)| epoch != heading.epoch) {
                    said.complete = Some((heading.epoch, now_ms));
                }
                None
            }
            Some(_) => {
                said.complete = None;
                Some(said.unbroken)
            }
            None => {
                said.complete = None;
                None
            }
        }
    }

    /// Whether this witness's denials are authoritative in `epoch`. `live` lists the other live directors and their
    /// boot counts.
    pub fn has_authority(
        &self,
        now_ms: u64,
        epoch: u64,
        live: impl IntoIterator<Item = (DirectorId, u64)>,
    ) -> bool {
        live.into_iter().all(|(owner, incarnation)| {
            self.owners.get(&owner).is_some_and(|said| {
                said.incarnation == incarnation
                    && now_ms <= said.heard_ms + HEARD_MS
                    && said.complete.is_some_and(|(complete, since_ms)| {
                        complete == epoch && now_ms >= since_ms + SETTLING_MS
                    })
            })
        })
    }

    /// Forgets owners that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(DirectorId) -> bool) {
        self.owners.retain(|owner, _| is_member(*owner));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: DirectorId = DirectorId(1);
    const B: DirectorId = DirectorId(2);

    fn heading(number: u64, told: Option<u64>) -> Heading {
        Heading { incarnation: 1, epoch: 4, number, told }
    }

    fn may_deny(confirmed: &Confirmed, now_ms: u64, epoch: u64) -> bool {
        confirmed.has_authority(now_ms, epoch, [(A, 1), (B, 1)])
    }

    #[test]
    fn authority_needs_all_owners_and_settling_time() {
        let mut home = Confirmed::default();
        assert_eq!(home.batch(100, A, &heading(0, Some(0))), None);
        assert_eq!(home.batch(100, B, &heading(0, None)), None);
        assert!(!may_deny(&home, 120, 4), "B's resync is incomplete");
        home.batch(130, B, &heading(1, Some(0)));
        assert!(!may_deny(&home, 130 + SETTLING_MS - 1, 4));
        assert!(may_deny(&home, 130 + SETTLING_MS, 4));
        assert!(!may_deny(&home, 150, 5), "another epoch");
        assert!(!home.has_authority(150, 4, [(A, 2), (B, 1)]), "A has restarted");
    }

    #[test]
    fn silent_owner_suspends_authority() {
        let mut home = Confirmed::default();
        home.batch(0, A, &heading(0, Some(0)));
        assert!(home.has_authority(HEARD_MS, 4, [(A, 1)]));
        assert!(!home.has_authority(HEARD_MS + 1, 4, [(A, 1)]));
        home.batch(HEARD_MS + 5, A, &heading(1, Some(0)));
        assert!(home.has_authority(HEARD_MS + 5, 4, [(A, 1)]), "nothing was missed");
    }

    #[test]
    fn gap_suspends_authority_until_full_resync() {
        let mut home = Confirmed::default();
        assert_eq!(home.batch(0, A, &heading(0, Some(0))), None);
        assert_eq!(home.batch(20, A, &heading(1, Some(0))), None);
        assert!(home.has_authority(50, 4, [(A, 1)]));
        assert_eq!(home.batch(60, A, &heading(3, Some(0))), Some(3), "2 was lost");
        assert!(!home.has_authority(60, 4, [(A, 1)]));
        assert_eq!(
            home.batch(61, A, &heading(4, Some(0))),
            Some(3),
            "the request repeats until the resync starts"
        );
        assert_eq!(home.batch(62, A, &heading(5, None)), None, "the resync is in progress");
        assert_eq!(home.batch(63, A, &heading(6, Some(5))), None);
        assert!(home.has_authority(63 + SETTLING_MS, 4, [(A, 1)]));
        // Another batch is lost during the resync.
        assert_eq!(home.batch(64, A, &heading(9, Some(7))), Some(9));
    }

    #[test]
    fn witness_starting_mid_sequence_requests_resync() {
        let mut home = Confirmed::default();
        assert_eq!(home.batch(0, A, &heading(7, Some(0))), Some(7));
        assert_eq!(home.batch(1, A, &heading(6, Some(0))), None, "a late batch is ignored");
        assert!(!home.has_authority(20, 4, [(A, 1)]));
    }

    #[test]
    fn batches_from_earlier_boot_are_ignored() {
        let mut home = Confirmed::default();
        home.batch(0, A, &Heading { incarnation: 2, ..heading(0, Some(0)) });
        assert_eq!(home.batch(1, A, &heading(8, Some(9))), None);
        assert!(home.has_authority(20, 4, [(A, 2)]));
        home.batch(21, A, &Heading { incarnation: 3, ..heading(0, None) });
        assert!(!home.has_authority(22, 4, [(A, 2)]));
    }
}
