//! Grants directors leases on active backends. Within a group, only one backend is leased at a time. This module does
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::cluster::{BackendId, DirectorId, GroupId};

use super::{Claims, LEASE_MS, View};

/// After granting a lease on a backend, a director refuses leases on the group's other backends for this long. The
/// margin over `LEASE_MS` covers clock drift and packets in transit.
const GRANT_MS: u64 = LEASE_MS + 500;

/// The grants to one director.
#[derive(Default)]
struct Grants {
    serial: (u64, u64),
    /// For each group, the leased backend and the time at which the grant expires.
    groups: BTreeMap<GroupId, (BackendId, u64)>,
}

pub(super) struct Grantor {
    directors: BTreeMap<DirectorId, Grants>,
    /// The time at which the grants of this director's previous run have expired.
    ready_ms: u64,
}

impl Grantor {
    pub fn new(now_ms: u64) -> Grantor {
        Grantor { directors: BTreeMap::new(), ready_ms: now_ms + GRANT_MS }
    }

    /// Notes that this director has had no previous run, and so has forgotten no grants.
    pub fn note_first_run(&mut self) {
        self.ready_ms = 0;
    }

    /// Handles a director's request for leases on active backends. Releases the leases that the director no longer
    /// claims, and returns the groups for which a lease is granted.
    pub fn respond(
        &mut self,
        view: &View,
        from: DirectorId,
        claims: &Claims,
        now_ms: u64,
    ) -> BTreeSet<GroupId> {
        for (director, grants) in &mut self.directors {
            // Drop expired grants, and the unlimited grants of removed directors. By removing a director, the operator
            // asserts that it has stopped forwarding.
            let is_member = view.members.contains(director);
            grants.groups.retain(|_, (_, until_ms)| {
                now_ms < *until_ms && (is_member || *until_ms < u64::MAX)
            });
        }
        let grants = self.directors.entry(from).or_default();
        if claims.serial <= grants.serial {
            return BTreeSet::new();
        }
        grants.serial = claims.serial;
        grants.groups.retain(|group, (backend, _)| claims.backends.get(group) == Some(backend));
        // After a start, wait until the grants of this director's previous run have expired. Unlimited leases need no
        // wait: they require a grant from every director, including any director that holds a conflicting lease.
        let may_grant = (view.members.contains(&from) || view.newcomer == Some(from))
            && if claims.unlimited { view.is_unanimous() } else { now_ms >= self.ready_ms };
        let until_ms = if claims.unlimited { u64::MAX } else { now_ms + GRANT_MS };
        let mut granted = BTreeSet::new();
        for (group, backend) in claims.backends.iter().filter(|_| may_grant) {
            let mut existing =
                self.directors.values().filter_map(|grants| grants.groups.get(group));
            if view.selected.get(group) == Some(backend)
                && existing.all(|(other, _)| other == backend)
            {
                self.directors.entry(from).or_default().groups.insert(*group, (*backend, until_ms));
                granted.insert(*group);
            }
        }
        granted
    }
}
