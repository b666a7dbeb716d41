//! Records the claims of SYN cookies, so that a cookie opens only one session in the cluster. This module does no I/O.
//!
//! A ledger is *complete* if it is certain to hold every unexpired claim that its director has voted on. A restarted
//! director has an empty ledger, and *recovers* by copying the ledgers of all other members. If one of those members
//! has lost claims too, the director makes all cookies expire instead.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use holdfast_director::core::tuning::{CLAIM_NS, PATIENCE_NS};
use holdfast_node_cluster::summary::Summary;
use holdfast_schema::cluster::{ClusterState, DirectorId};
use serde::{Deserialize, Serialize};

use super::claims::{Claimant, Purpose, Vote};
use super::rotation::{EPOCH_MS, Rotation};

/// The minimum time for which a ledger keeps a claim. The cookie has expired by then.
const RETENTION_MS: u64 = 2 * EPOCH_MS;

/// The number of claims in one of a ledger's two generations. It suffices for 30,000 claims a second. At a higher rate,
/// the oldest claims are forgotten early.
const GENERATION_CAPACITY: usize = 1_800_000;

/// The maximum number of claims in a `LedgerCopy`. The copy must fit into one message.
const COPY_CAPACITY: usize = 500_000;

/// The age after which a claim can be assumed to be decided, even with the longest supported round-trip time.
const DECIDED_MS: u64 = PATIENCE_NS / 1_000_000;

/// The longest time for which a claim is in progress.
const CLAIM_MS: u64 = CLAIM_NS / 1_000_000;

/// The reply to a request for a ledger.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LedgerCopy {
    /// The fingerprints of the claimed cookies.
    Claims(Vec<u64>),
    /// The replying director's own ledger has lost claims.
    Incomplete,
    /// The claims do not fit into a message.
    TooLarge,
}

/// The state of an incomplete ledger while it copies claims from the other directors.
#[derive(Default)]
struct Recovery {
    /// After this time, missing claims no longer matter, because their cookies have expired.
    until_ms: Option<u64>,
    /// Whether this director may have lost claims that it once recorded. This is false at its first start, although its
    /// ledger then lacks the cluster's earlier claims.
    has_lost_claims: bool,
    copied: BTreeSet<DirectorId>,
    was_refused: bool,
    is_too_large: bool,
    /// The time to which this director advanced the cookie clock, if it had to make all cookies expire.
    skipped_to_ms: Option<u64>,
}

/// The state of a claimed cookie.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Reserved(Claimant),
    Committed(Claimant),
    /// The cookie was spent without a reservation.
    Spent(Claimant),
    /// Copied from another director's ledger, in which the cookie is spent or committed.
    Copied,
}

/// The time of a claim, and its result.
type Entry = (u64, Use);

/// The claims that a director has made, received or copied.
pub struct Ledger {
    current: HashMap<u64, Entry>,
    previous: HashMap<u64, Entry>,
    current_since_ms: u64,
    recovery: Option<Recovery>,
    /// The control group's generation and the membership epoch at the last review.
    reviewed: Option<(u32, u64)>,
    me: DirectorId,
}

impl Recovery {
    fn new(has_lost_claims: bool) -> Option<Recovery> {
        Some(Recovery { has_lost_claims, ..Recovery::default() })
    }
}

impl Ledger {
    /// The ledger of a starting process.
    pub fn new(now_ms: u64, boot_count: u64) -> Ledger {
        Ledger {
            current: HashMap::new(),
            previous: HashMap::new(),
            current_since_ms: now_ms,
            recovery: Recovery::new(boot_count > 1),
            reviewed: None,
            me: DirectorId::default(),
        }
    }

    /// Whether to report this ledger as incomplete, so that the other directors do not rely on this director's votes.
    pub fn lacks_claims(&self) -> bool {
        self.recovery.is_some()
    }

