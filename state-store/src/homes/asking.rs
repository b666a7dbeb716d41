//! A query to other directors for a session that this director does not have: when to repeat it, and how the answers
//! combine into a verdict.
//!
//! This is a pure state machine. Times are microseconds of any monotonic clock. The caller sends the query to the
//! directors that [`Asking::sends`] returns, passes in their answers, and checks [`Asking::verdict`] after each answer
//! and when [`Asking::wake_us`] has passed.

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{Incarnation, Known, SessionRecord};

use super::Kept;
use super::rivals::{AckTag, awaited_ack, outranks};
use super::whom::Whom;
use crate::MissVerdict;

/// Directors that have not answered after this time are queried once more, because QUIC takes 25 ms to recover from a
/// lost packet.
pub const REPEAT_US: u64 = 5_000;

/// After the first record arrives, other directors have this long to return a newer one. The wait ends early if two
/// directors return the same record.
pub const GRACE_US: u64 = 800;

/// Applies when a director revalidates a possibly stale record. After the first answer with the same incarnation, other
/// directors have this long to return a later one. That is long enough to query them twice.
pub const LATER_US: u64 = 8_000;

/// Builds a director's answer from its witness store and its session table. Look in the witness store first: an applied
/// session moves from there to the table, never the other way.
pub fn known(kept: Kept, table: Known) -> Answer {
    match (kept, table) {
        (Kept::Session(young), Known::Session(record)) => Answer::Found(later_of(young, record)),
        (Kept::Session(record), _) | (_, Known::Session(record)) => Answer::Found(record),
        (Kept::Unsure, _) | (_, Known::Unsure) => Answer::DontKnow,
        (Kept::Nobody { authority }, Known::Nobody) => {
            Answer::No { as_leader: false, as_home: authority }
        }
    }
}

/// Like [`known`], but among half-open duplicates the one that waits for an ACK with this tag wins. The answer is never
/// a denial: the director that asked has a session already, so no quorum has to confirm anything.
pub fn known_by_ack(kept: Kept, table: Known, rival: Option<SessionRecord>, tag: AckTag) -> Answer {
    let kept = match kept {
        Kept::Session(record) => Some(record),
        Kept::Nobody { .. } | Kept::Unsure => None,
    };
    let records = [kept, table.session().map(Box::new), rival.map(Box::new)];
    let best = records.into_iter().flatten().reduce(|a, b| chosen(a, b, |r| tag.selects(r)));
    best.map_or(Answer::DontKnow, Answer::Found)
}

/// [`later_of`], except that of two half-open duplicates the one that the client acknowledges wins.
fn chosen(
    kept: Box<SessionRecord>,
    new: Box<SessionRecord>,
    is_acknowledged: impl Fn(&SessionRecord) -> bool,
) -> Box<SessionRecord> {
    match (is_acknowledged(&kept), is_acknowledged(&new)) {
        (true, false) if outranks(&kept, &new) => kept,
        (false, true) if outranks(&new, &kept) => new,
        _ => later_of(kept, new),
    }
}

/// Returns the prevailing one of two records for a key. Records of the same incarnation are merged.
fn later_of(kept: Box<SessionRecord>, new: Box<SessionRecord>) -> Box<SessionRecord> {
    let same = kept.incarnation == new.incarnation;
    let (mut best, other) = if new.prevails_over(&kept) { (new, kept) } else { (kept, new) };
    if same {
        best.merge(&other);
    }
    best
}

/// What one director answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The director has the session.
    Found(Box<SessionRecord>),
    /// The director does not have the session.
    No {
        /// The director leads the shard, and a quorum confirmed that after the query arrived.
        as_leader: bool,
        /// The director is a witness that is in sync with every live director.
        as_home: bool,
    },
    /// The director cannot rule out that the session exists.
    DontKnow,
    /// The query did not reach the director.
    Failed,
}

