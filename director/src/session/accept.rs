//! Inserts session records from other directors: those that the store applies (`sink`), and answers to queries.
#![forbid(unsafe_code)]

use holdfast_schema::session::{HalfSeen, Incarnation, SessionFlags, SessionRecord, prevails};

use super::Slot;
use super::expiring::{ANSWER_MS, is_expiring, told_at_rest};
use super::index::{Busy, Target, Wait};
use super::key::PackedKey;
use super::open::OpenError;
use super::record::{DEFAULT_AFTER, Record, TIME_BASE_MS, half, pack, state, word};
use super::stats::count;
use super::sync::yield_now;
use super::table::SessionTable;
use super::transition::Transition;

/// How often a worker retries an insertion while the table changes concurrently, before it defers to the next batch.
const ATTEMPTS_PEER: usize = 8;

/// How often the store's threads retry. They wait for only a few instructions of another thread, but that thread may
/// have been preempted, so they yield between attempts.
const ATTEMPTS_STORE: usize = 100_000;

/// The maximum number of refused records retried in one call.
const OFFERS: usize = 1_024;

/// A snapshot of the session that currently holds a key in L2.
struct Holder {
    slot: Slot,
    version: u64,
    incarnation: Incarnation,
    flags: SessionFlags,
}

/// The current holder of a key.
enum Standing {
    Nothing,
    /// A session that is being freed. Its L2 entry is about to be removed.
    Ending(Slot),
    Session(Holder),
}

/// Where a record came from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// The store applied it.
    Store,
    /// Another director answered a query with it.
    Peer,
}

impl Source {
    fn wait(self) -> Wait {
        match self {
            Source::Store => Wait::Yes,
            Source::Peer => Wait::No,
        }
    }
}