    /// Records a claim and returns the vote on it. A repeated request does not conflict with its own earlier entry.
    pub fn claim(&mut self, cookie: u64, by: Claimant, purpose: Purpose, now_ms: u64) -> Vote {
        let new = match purpose {
            Purpose::Reserve | Purpose::TakeOver => Use::Reserved(by),
            Purpose::Commit(session) => Use::Committed(session),
            Purpose::Spend => Use::Spent(by),
        };
        let entry = self.current.get(&cookie).or_else(|| self.previous.get(&cookie));
        let first = if self.recovery.is_none() { Vote::First } else { Vote::FirstSinceStart };
        let (vote, new) = match (entry.copied().filter(|(_, old)| *old != new), new) {
            (None, _) | (Some((_, Use::Reserved(_))), Use::Committed(_)) => (first, new),
            (Some((_, Use::Copied)), Use::Committed(_)) => return Vote::FirstSinceStart,
            // Accept a commit even though the cookie is already spent, if the session's own creator spent it. This
            // happens if the session was opened before the cluster began to reserve cookies.
            (Some((_, Use::Spent(by))), Use::Committed(of)) if by.0 == of.0 => (first, new),
            // Vote `Contested` instead of `Spent`, because the rival claim in this ledger may have won only a minority
            // of the arbiters.
            (Some(_), Use::Committed(_)) => return Vote::Contested,
            // An entry with a time in the future was just copied from another ledger. Do not treat that entry as a
            // rival, because the other ledger may have recorded the same claim that is being voted on here.
            (Some((at_ms, old)), _) if now_ms < at_ms => (Vote::FirstSinceStart, old),
            (Some((at_ms, _)), _) if now_ms < at_ms + DECIDED_MS => return Vote::Contested,
            // This director made the reservation and is still running, so no other director may take it over.
            (Some((_, Use::Reserved(by))), _) if by.0 == self.me => return Vote::Spent,
            (Some((_, Use::Reserved(_))), _) if purpose == Purpose::TakeOver => (first, new),
            (Some((_, Use::Reserved(_))), _) => return Vote::Reserved,
            (Some(_), _) => return Vote::Spent,
        };
        self.expire(now_ms);
        self.current.insert(cookie, (now_ms, new));
        vote
    }

    /// Whether this many further claims fit without resizing the ledger's hash table. Resizing can take milliseconds.
    pub fn has_room(&self, claims: usize) -> bool {
        self.current.len() + claims <= self.current.capacity()
    }

    /// Removes a claim that was not granted.
    pub fn withdraw(&mut self, cookie: u64, by: Claimant) {
        let own = [Use::Reserved(by), Use::Spent(by)];
        for claims in [&mut self.current, &mut self.previous] {
            if claims.get(&cookie).is_some_and(|entry| own.contains(&entry.1)) {
                claims.remove(&cookie);
            }
        }
    }

    fn expire(&mut self, now_ms: u64) {
        if now_ms >= self.current_since_ms + RETENTION_MS
            || self.current.len() >= GENERATION_CAPACITY
        {
            (self.previous, self.current_since_ms) = (std::mem::take(&mut self.current), now_ms);
        }
    }

    /// Copies the spent cookies that are still valid, for another director.
    pub fn copy(&self, now_ms: u64) -> LedgerCopy {
        if self.recovery.as_ref().is_some_and(|recovery| recovery.has_lost_claims) {
            return LedgerCopy::Incomplete;
        }
        let recent = self.current.iter().chain(&self.previous);
        let recent = recent.filter(|(_, (at_ms, state))| {
            now_ms < *at_ms + RETENTION_MS && !matches!(state, Use::Reserved(_))
        });
        let claims: Vec<_> = recent.map(|(cookie, _)| *cookie).take(COPY_CAPACITY + 1).collect();
        if claims.len() > COPY_CAPACITY { LedgerCopy::TooLarge } else { LedgerCopy::Claims(claims) }
    }

    /// Merges a copy of another director's ledger. Returns whether this changed the state of the recovery.
    pub fn merge(&mut self, now_ms: u64, from: DirectorId, copy: LedgerCopy) -> bool {
        let Some(recovery) = &mut self.recovery else { return false };
        match copy {
            LedgerCopy::Claims(claims)
                if self.current.len() + claims.len() < GENERATION_CAPACITY =>
            {
                for cookie in claims {
                    // Mark an existing entry as `Copied` too. The other ledger may hold a different claim of this
                    // cookie, so the entry must remain even if the local claim is withdrawn.
                    self.current.entry(cookie).or_insert((now_ms + CLAIM_MS, Use::Copied)).1 =
                        Use::Copied;
                }
                recovery.copied.insert(from)
            }
            LedgerCopy::Incomplete => !std::mem::replace(&mut recovery.was_refused, true),
            _ => !std::mem::replace(&mut recovery.is_too_large, true),
        }
    }