/// The answer received so far from one queried director.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Heard {
    Nothing,
    Failed,
    Found(Incarnation),
    No { as_leader: bool, as_home: bool },
    DontKnow,
}

struct Asked {
    id: DirectorId,
    heard: Heard,
}

/// One query in progress.
pub struct Asking {
    whom: Whom,
    asked: Vec<Asked>,
    best: Option<Box<SessionRecord>>,
    repeat_us: Option<u64>,
    until_us: u64,
    sent: bool,
    /// When revalidating: the querying director, and the possibly stale incarnation that it has.
    doubted: Option<(DirectorId, Incarnation)>,
    /// The client's acknowledgement number, if the query is for the duplicate session that it belongs to.
    ack: Option<u32>,
}

impl Asking {
    /// Starts a query that must be decided within `patience_us`.
    pub fn start(now_us: u64, patience_us: u64, whom: Whom) -> Asking {
        let mut asked: Vec<Asked> = Vec::new();
        for id in whom.homes.iter().chain(&whom.leader).chain(&whom.others) {
            if asked.iter().all(|a| a.id != *id) {
                asked.push(Asked { id: *id, heard: Heard::Nothing });
            }
        }
        Asking {
            whom,
            asked,
            best: None,
            repeat_us: Some(now_us + REPEAT_US),
            until_us: now_us + patience_us,
            sent: false,
            doubted: None,
            ack: None,
        }
    }

    /// Makes this a revalidation: `asker` has the incarnation `known` and looks for a later one. Answers with the same
    /// incarnation do not decide the query until all directors have answered, and the asker's own copy never counts.
    #[must_use]
    pub fn beyond(self, asker: DirectorId, known: Option<Incarnation>) -> Asking {
        Asking { doubted: known.map(|known| (asker, known)), ..self }
    }

    /// The asker has a half-open session, and its client acknowledges another number. Other half-open sessions then
    /// decide nothing until all directors have answered, because a single one may have the right duplicate.
    #[must_use]
    pub fn acknowledging(self, ack: Option<u32>) -> Asking {
        Asking { ack, ..self }
    }

    /// Whether a record is of a half-open session that the client does not acknowledge.
    fn is_unacknowledged(&self, record: &SessionRecord) -> bool {
        self.ack.is_some() && !record.flags.established() && awaited_ack(record) != self.ack
    }

    /// Whether an incarnation is later than the one that the asker has, if it has one.
    fn is_later(&self, incarnation: &Incarnation) -> bool {
        self.doubted.as_ref().is_none_or(|(_, known)| incarnation > known)
    }

    /// Whether an answer is the asker's own copy of the record that it is revalidating.
    fn is_own_doubt(&self, from: DirectorId, answer: &Answer) -> bool {
        let Answer::Found(record) = answer else { return false };
        self.doubted == Some((from, record.incarnation))
    }

    /// Returns the directors to send the query to now: all of them at first, then once more those without an answer.
    pub fn sends(&mut self, now_us: u64) -> Vec<DirectorId> {
        let again = self.repeat_us.is_some_and(|at| now_us >= at);
        if self.sent && !again {
            return Vec::new();
        }
        self.sent = true;
        if again {
            self.repeat_us = None;
        }
        let silent = |a: &&Asked| matches!(a.heard, Heard::Nothing | Heard::Failed);
        self.asked.iter().filter(silent).map(|a| a.id).collect()
    }