impl SessionTable {
    /// Runs `visit` on the record for a key. The session may be ending, but its slot is not reused, because the caller
    /// is a guest. Returns `Err` if the index shard is locked, which cannot happen with `Wait::Yes`.
    pub(super) fn with<T>(
        &self,
        key: &PackedKey,
        wait: Wait,
        visit: impl FnOnce(Record<'_>, Target) -> T,
    ) -> Result<Option<T>, OpenError> {
        let target = self.target(key, wait)?;
        Ok(target.map(|target| visit(self.record(target.slot()), target)))
    }

    fn standing(&self, key: &PackedKey, wait: Wait) -> Result<Standing, OpenError> {
        let found = self.with(key, wait, |record, target| match record.live() {
            None => Standing::Ending(target.slot()),
            Some(version) => Standing::Session(Holder {
                slot: target.slot(),
                version,
                incarnation: record.incarnation(),
                flags: record.flags(),
            }),
        })?;
        Ok(found.unwrap_or(Standing::Nothing))
    }

    /// Inserts a session that another director returned for a query. The slot is valid until the caller's next
    /// quiescent point.
    ///
    /// Fails with `Exists` if a local session with that key takes precedence, with `ReplyTaken` if one has a better
    /// claim to the reply key, and with `Removed` if the listener or backend no longer exists.
    pub fn install(&self, record: &SessionRecord, now_ms: u64) -> Result<Slot, OpenError> {
        self.accept(record, now_ms + TIME_BASE_MS, Source::Peer)
    }

    pub(super) fn accept(
        &self,
        said: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Slot, OpenError> {
        let attempts = match source {
            Source::Store => ATTEMPTS_STORE,
            Source::Peer => ATTEMPTS_PEER,
        };
        let accepted = self.accept_within(attempts, said, now, source);
        if accepted.is_err() {
            count(&self.counts.refused);
        }
        accepted
    }

    fn accept_within(
        &self,
        attempts: usize,
        said: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Slot, OpenError> {
        self.check_configured(said.listener, said.backend, source.wait())?;
        let _guest = self.slab.epochs.guest();
        let keys = (PackedKey::new(&said.key), PackedKey::new(&said.reply));
        for attempt in 0..attempts {
            match self.try_accept(&keys, said, now, source)? {
                Some(slot) => return Ok(slot),
                None if attempt > 2 && source == Source::Store => yield_now(),
                None => {}
            }
        }
        Err(OpenError::Contended)
    }

    /// Retries the insertion of store records that the table refused earlier. Workers must not call this.
    pub(super) fn offer_refused(&self) {
        let now = self.now();
        for _ in 0..OFFERS {
            // Hold the lock throughout, so that the store's changes to this record apply entirely before or after.
            let Some(mut refused) = self.refused.some() else { return };
            let Some((key, said)) = refused.next(now) else { return };
            match self.accept_within(ATTEMPTS_PEER, &said, now, Source::Store) {
                Ok(_) | Err(OpenError::Exists(_) | OpenError::Removed) => {
                    refused.remove(&key, &said.incarnation);
                }
                Err(OpenError::Full) => return,
                Err(error) => refused.refused_again(&key, error == OpenError::ReplyTaken),
            }
        }
    }

    /// Whether the store should do a full resync: more records were refused than could be kept aside, and the table
    /// now has room.
    pub fn wants_all(&self) -> bool {
        let capacity = self.slab.capacity();
        self.refused.wants_all() && self.sessions() < capacity - capacity / 8
    }

    /// Makes one attempt. Returns `None` if the table changed concurrently or a conflicting session had to be removed.
    fn try_accept(
        &self,
        (key, reply): &(PackedKey, PackedKey),
        said: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Option<Slot>, OpenError> {
        if let Some(slot) = self.join(key, said, now, source)? {
            return Ok(Some(slot));
        }
        match self.standing(key, source.wait())? {
            Standing::Nothing => {}
            Standing::Ending(slot) => {
                self.finish_free(slot, source.wait());
                return Ok(None);
            }
            // The same session was inserted concurrently. The next attempt merges with it.
            Standing::Session(holder) if holder.incarnation == said.incarnation => return Ok(None),
            Standing::Session(holder) => {
                let kept = (&holder.incarnation, holder.flags);
                // Apply the shard's rule, so that table and shard keep the same one of two duplicate sessions.
                if !prevails((&said.incarnation, said.flags), kept) {
                    if source == Source::Store {
                        self.not_stored(&holder);
                    }
                    return Err(OpenError::Exists(holder.slot));
                }
                let superseded = self.supersede(holder.slot, holder.version, source.wait());
                superseded.map_err(|Busy| self.contended())?;
                return Ok(None);
            }
        }
        match self.standing(reply, source.wait())? {
            Standing::Nothing => {}
            Standing::Ending(slot) => {
                self.finish_free(slot, source.wait());
                return Ok(None);
            }
            Standing::Session(holder) if !has_better_claim(said, &holder) => {
                return Err(OpenError::ReplyTaken);
            }
            Standing::Session(holder) => {
                count(&self.counts.superseded);
                self.free(holder.slot, holder.version, source.wait());
                return Ok(None);
            }
        }
        match self.add(key, reply, said, now, source) {
            // Another thread inserted one of the keys concurrently, so look again.
            Err(OpenError::Exists(_) | OpenError::ReplyTaken) => Ok(None),
            Err(error) => Err(error),
            Ok(slot) => {
                count(&self.counts.received);
                Ok(Some(slot))
            }
        }
    }

    /// Merges a record into the local session with the same incarnation, if there is one.
    fn join(
        &self,
        key: &PackedKey,
        said: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Option<Slot>, OpenError> {
        let joined = self.with(key, source.wait(), |record, target| {
            if record.live().is_none() || !self.concerns(&said.incarnation, record) {
                return None;
            }
            record.report(word::CLIENT, &said.client, now);
            if backend_was_seen(said) {
                record.report(word::BACKEND, &said.backend_seen, now);
            }
            let mut news = Transition::HeardOf(said.flags);
            if source == Source::Store {
                news = Transition::Stored(said.flags);
                // Record this before setting the flags, or the sweep would send them back to the store as a change.
                self.stored(record, said.flags);
                if said.generation >= record.get(word::OWNER) as u32 {
                    self.set_owner(record, said.owner, said.generation);
                }
            }
            self.change(record, news);
            self.look_soon(record);
            Some(target.slot())
        })?;
        Ok(joined.flatten())
    }

    /// Proposes the local session again, because the store keeps another session under its key. The store would have
    /// decided otherwise had it known that the local one is established. It now ignores updates of the local session,
    /// but a new create wins. A session that is already expiring is not proposed.
    fn not_stored(&self, holder: &Holder) {
        let record = self.record(holder.slot);
        let bits = record.get(word::STATE);
        let same = record.live() == Some(holder.version);
        if same && bits & state::ACKED != 0 && bits & state::EXPIRING == 0 {
            self.propose_again(record);
        }
    }

    /// Records flags that the store is known to have.
    pub(super) fn stored(&self, record: Record<'_>, flags: SessionFlags) {
        use std::sync::atomic::Ordering::Relaxed;
        record.0[word::SAID].fetch_or(u64::from(flags.0), Relaxed);
    }

    fn add(
        &self,
        key: &PackedKey,
        reply: &PackedKey,
        said: &SessionRecord,
        now: u64,
        source: Source,
    ) -> Result<Slot, OpenError> {
        // Other directors' half-open sessions do not count in the local half-open pool, and must not take the room that
        // established sessions need.
        if !said.flags.established() && self.crowded() {
            return Err(OpenError::HalfOpenFull);
        }
        let expiring = source == Source::Peer && is_expiring(said);
        if expiring && self.crowded() {
            return Err(OpenError::Full);
        }
        let slot = self.slab.take().or_else(|| {
            self.slab.reclaim(64);
            self.slab.take()
        });
        let slot = slot.ok_or(OpenError::Full)?;
        let record = self.record(slot);
        record.begin();
        record.put_keys(key, reply, said.mode, self.bucket_of(said));
        record.put_account(self.accounts.of(said.listener, Some(said.backend)));
        record.put(word::TARGET, pack(said.listener.0, said.backend.0));
        record.put_incarnation(&said.incarnation);
        record.put(word::CREATED, now.saturating_sub(u64::from(said.created_age_ms)).max(1));
        record.put(word::TIMES, pack(said.idle_timeout_ms, DEFAULT_AFTER));
        record.put(word::LANE, 0);
        record.put(word::OWNER, pack(said.owner.0, said.generation));
        for first in [word::CLIENT, word::BACKEND] {
            record.put(first + half::LOCAL, 0);
            record.put(first + half::REMOTE, 0);
        }
        let most = if expiring { said.idle_limit_ms() } else { u32::MAX };
        let seen = |half: &HalfSeen| HalfSeen { age_ms: half.age_ms.min(most), ..*half };
        record.report(word::CLIENT, &seen(&said.client), now);
        if backend_was_seen(said) {
            record.report(word::BACKEND, &seen(&said.backend_seen), now);
        }
        record.put(word::REFRESHED, now);
        record.put(word::DUE, 0);
        let mut bits = u64::from(said.flags.0);
        if expiring {
            count(&self.counts.expired);
            record.put(word::REFRESHED, now.saturating_sub(ANSWER_MS));
            bits |= state::EXPIRING;
        }
        if source == Source::Store {
            bits |= state::ACKED;
            record.put(word::SAID, u64::from(said.flags.0));
        } else {
            bits |= state::ASKED;
            record.put(word::SAID, if expiring { told_at_rest(said) } else { 0 });
        }
        if said.owner == self.me {
            bits |= state::OWNED;
        }
        self.begin_state(record, bits);
        let version = record.publish();
        self.index(slot, version, None, source.wait()).map(|()| slot)
    }
}

/// Whether a record has real data for the backend's side, and not just the creation time. This matters because the
/// backend's sequence numbers decide which session a client's ACK belongs to.
fn backend_was_seen(said: &SessionRecord) -> bool {
    said.flags.has(SessionFlags::BACKEND_ANSWERED) || said.flags.closing()
}

/// Whether a record takes a reply key from the local session that holds it. An open, established session wins, because
/// the other session's SYN has hit its connection at the backend. Otherwise the newer session wins.
fn has_better_claim(said: &SessionRecord, holder: &Holder) -> bool {
    let open = |flags: SessionFlags| flags.established() && !flags.closing();
    match (open(said.flags), open(holder.flags)) {
        (true, false) => true,
        (false, true) => false,
        _ => said.incarnation > holder.incarnation,
    }
}