    /// Frees expired claims, and advances the recovery. Returns the director whose ledger is needed next.
    pub fn review(
        &mut self,
        now_ms: u64,
        (cluster, me): (&ClusterState, DirectorId),
        rotation: &mut Rotation,
        summary: impl Fn(DirectorId) -> Option<Arc<Summary>>,
    ) -> Option<DirectorId> {
        self.expire(now_ms);
        self.me = me;
        // In a pair, the other director grants claims alone while this one is declared down, so this ledger must be
        // recovered again. The same applies if this director missed a membership epoch, because it may have been
        // declared down in that epoch.
        let (generation, epoch) = (cluster.control.generation, cluster.membership_epoch);
        let is_down = cluster.members.get(&me).is_none_or(|member| member.down);
        let has_gap = (self.reviewed.replace((generation, epoch)))
            .is_some_and(|before| generation != before.0 || epoch > before.1 + 1);
        if cluster.members.len() == 2 && (is_down || has_gap) {
            self.recovery = Recovery::new(true);
        }
        let recovery = self.recovery.as_mut()?;
        let until_ms = *recovery.until_ms.get_or_insert(now_ms + RETENTION_MS);
        let others = cluster.members.keys().copied().filter(|id| *id != me);
        let source = others.clone().find(|id| !recovery.copied.contains(id));
        let clocks: Option<Vec<_>> = others.map(|id| summary(id)?.cookie_clock).collect();
        let slowest_ms = clocks.and_then(|all| all.iter().map(|clock| clock.elapsed_ms).min());
        let have_expired = now_ms >= until_ms
            || recovery.skipped_to_ms.is_some_and(|ms| slowest_ms >= Some(ms + CLAIM_MS));
        if source.is_none() || have_expired {
            self.recovery = None;
            return None;
        }
        slowest_ms.filter(|_| !(is_down || recovery.is_too_large))?;
        if recovery.was_refused && recovery.has_lost_claims {
            recovery.skipped_to_ms.get_or_insert_with(|| rotation.skip(now_ms, RETENTION_MS));
        }
        source
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use Purpose::{Commit, Reserve, Spend, TakeOver};
    use Vote::{Contested, First, FirstSinceStart, Reserved, Spent};
    use holdfast_node_cluster::summary::CookieClock;
    use holdfast_node_fixture as fixture;

    use super::*;

    impl Ledger {
        /// Votes on a claim that differs from all earlier ones.
        fn spend(&mut self, cookie: u64, now_ms: u64) -> Vote {
            static LAST_ID: AtomicU64 = AtomicU64::new(0);
            let by = (DirectorId(3), LAST_ID.fetch_add(1, Ordering::Relaxed));
            self.claim(cookie, by, Spend, now_ms)
        }
    }

    /// A test fixture for director 1. Its peers report `peer_clock_ms` as their time.
    struct Rig {
        ledger: Ledger,
        cluster: ClusterState,
        rotation: Rotation,
        peer_clock_ms: u64,
    }

    fn restarted(size: u32) -> Rig {
        let members = (1..=size).map(|id| (DirectorId(id), fixture::member(id, false))).collect();
        let cluster = ClusterState { members, ..fixture::cluster() };
        Rig { ledger: Ledger::new(0, 2), cluster, rotation: Rotation::new(1, 0), peer_clock_ms: 0 }
    }

    impl Rig {
        fn review(&mut self, now_ms: u64) -> Option<DirectorId> {
            let cookie_clock = Some(CookieClock { origin: 1, elapsed_ms: self.peer_clock_ms });
            let summary = |_| Some(Arc::new(Summary { cookie_clock, ..Summary::default() }));
            self.ledger.review(now_ms, (&self.cluster, DirectorId(1)), &mut self.rotation, summary)
        }

        /// Answers every request for a ledger with `copy`. Returns the directors that were asked.
        fn recover(&mut self, copy: &LedgerCopy) -> Vec<u32> {
            let mut sources = Vec::new();
            while let Some(source) = self.review(0) {
                sources.push(source.0);
                if !self.ledger.merge(0, source, copy.clone()) {
                    break;
                }
            }
            sources
        }
    }

    #[test]
    fn claim_is_kept_until_its_cookie_has_expired() {
        let (mut rig, at_ms) = (restarted(3), RETENTION_MS - 1);
        rig.review(0);
        assert_eq!([0, 1].map(|ms| rig.ledger.spend(7, at_ms + ms)), [FirstSinceStart, Contested]);
        (at_ms..at_ms + RETENTION_MS).for_each(|now_ms| _ = rig.review(now_ms));
        assert_eq!(rig.ledger.spend(7, at_ms + RETENTION_MS), Spent);
        rig.review(2 * RETENTION_MS);
        assert_eq!(rig.ledger.spend(7, 2 * RETENTION_MS), First);
    }

    #[test]
    fn only_its_claimant_can_repeat_or_withdraw_a_claim() {
        let (mut rig, [own, later, rival]) =
            (restarted(3), [(2, 1), (2, 2), (3, 1)].map(|(by, id)| (DirectorId(by), id)));
        rig.ledger.claim(8, own, Spend, 0);
        rig.recover(&LedgerCopy::Claims(vec![8]));
        let mut ledger = rig.ledger;
        assert_eq!([0, 1_000].map(|ms| ledger.claim(7, own, Spend, ms)), [First; 2]);
        for other in [later, rival] {
            ledger.withdraw(7, other);
            assert_eq!(ledger.claim(7, other, Spend, 2_000), Spent);
        }
        for (cookie, vote) in [(7, First), (8, Spent)] {
            ledger.withdraw(cookie, own);
            assert_eq!(ledger.claim(cookie, rival, Spend, 2_000), vote);
        }
    }

    #[test]
    fn reservation_can_be_taken_over_until_a_session_commits() {
        let (mut rig, [a, b, c]) = (restarted(3), [2, 3, 1].map(|id| (DirectorId(id), 1)));
        rig.recover(&LedgerCopy::Claims(Vec::new()));
        for (now_ms, claim, vote, is_copied) in [
            (0, (a, Reserve), First, false),
            (1, (b, TakeOver), Contested, false),
            (500, (b, Reserve), Reserved, false),
            (500, (b, TakeOver), First, false),
            (501, (b, Commit(b)), First, true),
            (900, (a, Commit(a)), Contested, true),
            (900, (c, TakeOver), Spent, true),
            (900, (c, Commit(b)), First, true),
        ] {
            assert_eq!(rig.ledger.claim(7, claim.0, claim.1, now_ms), vote, "{claim:?}");
            assert_eq!(
                matches!(rig.ledger.copy(now_ms), LedgerCopy::Claims(all) if all == [7]),
                is_copied
            );
        }
        rig.ledger.claim(8, c, Reserve, 0);
        assert_eq!(rig.ledger.claim(8, a, TakeOver, 900), Spent);
        rig.ledger.withdraw(7, b);
        assert_eq!(rig.ledger.claim(7, c, Reserve, 2_000), Spent);
    }

    #[test]
    fn copied_claim_neither_supports_nor_refuses_a_commit() {
        let (mut rig, by) = (restarted(3), (DirectorId(2), 1));
        rig.recover(&LedgerCopy::Claims(vec![7]));
        rig.ledger.claim(8, by, Spend, 0);
        let votes = [7, 8].map(|cookie| rig.ledger.claim(cookie, by, Commit(by), 9_000));
        assert_eq!(votes, [FirstSinceStart, First]);
    }

    #[test]
    fn restarted_director_copies_every_ledger() {
        let (mut rig, mut peer) = (restarted(3), Ledger::new(0, 1));
        assert_eq!([7, 8].map(|cookie| peer.spend(cookie, 0)), [FirstSinceStart; 2]);
        assert_eq!(rig.recover(&peer.copy(0)), [2, 3]);
        assert_eq!([6, 7, 7].map(|c| rig.ledger.spend(c, 1)), [First, FirstSinceStart, Contested]);
        assert_eq!(rig.ledger.spend(8, CLAIM_MS + DECIDED_MS), Spent);
    }

    #[test]
    fn second_lost_ledger_makes_all_cookies_expire() {
        let mut rig = restarted(3);
        rig.recover(&Ledger::new(0, 2).copy(0));
        assert_eq!(rig.rotation.clock(0).elapsed_ms, RETENTION_MS);
        let states = [RETENTION_MS, RETENTION_MS + CLAIM_MS].map(|clock_ms| {
            rig.peer_clock_ms = clock_ms;
            rig.review(1);
            !rig.ledger.lacks_claims()
        });
        assert_eq!(states, [false, true]);
    }

    #[test]
    fn oversized_ledger_leaves_the_cookies_valid() {
        let (mut rig, mut peer) = (restarted(3), Ledger::new(0, 1));
        (0..=COPY_CAPACITY as u64).for_each(|cookie| _ = peer.spend(cookie, 0));
        assert_eq!(rig.recover(&peer.copy(0)), [2]);
        assert!(rig.ledger.lacks_claims() && rig.rotation.clock(0).elapsed_ms == 0);
    }

    #[test]
    fn director_of_a_pair_copies_again_after_an_absence() {
        let absences: [fn(&mut ClusterState); 2] =
            [|cluster| cluster.membership_epoch += 2, |cluster| cluster.control.generation += 1];
        for absence in absences {
            let (mut rig, empty) = (restarted(2), LedgerCopy::Claims(Vec::new()));
            rig.recover(&empty);
            rig.cluster.membership_epoch += 1;
            assert!(rig.recover(&empty).is_empty());
            absence(&mut rig.cluster);
            assert_eq!(rig.recover(&empty), [2]);
        }
    }
}