    /// Records a director's answer.
    pub fn answer(&mut self, now_us: u64, from: DirectorId, answer: Answer) {
        let answer = match self.is_own_doubt(from, &answer) {
            true => Answer::DontKnow,
            false => answer,
        };
        let first = match &answer {
            Answer::Found(record) => {
                let told = |a: &Asked| matches!(&a.heard, Heard::Found(i) if self.is_later(i));
                self.is_later(&record.incarnation) && !self.asked.iter().any(told)
            }
            _ => false,
        };
        let unacknowledged =
            matches!(&answer, Answer::Found(record) if self.is_unacknowledged(record));
        let Some(asked) = self.asked.iter_mut().find(|a| a.id == from) else { return };
        asked.heard = match answer {
            // Keep the result of the other attempt, which may have succeeded.
            Answer::Failed if asked.heard != Heard::Nothing => return,
            Answer::Failed => Heard::Failed,
            Answer::DontKnow => Heard::DontKnow,
            Answer::No { as_leader, as_home } => Heard::No { as_leader, as_home },
            Answer::Found(record) => {
                let incarnation = record.incarnation;
                if unacknowledged {
                    self.until_us = self.until_us.min(now_us + LATER_US);
                } else if first || self.ack.is_some() {
                    self.until_us = self.until_us.min(now_us + GRACE_US);
                } else if self.doubted.is_some_and(|(_, known)| known == incarnation) {
                    self.until_us = self.until_us.min(now_us + LATER_US);
                }
                // Arrival order does not matter: the newest incarnation wins. Among duplicates, the session whose
                // handshake the client completed wins. Records of the same incarnation are merged.
                let acknowledged =
                    |r: &SessionRecord| self.ack.is_some() && awaited_ack(r) == self.ack;
                self.best = Some(match self.best.take() {
                    Some(best) => chosen(best, record, acknowledged),
                    None => record,
                });
                Heard::Found(incarnation)
            }
        };
    }

    /// When to check again if no answer arrives earlier.
    pub fn wake_us(&self) -> u64 {
        self.repeat_us.unwrap_or(u64::MAX).min(self.until_us)
    }

    /// The result of the query, or `None` while it is undecided.
    pub fn verdict(&self, now_us: u64) -> Option<MissVerdict> {
        // A revalidation falls back on the asker's own record, so a hung director would only delay the packet.
        // Wait for such a director until the query is repeated, in case it is merely slow.
        let hangs = self.doubted.is_some() && self.repeat_us.is_none_or(|at| now_us >= at);
        let given_up = |a: &Asked| hangs && self.whom.silent.contains(&a.id);
        let waiting =
            |done: fn(&Heard) -> bool| !self.asked.iter().all(|a| done(&a.heard) || given_up(a));
        if let Some(best) = &self.best {
            let agree = |a: &&Asked| a.heard == Heard::Found(best.incarnation);
            let agreed = self.asked.iter().filter(agree).count() >= 2;
            let agreed =
                agreed && self.is_later(&best.incarnation) && !self.is_unacknowledged(best);
            let decided = agreed || now_us >= self.until_us || !waiting(|h| *h != Heard::Nothing);
            return decided.then(|| MissVerdict::Found(best.clone()));
        }
        let open = waiting(|h| !matches!(h, Heard::Nothing | Heard::Failed));
        (!open || now_us >= self.until_us).then(|| self.denial())
    }

