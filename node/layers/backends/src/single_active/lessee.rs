//! Claims the selected backend of each `single-active` group. A claim becomes a lease once a majority of directors has
//! granted it. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_director::tables::{Lease, Leases};
use holdfast_schema::cluster::{BackendId, DirectorId, GroupId};

use super::{Claims, LEASE_MS, View};

/// The time allowed for packets in flight to reach the previously active backend.
const TRANSIT_MS: u64 = 100;

enum Stage {
    /// Too few directors have granted the claim.
    Waiting,
    Held(Arc<Lease>),
    /// Workers have stopped forwarding. The fast lane stops once forwarding tables built from lease version `version`
    /// are installed.
    Revoked {
        version: u64,
    },
    /// All forwarding to the backend has stopped. The claim will be released at `release_ms`.
    Stopped {
        release_ms: u64,
    },
}

struct LeaseClaim {
    backend: BackendId,
    /// The serial of the last request before this claim. Responses to that request and to earlier ones concern grants
    /// that have since been released.
    after: (u64, u64),
    /// The expiry time of each director's grant.
    grants: BTreeMap<DirectorId, u64>,
    /// The time at which the claim no longer has valid grants from a majority of the directors.
    until_ms: u64,
    stage: Stage,
}

#[derive(Default)]
pub(super) struct Lessee {
    claims: BTreeMap<GroupId, LeaseClaim>,
    serial: (u64, u64),
    /// The serial number of the last request that asked for time-limited grants.
    last_limited: (u64, u64),
    /// Increases with each change of [`Lessee::leases`].
    pub version: u64,
    /// The value that `version` had when the current forwarding tables were built.
    pub installed: u64,
}

impl Lessee {
    /// Advances the claims after any change, or after time has passed.
    pub fn step(&mut self, view: &View, now_ms: u64) {
        // A grant may last indefinitely only if a majority consists of all directors, as in a pair. Otherwise cap it at
        // `LEASE_MS` from now, so that an existing lease gets a time limit when a third director joins.
        let latest_ms = if view.is_unanimous() { u64::MAX } else { now_ms + LEASE_MS };
        self.claims.retain(|group, claim| {
            claim.grants.retain(|director, _| view.members.contains(director));
            claim.grants.values_mut().for_each(|end| *end = latest_ms.min(*end));
            let mut ends: Vec<u64> = claim.grants.values().copied().collect();
            ends.sort_unstable();
            let granted_ms = ends.into_iter().nth_back(view.members.len() / 2).unwrap_or(0);
            claim.until_ms = claim.until_ms.max(granted_ms).min(latest_ms);
            let is_selected = view.selected.get(group) == Some(&claim.backend);
            let is_valid = is_selected && now_ms < claim.until_ms;
            match &claim.stage {
                Stage::Waiting if is_valid => {
                    self.version += 1;
                    claim.stage = Stage::Held(Lease::new(claim.backend, now_ms, claim.until_ms));
                }
                Stage::Waiting => return is_selected,
                Stage::Held(lease) if is_valid => lease.set_end(claim.until_ms),
                Stage::Held(lease) => {
                    lease.set_end(0);
                    self.version += 1;
                    claim.stage = Stage::Revoked { version: self.version };
                }
                Stage::Revoked { version } if self.installed < *version => {}
                Stage::Revoked { .. } => {
                    claim.stage = Stage::Stopped { release_ms: now_ms + TRANSIT_MS }
                }
                Stage::Stopped { release_ms } => return now_ms < *release_ms,
            }
            true
        });
        for (&group, &backend) in &view.selected {
            let (after, grants) = (self.serial, BTreeMap::new());
            self.claims.entry(group).or_insert(LeaseClaim {
                backend,
                after,
                grants,
                until_ms: 0,
                stage: Stage::Waiting,
            });
        }
    }

    /// The next request to all directors. Call [`Lessee::step`] with the same view first.
    pub fn request(&mut self, view: &View, boot_count: u64) -> Claims {
        self.serial = (boot_count, self.serial.1 + 1);
        if !view.is_unanimous() {
            self.last_limited = self.serial;
        }
        let backends = self.claims.iter().map(|(group, claim)| (*group, claim.backend)).collect();
        Claims { serial: self.serial, backends, unlimited: view.is_unanimous() }
    }

    /// Records the response to a request. The grants' lifetime starts at `sent_ms`, so a delayed response cannot extend
    /// a lease.
    pub fn record(
        &mut self,
        from: DirectorId,
        (request, sent_ms): (&Claims, u64),
        granted: &BTreeSet<GroupId>,
    ) {
        // A request for time-limited grants may replace earlier unlimited grants. Therefore treat these grants as
        // unlimited only if `request` is newer than the last time-limited request.
        let is_unlimited = request.serial > self.last_limited;
        let until_ms = if is_unlimited { u64::MAX } else { sent_ms + LEASE_MS };
        for (group, claim) in &mut self.claims {
            if granted.contains(group) && request.serial > claim.after {
                let end = claim.grants.entry(from).or_default();
                *end = until_ms.max(*end);
            }
        }
    }

    pub fn leases(&self) -> Leases {
        let held = self.claims.iter().filter_map(|(group, claim)| match &claim.stage {
            Stage::Held(lease) => Some((*group, lease.clone())),
            _ => None,
        });
        held.collect()
    }

    /// The earliest expiry time among the leases that the fast lane may still be using.
    pub fn fast_lane_limit_ms(&self) -> u64 {
        let in_use = self
            .claims
            .values()
            .filter(|c| matches!(c.stage, Stage::Held(_) | Stage::Revoked { .. }));
        in_use.map(|claim| claim.until_ms).min().unwrap_or(u64::MAX)
    }

    pub fn has_claims(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Whether every claim has become a lease.
    pub fn is_steady(&self) -> bool {
        self.claims.values().all(|claim| matches!(claim.stage, Stage::Held(_)))
    }

    /// Whether `director` has granted this director's pending claim for a group.
    pub fn has_grant(&self, group: GroupId, director: DirectorId, now_ms: u64) -> bool {
        let waiting = self.claims.get(&group).filter(|claim| matches!(claim.stage, Stage::Waiting));
        waiting.and_then(|claim| claim.grants.get(&director)).is_some_and(|end| now_ms < *end)
    }
}
