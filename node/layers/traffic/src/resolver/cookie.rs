//! Counts the votes on a *claim*, which is a director's request to open a session with a SYN cookie. A missing vote
//! never counts in favour of a claim.
//!
//! A cookie needs two votes: the claim reserves it, and a commit follows once the session is registered. With only one
//! vote, a crash would lose the connections whose claims are in progress. On saturated processors, that is about a
//! quarter of the connections opened in the last 50 ms. A pair votes once and accepts that loss, because its survivor
//! has no majority to continue a claim. Handshakes in progress are also lost on the minority side of a new partition,
//! and when a second director fails.
//!
//! These alternatives were rejected:
//!
//! - With a commit but no reservation, every replayed segment would open a session, which could displace the real one.
//! - A witness's copy cannot replace the second vote. A copy ends with its connection, but the cookie stays valid.
//!   After a director's failure, the arbiters could not distinguish an unused reservation from one whose request has
//!   run.
//! - A query for the session costs the same round trip, but misses a session that is not registered yet, has closed, or
//!   was replaced by the port's next connection. Keeping closed sessions for a cookie's lifetime would use up local
//!   ports.
//! - If the issuer arbitrated its cookies, no votes would be needed, but its death would lose every handshake in
//!   progress.
//! - If cookies needed a majority, the survivor of a pair would lose its defence against floods. A director that cannot
//!   reach enough arbiters therefore issues cookies with keys of its own.
//! - Linux 5.10 lacks the kernel's cookie functions, and their secret belongs to one machine.
//! - If the leader rotated the keys, they would stop rotating without a majority, so ledgers could never forget a
//!   claim.

use std::collections::BTreeMap;

use holdfast_director::core::tuning::LIFETIME_NS;
use holdfast_director::core::{Audience, ClaimResult, MissQuery};
use holdfast_schema::cluster::{ClusterState, DirectorId};
use holdfast_schema::witness::WitnessTable;

use super::live;
use super::peers::Peers;
use crate::syn_cookies::claims::{Vote, has_majority};

/// For each director, the time at which it was last asked to vote, and its vote if it has replied.
#[derive(Default)]
pub(super) struct Tally(BTreeMap<DirectorId, (u64, Option<Vote>)>);

impl Tally {
    /// Records a vote. A later vote never replaces `First` or `FirstSinceStart`, and `Contested` is ignored once the
    /// request has been repeated.
    pub(super) fn record(&mut self, from: DirectorId, vote: Vote) {
        let repeated_ns = self.0.values().map(|(sent_ns, _)| sent_ns + LIFETIME_NS).min();
        if let Some((sent_ns, recorded)) = self.0.get_mut(&from)
            && (vote != Vote::Contested || Some(*sent_ns) < repeated_ns)
        {
            *recorded = recorded.filter(|earlier| earlier.is_first()).or(Some(vote));
        }
    }

    fn vote(&self, of: &DirectorId) -> Option<Vote> {
        self.0.get(of)?.1
    }

    /// The directors that may have recorded this claim.
    pub(super) fn holders(&self) -> impl Iterator<Item = DirectorId> {
        self.0.keys().copied().filter(|id| self.vote(id).is_none_or(Vote::is_first))
    }

    /// Calls `send` for each director that must now be asked to vote. Returns the result once there are enough votes.
    pub(super) fn advance(
        &mut self,
        (now_ns, me): (u64, DirectorId),
        MissQuery { key, kind, .. }: &MissQuery,
        (cluster, peers): (&ClusterState, &Peers),
        mut send: impl FnMut(DirectorId),
    ) -> Option<ClaimResult> {
        let bucket = cluster.bucket_key.bucket(key.protocol, &key.src, key.src_port);
        let arbiters = match self.vote(&me) {
            None => vec![me],
            Some(Vote::Reserved) => return Some(ClaimResult::Reserved),
            Some(vote) if !vote.is_first() => return Some(ClaimResult::Refused),
            Some(_) if kind.row().to == Audience::Itself => return Some(ClaimResult::Granted),
            Some(_) => WitnessTable::ranking(bucket, live(cluster)),
        };
        // To take over a cookie that an earlier claim has reserved, ask all running directors, not only the usual
        // voters. Any of them may have made the reservation, and must get the chance to refuse.
        let takes_over = kind.row().to == Audience::Everyone;
        let running = || live(cluster).filter(|id| takes_over && !peers.is_silent(*id));
        for id in arbiters.iter().copied().chain(running()) {
            if self
                .0
                .get(&id)
                .is_none_or(|(sent_ns, vote)| vote.is_none() && now_ns >= sent_ns + LIFETIME_NS)
            {
                self.0.insert(id, (now_ns, None));
                send(id);
            }
        }
        let votes: Vec<Vote> = arbiters.iter().filter_map(|id| self.vote(id)).collect();
        let first = votes.iter().filter(|vote| vote.is_first()).count();
        // Count the reliable `First` votes. They come from the *regular* arbiters, which are the directors that would
        // vote if no member were down. A substitute arbiter's vote is unreliable, because it may have missed an earlier
        // claim. The same holds for `FirstSinceStart`, the vote of an arbiter that has just started.
        let regular = WitnessTable::ranking(bucket, cluster.members.keys().copied());
        let reliable = regular.iter().filter(|id| self.vote(id) == Some(Vote::First)).count();
        // Count the votes of regular arbiters that have a complete ledger (record of earlier claims). An earlier grant
        // of this cookie would be in the ledgers of two regular arbiters. In a cluster of two, it would be in every
        // complete ledger.
        let informed = regular.iter().filter_map(|id| self.vote(id));
        let informed = informed.filter(|vote| *vote != Vote::FirstSinceStart).count();
        let is_granted = match () {
            () if self.0.values().any(|(_, vote)| *vote == Some(Vote::Spent)) => false,
            () if votes.contains(&Vote::Reserved) => return Some(ClaimResult::Reserved),
            () if running().any(|id| self.vote(&id).is_none()) => return None,
            () if 2 * reliable > regular.len() => true,
            // If a rival has claimed the cookie too and some votes are overdue, refuse this claim. A silent director
            // may have voted for the rival before failing, so the rival may already have won.
            () if first < votes.len() && now_ns >= self.0.get(&me)?.0 + LIFETIME_NS / 2 => false,
            () if votes.len() < arbiters.len() => return None,
            () if 2 * informed < regular.len() => {
                return Some(ClaimResult::Undecided);
            }
            // Refuse the claim if any arbiter has seen a rival claim. If the rival lacks a majority too, both claims
            // are withdrawn, and the client's next segment claims the cookie again.
            () => first == votes.len(),
        };
        if is_granted {
            has_majority(cluster, me, |id| peers.is_silent(id)).then_some(ClaimResult::Granted)
        } else {
            Some(ClaimResult::Refused)
        }
    }
}