    /// The verdict when no director returned the session.
    fn denial(&self) -> MissVerdict {
        let denies = |a: &Asked| matches!(a.heard, Heard::No { .. });
        if self.asked.is_empty() || !self.asked.iter().all(denies) {
            return MissVerdict::DontKnow;
        }
        let said = |id: &DirectorId, what: fn(&Heard) -> bool| {
            self.asked.iter().any(|a| a.id == *id && what(&a.heard))
        };
        let home = |h: &Heard| matches!(h, Heard::No { as_home: true, .. });
        let leader = |h: &Heard| matches!(h, Heard::No { as_leader: true, .. });
        let sure = self.whom.settled
            && !self.whom.homes.is_empty()
            && self.whom.homes.iter().all(|id| said(id, home))
            && self.whom.leader.iter().any(|id| said(id, leader));
        match sure {
            true => MissVerdict::NoWithAuthority,
            false => MissVerdict::Nobody,
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::session::{HalfSeen, SessionFlags};
    use proptest::prelude::*;

    use super::*;
    use crate::homes::rivals::tests::answered;
    use crate::shard::tests::record;

    const A: DirectorId = DirectorId(1);
    const B: DirectorId = DirectorId(2);
    const C: DirectorId = DirectorId(3);
    const L: DirectorId = DirectorId(4);
    /// A director that is not queried.
    const D: DirectorId = DirectorId(5);
    const PATIENCE: u64 = 18_000;

    fn whom() -> Whom {
        Whom {
            homes: vec![A, B, C],
            leader: Some(L),
            others: vec![A],
            settled: true,
            silent: Vec::new(),
        }
    }

    fn found(record: &SessionRecord) -> Answer {
        Answer::Found(Box::new(record.clone()))
    }

    fn no(as_leader: bool, as_home: bool) -> Answer {
        Answer::No { as_leader, as_home }
    }

    fn verdict_of(whom: Whom, answers: &[(DirectorId, Answer)], at_us: u64) -> Option<MissVerdict> {
        let mut asking = Asking::start(0, PATIENCE, whom);
        asking.sends(0);
        for (from, answer) in answers {
            asking.answer(10, *from, answer.clone());
        }
        asking.verdict(at_us)
    }

    #[test]
    fn query_is_repeated_once_to_silent_directors() {
        let mut asking = Asking::start(0, PATIENCE, whom());
        assert_eq!(asking.sends(0), [A, B, C, L]);
        assert!(asking.sends(1).is_empty());
        assert_eq!(asking.wake_us(), REPEAT_US);
        asking.answer(2, A, no(false, true));
        asking.answer(3, C, Answer::Failed);
        assert_eq!(asking.sends(REPEAT_US), [B, C, L]);
        assert_eq!(asking.wake_us(), PATIENCE);
        assert!(asking.sends(REPEAT_US + 1).is_empty());
        assert_eq!(asking.verdict(PATIENCE - 1), None);
        assert_eq!(asking.verdict(PATIENCE), Some(MissVerdict::DontKnow));
    }

    #[test]
    fn two_matching_answers_skip_the_grace_period() {
        let one = record(1, 5, 0);
        let lone = [(A, found(&one))];
        assert_eq!(verdict_of(whom(), &lone, 20), None, "another may know a newer one");
        assert!(matches!(verdict_of(whom(), &lone, 10 + GRACE_US), Some(MissVerdict::Found(_))));
        let agreed = [(A, found(&one)), (C, found(&one))];
        assert!(matches!(verdict_of(whom(), &agreed, 20), Some(MissVerdict::Found(_))));
        let rest =
            [(A, found(&one)), (B, Answer::Failed), (C, Answer::DontKnow), (L, no(true, false))];
        assert!(matches!(verdict_of(whom(), &rest, 20), Some(MissVerdict::Found(_))));
    }

    #[test]
    fn authoritative_denial_needs_witnesses_leader_and_stable_cluster() {
        let all = |a, b, c, l| vec![(A, a), (B, b), (C, c), (L, l)];
        let sure = all(no(false, true), no(false, true), no(false, true), no(true, false));
        assert_eq!(verdict_of(whom(), &sure, 20), Some(MissVerdict::NoWithAuthority));
        let moved = Whom { settled: false, ..whom() };
        assert_eq!(verdict_of(moved, &sure, 20), Some(MissVerdict::Nobody));
        let leaderless = Whom { leader: None, ..whom() };
        assert_eq!(verdict_of(leaderless, &sure, 20), Some(MissVerdict::Nobody));
        let withheld = all(no(false, true), no(false, false), no(false, true), no(true, true));
        assert_eq!(verdict_of(whom(), &withheld, 20), Some(MissVerdict::Nobody));
        let deposed = all(no(false, true), no(false, true), no(false, true), no(false, true));
        assert_eq!(verdict_of(whom(), &deposed, 20), Some(MissVerdict::Nobody));
        let unsure = all(no(false, true), Answer::DontKnow, no(false, true), no(true, true));
        assert_eq!(verdict_of(whom(), &unsure, 20), Some(MissVerdict::DontKnow));
        // The leader may be a home itself.
        let small = Whom { homes: vec![A, B], leader: Some(B), others: vec![], ..whom() };
        let both = [(A, no(false, true)), (B, no(true, true))];
        assert_eq!(verdict_of(small, &both, 20), Some(MissVerdict::NoWithAuthority));
        let nobody = Whom { settled: true, ..Whom::default() };
        assert_eq!(verdict_of(nobody, &[], 20), Some(MissVerdict::DontKnow));
    }

    #[test]
    fn newest_syn_wins_then_established_duplicate() {
        let agreed = record(1, 5, 0);
        let mut twin = record(1, 6, 0);
        twin.flags = SessionFlags::CLIENT_OPENED;
        let mut reopened = record(1, 7, 0);
        reopened.incarnation.isn += 1;
        reopened.flags = SessionFlags::CLIENT_OPENED;
        let pick = |first: &SessionRecord, second: &SessionRecord| {
            let answers = [(A, found(first)), (B, found(second))];
            match verdict_of(whom(), &answers, PATIENCE) {
                Some(MissVerdict::Found(best)) => best.incarnation,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(pick(&agreed, &twin), agreed.incarnation);
        assert_eq!(pick(&twin, &agreed), agreed.incarnation);
        assert_eq!(pick(&agreed, &reopened), reopened.incarnation);
        assert_eq!(pick(&reopened, &agreed), reopened.incarnation);
    }

    /// Every replica has the earlier incarnation, and only one witness has the later one.
    #[test]
    fn revalidation_waits_for_a_later_incarnation() {
        let earlier = record(1, 5, 0);
        let mut later = record(1, 7, 0);
        later.incarnation.isn += 1;
        let mut asking = Asking::start(0, PATIENCE, whom()).beyond(D, Some(earlier.incarnation));
        asking.sends(0);
        asking.answer(10, A, found(&earlier));
        asking.answer(10, L, found(&earlier));
        assert_eq!(asking.verdict(20), None, "others may know a later one");
        asking.answer(1_000, B, found(&later));
        assert_eq!(asking.verdict(1_000), None, "and another a still later one");
        let told = asking.verdict(1_000 + GRACE_US);
        assert!(
            matches!(told, Some(MissVerdict::Found(best)) if best.incarnation == later.incarnation)
        );
        // The verdict is the earlier incarnation once all directors have answered or the wait has timed out.
        for (silent, at_us) in [(false, 20), (true, 10 + LATER_US)] {
            let mut asking =
                Asking::start(0, PATIENCE, whom()).beyond(D, Some(earlier.incarnation));
            asking.sends(0);
            for who in [A, B, L] {
                asking.answer(10, who, found(&earlier));
            }
            assert_eq!(asking.verdict(10 + LATER_US - 1), None);
            if !silent {
                asking.answer(20, C, no(false, true));
            }
            let told = asking.verdict(at_us);
            assert!(
                matches!(told, Some(MissVerdict::Found(r)) if r.incarnation == earlier.incarnation)
            );
        }
    }

    /// A director hangs, and another director has taken over one of its connections.
    #[test]
    fn revalidation_does_not_wait_for_hung_director() {
        let earlier = record(1, 5, 0);
        let hangs = || Whom { silent: vec![C], ..whom() };
        let start = |known| {
            let mut asking = Asking::start(0, PATIENCE, hangs()).beyond(A, known);
            assert_eq!(asking.sends(0), [A, B, C, L], "it may answer all the same");
            asking
        };
        let mut doubts = start(Some(earlier.incarnation));
        doubts.answer(10, A, found(&earlier));
        doubts.answer(10, B, no(false, true));
        assert_eq!(doubts.verdict(10), None, "the leader may know a later one");
        doubts.answer(20, L, no(true, false));
        assert_eq!(doubts.verdict(REPEAT_US - 1), None, "it may be late only");
        assert_eq!(doubts.sends(REPEAT_US), [C]);
        assert_eq!(doubts.verdict(REPEAT_US), Some(MissVerdict::DontKnow));
        // A director that has no record needs every answer.
        let mut unknown = start(None);
        for who in [A, B, L] {
            unknown.answer(10, who, no(true, true));
        }
        assert_eq!(unknown.verdict(PATIENCE - 1), None);
    }

    /// The asker is itself a witness for the key, or the leader of its shard.
    #[test]
    fn revalidation_ignores_the_askers_own_copy() {
        let earlier = record(1, 5, 0);
        let asked_by_itself = || {
            let mut asking =
                Asking::start(0, PATIENCE, whom()).beyond(A, Some(earlier.incarnation));
            asking.sends(0);
            asking.answer(10, A, found(&earlier));
            asking
        };
        let mut denied = asked_by_itself();
        for who in [B, C, L] {
            denied.answer(10, who, no(true, true));
        }
        assert_eq!(denied.verdict(10), Some(MissVerdict::DontKnow), "and it has no authority");
        let silent = asked_by_itself();
        assert_eq!(
            silent.verdict(10 + LATER_US),
            None,
            "time for the others, as if it had nothing"
        );
        assert_eq!(silent.verdict(PATIENCE), Some(MissVerdict::DontKnow));
        let told = |incarnation: Incarnation, from| {
            let mut asking = asked_by_itself();
            asking.answer(20, from, found(&SessionRecord { incarnation, ..earlier.clone() }));
            match asking.verdict(20 + LATER_US) {
                Some(MissVerdict::Found(best)) => best.incarnation,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(told(earlier.incarnation, B), earlier.incarnation, "somebody else has it too");
        let later = Incarnation { stamp: 7, isn: 8, ..earlier.incarnation };
        assert_eq!(told(later, A), later, "it has heard of a later one itself");
    }

    #[test]
    fn answers_for_one_session_merge_per_direction() {
        let half = |age_ms, seq| HalfSeen { age_ms, seq, ack: 1 };
        let mut told = record(1, 5, 0);
        (told.client, told.backend_seen) = (half(9_000, 10), half(2_000, 20));
        let mut carried = told.clone();
        carried.owner = B;
        (carried.client, carried.backend_seen) = (half(5, 11), half(9_000, 19));
        let mut blind = told.clone();
        (blind.client, blind.backend_seen) =
            (half(9_000, 10), HalfSeen { age_ms: 1, seq: 0, ack: 0 });
        let mut latest = told.clone();
        (latest.client, latest.owner) = (carried.client, B);
        let all =
            [(A, found(&told)), (B, found(&carried)), (C, found(&blind)), (L, Answer::DontKnow)];
        for first in 0..3 {
            let mut answers = all.clone();
            answers.swap(0, first);
            let mut asking = Asking::start(0, PATIENCE, whom()).beyond(D, Some(told.incarnation));
            asking.sends(0);
            for (from, answer) in answers {
                asking.answer(10, from, answer);
            }
            assert_eq!(asking.verdict(20), Some(MissVerdict::Found(Box::new(latest.clone()))));
        }
        let kept = Kept::Session(Box::new(told.clone()));
        assert_eq!(known(kept, Known::Session(Box::new(carried))), found(&latest));
    }

    #[test]
    fn answer_combines_witness_store_and_session_table() {
        let (old, new) = (record(1, 5, 0), record(1, 6, 0));
        let kept = |r: &SessionRecord| Kept::Session(Box::new(r.clone()));
        let table = |r: &SessionRecord| Known::Session(Box::new(r.clone()));
        let nobody = |authority| Kept::Nobody { authority };
        assert_eq!(known(kept(&old), table(&new)), found(&new));
        assert_eq!(known(kept(&new), table(&old)), found(&new));
        assert_eq!(known(kept(&old), Known::Unsure), found(&old));
        assert_eq!(known(Kept::Unsure, table(&old)), found(&old));
        assert_eq!(known(Kept::Unsure, Known::Nobody), Answer::DontKnow);
        assert_eq!(known(nobody(true), Known::Unsure), Answer::DontKnow);
        assert_eq!(known(nobody(true), Known::Nobody), no(false, true));
        assert_eq!(known(nobody(false), Known::Nobody), no(false, false));
    }

    #[test]
    fn query_with_ack_waits_for_the_acknowledged_duplicate() {
        let (older, newer) = (answered(1, 100), answered(2, 200));
        let start = || {
            let mut asking = Asking::start(0, PATIENCE, whom()).acknowledging(Some(200));
            assert_eq!(asking.sends(0), [A, B, C, L], "no more directors than for any query");
            // An older release ignores the ACK number.
            asking.answer(10, A, found(&older));
            asking.answer(10, C, found(&older));
            asking
        };
        let verdict = |record: &SessionRecord| Some(MissVerdict::Found(Box::new(record.clone())));
        let mut asking = start();
        assert_eq!(asking.verdict(10 + LATER_US - 1), None);
        assert_eq!(asking.verdict(10 + LATER_US), verdict(&older));
        asking.answer(2_000, B, found(&newer));
        assert_eq!(asking.verdict(2_000 + GRACE_US), verdict(&newer));
        asking.answer(2_010, L, found(&older));
        assert_eq!(asking.verdict(2_010), verdict(&newer));
    }

    #[test]
    fn ack_selects_only_among_half_open_duplicates() {
        let (older, newer, tag) = (answered(1, 100), answered(2, 200), AckTag::of(200));
        let kept = |r: &SessionRecord| Kept::Session(Box::new(r.clone()));
        let table = |r: &SessionRecord| Known::Session(Box::new(r.clone()));
        assert_eq!(known(kept(&older), table(&newer)), found(&older));
        assert_eq!(known_by_ack(kept(&older), table(&newer), None, tag), found(&newer));
        assert_eq!(known_by_ack(kept(&older), table(&newer), None, AckTag::of(7)), found(&older));
        let with_rival = |r| known_by_ack(kept(r), Known::Nobody, Some(newer.clone()), tag);
        assert_eq!(with_rival(&older), found(&newer));
        let (mut established, mut next_use) = (older.clone(), answered(3, 300));
        established.flags = established.flags.with(SessionFlags::ESTABLISHED);
        next_use.incarnation.isn += 1;
        assert_eq!(with_rival(&established), found(&established));
        assert_eq!(with_rival(&next_use), found(&next_use));
        let nobody = Kept::Nobody { authority: true };
        assert_eq!(known_by_ack(nobody, Known::Nobody, None, tag), Answer::DontKnow);
    }

    fn any_answer() -> impl Strategy<Value = Answer> {
        prop_oneof![
            Just(found(&record(1, 5, 0))),
            (any::<bool>(), any::<bool>()).prop_map(|(l, h)| no(l, h)),
            Just(Answer::DontKnow),
            Just(Answer::Failed),
        ]
    }

    proptest! {
        /// A query always ends within its time limit, and finds the session exactly if a queried director returned it.
        #[test]
        fn query_ends_in_time_and_keeps_found_sessions(
            answers in proptest::collection::vec((1u32..6, any_answer(), 0u64..4_000), 0..12),
        ) {
            let mut asking = Asking::start(0, PATIENCE, whom());
            let mut now = 0;
            let mut verdict = None;
            let mut known = false;
            for (from, answer, later) in answers {
                now += later;
                asking.sends(now);
                verdict = asking.verdict(now);
                if verdict.is_some() {
                    break;
                }
                known |= matches!(answer, Answer::Found(_)) && from <= 4;
                asking.answer(now, DirectorId(from), answer);
            }
            let verdict = verdict.or_else(|| asking.verdict(now.max(PATIENCE)));
            prop_assert!(verdict.is_some());
            prop_assert_eq!(known, matches!(verdict, Some(MissVerdict::Found(_))));
            prop_assert!(asking.wake_us() <= PATIENCE);
        }
    }
}
