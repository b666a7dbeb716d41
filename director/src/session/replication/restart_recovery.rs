//! Recovers sessions from the memory of this director's previous process.
//!
//! The slab's memory outlives its process if a service manager keeps the file descriptor. The next process creates a
//! new slab and copies from the old slab those sessions that the store lacks, which are mainly recently opened
//! sessions. It also copies replicated sessions if this director has no replica of their shard, because those sessions
//! are not on its disk. All other sessions come from the store. A record is skipped if its version word shows that the
//! old process was in the middle of writing it.
//!
//! During the restart, another director may have taken a session over, and the client may have reused its port. A
//! recovered record may therefore be stale, and is treated like a record received from another director
//! ([`super::remote_records`], `core/recovery/revalidation.rs`).
//!
//! If a process crashes within a minute of starting, the recovered memory may be the cause. After two such crashes in a
//! row, the next process starts with an empty table.
//!
//! Before it starts its workers, the daemon waits up to 5 s for the stored sessions to load, because hosts on a LAN may
//! still be sending packets to this director.
//!
//! For 30 s after a closed session expires, the store refuses to re-create it. A connection that has been idle for
//! longer is imported as expiring, because it may have closed at another director.
#![forbid(unsafe_code)]

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use holdfast_schema::bucket::{BucketKey, ShardSet};
use holdfast_schema::cluster::DirectorId;
use holdfast_schema::session::{ForwardingMode, SessionFlags, SessionRecord, TOMBSTONE_MS};

use super::remote_records::Source;
use crate::session::Side;
use crate::session::lifecycle::idle_expiry::{in_doubt, is_expiring};
use crate::session::lifecycle::syn_flood::FLOOD_THRESHOLD;
use crate::session::lifecycle::tentative::is_udp;
use crate::session::state::Transition;
use crate::session::stats::count_many;
use crate::session::storage::index::Wait;
use crate::session::storage::record::{Record, TIME_BASE_MS, low, pack, word};
use crate::session::storage::shared_memory::SharedWords;
use crate::session::storage::slab::{HEADER_WORDS, WORDS, header};
use crate::session::storage::sync::Ordering;
use crate::session::table::SessionTable;
use crate::tables::{PortBlocks, block_of, protocol_index};

/// Identifies the layout and meaning of the words in the slab's header and records. Increment this value whenever the
/// layout or a meaning changes.
const LAYOUT: u64 = 0x686f_6c64_0000_0003;

/// A crash counts as early, and thus as possibly caused by the recovered memory, if the uptime was below this value.
const EARLY_CRASH_MS: u64 = 60_000;

/// After this many early crashes in a row, the next process starts with an empty table.
const MAX_EARLY_CRASHES: u64 = 2;

/// The header value that marks a clean shutdown.
const CLEAN_SHUTDOWN: u64 = 1;

/// The reason why no sessions are recovered from the previous process's memory.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The memory cannot be mapped, or is not a session table.
    #[error("the previous session table cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    /// The memory was created by a software release with a different layout.
    #[error("the previous session table was created by a release with a different memory layout")]
    Layout,
    /// The memory belongs to another cluster or director.
    #[error("the previous session table belongs to another director or cluster")]
    Foreign,
    /// Too many processes in a row crashed soon after starting.
    #[error(
        "the last {MAX_EARLY_CRASHES} processes that used the session table crashed within a minute of starting"
    )]
    CrashLoop,
}

/// The memory of a process that has ended.
pub struct PreviousSlab {
    words: SharedWords,
}

impl PreviousSlab {
    /// Maps the memory of a descriptor that [`Restart::memory`] returned.
    pub fn open(fd: OwnedFd) -> Result<PreviousSlab, RecoveryError> {
        let words = SharedWords::open(fd)?;
        match words.get(header::LAYOUT).map(|layout| layout.load(Ordering::Acquire)) {
            Some(LAYOUT) => Ok(PreviousSlab { words }),
            _ => Err(RecoveryError::Layout),
        }
    }

    fn header(&self, word: usize) -> u64 {
        self.words[word].load(Ordering::Acquire)
    }

    /// The records of all slots that were ever used.
    fn records(&self) -> impl Iterator<Item = Record<'_>> {
        let (records, _) = self.words[HEADER_WORDS..].as_chunks::<WORDS>();
        let used = usize::try_from(self.header(header::HIGH_WATER)).unwrap_or(usize::MAX);
        records.iter().take(used).map(Record)
    }
}

/// Whether a record is completely written, and its session has not ended.
fn is_recoverable(record: Record<'_>) -> bool {
    record.live_version().is_some() && !record.state().is_gone()
}

/// Whether the store has the session with all of its flags.
fn is_stored(record: Record<'_>) -> bool {
    record.state().is_stored()
        && SessionFlags(record.get(word::REPORTED) as u16).has(record.flags())
}

fn identity_hash(me: DirectorId, key: &BucketKey) -> u64 {
    let (halves, _) = key.0.as_chunks::<8>();
    halves.iter().fold(u64::from(me.0), |all, half| all.rotate_left(7) ^ u64::from_le_bytes(*half))
}

/// Passes the table's memory from one process to the next.
#[derive(Clone, Copy)]
pub struct Restart<'t> {
    pub(in crate::session) table: &'t SessionTable,
}

impl<'t> Restart<'t> {
    /// The descriptor of the slab's memory, which a service manager can keep for the next process.
    pub fn memory(self) -> BorrowedFd<'t> {
        self.table.slab.words().fd()
    }

    /// Writes the start time, and a hash that identifies this director and its cluster, into the slab's header.
    pub(in crate::session) fn write_identity(self, key: &BucketKey) {
        let write_header =
            |word: usize, value| self.table.slab.header(word).store(value, Ordering::Relaxed);
        write_header(header::IDENTITY, identity_hash(self.table.me, key));
        write_header(header::STARTED_AT, self.table.now());
        self.table.slab.header(header::LAYOUT).store(LAYOUT, Ordering::Release);
    }

    /// Records a clean shutdown in the header.
    pub fn mark_clean_shutdown(self) {
        self.table.slab.header(header::SHUTDOWN).store(CLEAN_SHUTDOWN, Ordering::Release);
    }

    /// Saves the *known* blocks of local ports for the next process. A block (a range of ports) is known if this table
    /// contains every session that the director has on those ports.
    pub fn set_known_ports(self, known: [PortBlocks; 2]) {
        for (word, blocks) in (header::KNOWN_PORTS..).zip(known) {
            self.table.slab.header(word).store(blocks, Ordering::Release);
        }
    }

    /// Returns the blocks of local ports that the previous process saved with `set_known_ports`. A block is omitted if
    /// this table lacks a replicated session that used one of the block's ports. Call this method after
    /// [`Restart::recover_from`] has succeeded and the stored sessions are loaded.
    pub fn inherited_ports(self, previous: &PreviousSlab) -> [PortBlocks; 2] {
        let mut known = [0, 1].map(|index| previous.header(header::KNOWN_PORTS + index));
        let _guest = self.table.slab.epochs.guest();
        for old in previous.records().filter(|old| is_recoverable(*old)) {
            let reply = old.key(Side::Backend);
            if old.mode() == ForwardingMode::FullNat
                && old.state().is_stored()
                && !matches!(
                    self.table.remote().with_record(&reply, Wait::Yes, |_, _| ()),
                    Ok(Some(()))
                )
            {
                let reply = reply.unpack();
                known[protocol_index(reply.protocol)] &= !block_of(reply.dst_port);
            }
        }
        known
    }

    /// Recovers the previous process's sessions that are missing or out of date in the store, and returns their number.
    /// Also restores replicated sessions whose shards are not in `Shards::stored`, but does not count
    /// them. Call this method after `set_cluster` and `Shards::set_stored`, and before any other use of the table.
    pub fn recover_from(
        self,
        previous: &PreviousSlab,
        now_ms: u64,
    ) -> Result<usize, RecoveryError> {
        let now = now_ms + TIME_BASE_MS;
        if previous.header(header::IDENTITY)
            != self.table.slab.header(header::IDENTITY).load(Ordering::Relaxed)
        {
            return Err(RecoveryError::Foreign);
        }
        let early = now.saturating_sub(previous.header(header::STARTED_AT)) < EARLY_CRASH_MS;
        let early_crashes = if early && previous.header(header::SHUTDOWN) != CLEAN_SHUTDOWN {
            previous.header(header::EARLY_CRASHES) + 1
        } else {
            0
        };
        self.table.slab.header(header::EARLY_CRASHES).store(early_crashes, Ordering::Relaxed);
        if early_crashes >= MAX_EARLY_CRASHES {
            return Err(RecoveryError::CrashLoop);
        }
        let mut half_open = 0;
        let recover = |record: &Record<'_>| {
            // More than `FLOOD_THRESHOLD` half-open sessions indicate a SYN flood, so skip the excess. Any real clients
            // among the skipped sessions will retransmit their SYN. Tentative sessions count as half-open.
            let is_real = record.flags().is_verified() && !record.state().is_tentative();
            half_open += u32::from(!is_real);
            (half_open <= FLOOD_THRESHOLD || is_real) && self.recover_session(*record, now)
        };
        let recovered = previous.records().filter(recover).count();
        count_many(&self.table.counts.recovered, recovered as u64);
        self.restore_subscribed(previous, now);
        previous.records().for_each(|old| self.table.copies().recover(old, now));
        Ok(recovered)
    }

    /// Restores the previous process's replicated sessions in the shards that this director does not store. This keeps
    /// their local ports reserved until each shard's leader sends its list of these sessions. Sessions that have ended
    /// are freed when the list arrives.
    fn restore_subscribed(self, previous: &PreviousSlab, now: u64) {
        let on_disk = self.table.shards().stored();
        if on_disk == ShardSet::ALL {
            return;
        }
        // A session that seems to have timed out is restored too, because another director may be forwarding it.
        for old in previous.records().filter(|old| is_recoverable(*old) && is_stored(*old)) {
            if self
                .table
                .shards()
                .shard_of(old.bucket())
                .is_some_and(|shard| !on_disk.contains(shard))
            {
                // Reset the generation, so that the owner reported by the shard's leader wins. This director may have
                // adopted the session without that change reaching the store.
                let description = SessionRecord { generation: 0, ..old.describe(now) };
                let _ = self.table.remote().accept(&description, now, Source::Store);
            }
        }
    }

    fn recover_session(self, old: Record<'_>, now: u64) -> bool {
        if !is_recoverable(old) || is_stored(old) {
            return false;
        }
        let state = old.state();
        let mut description = old.describe(now);
        let idle_ms = description.idle_ms();
        if idle_ms >= description.idle_limit_ms().min(TOMBSTONE_MS) {
            // The connection may have closed at another director, and the store may have forgotten that.
            description = in_doubt(description);
        }
        if idle_ms >= description.idle_limit_ms() && !is_expiring(&description) {
            return false;
        }
        // Any error, such as a removed listener, is a reason to skip the session.
        let Ok(slot) = self.table.remote().accept(&description, now, Source::Peer) else {
            return false;
        };
        let record = self.table.record(slot);
        record.put(word::TIMES, pack(description.idle_timeout_ms, low(old.get(word::TIMES))));
        // Another director may have opened a second session for this connection during the restart. Mark the session as
        // not yet checked for such a duplicate.
        self.table
            .apply_transition(record, Transition::Recovered { never: state.is_never_replicated() });
        // The fast lane may have completed this handshake just before a crash. If the connection is idle, only a probe
        // of its client can reveal that.
        let may_be_open = state.is_owned()
            && !state.is_tentative()
            && !description.flags.is_verified()
            && !is_udp(record);
        if may_be_open || is_expiring(&description) {
            self.table.apply_transition(record, Transition::Inherited);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `record.rs` and `bit.rs` define the meaning of a record's words. After changing a meaning, increment [`LAYOUT`]
    /// and update the checksum in this test.
    #[test]
    fn layout_change_requires_new_version() {
        let sources = [
            include_str!("../storage/record.rs"),
            include_str!("../state/bit.rs"),
            include_str!("../storage/key.rs"),
            include_str!("../../../../state-store/schema/src/session.rs"),
        ];
        let lines = sources.iter().flat_map(|source| source.lines());
        let code = lines.filter(|line| line.contains("const "));
        let sum = code.flat_map(str::bytes).fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| {
            (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        assert_eq!(
            (LAYOUT & 0xffff, sum),
            (3, 6_270_579_146_214_966_878),
            "record the new checksum, and increment LAYOUT if the layout or meaning of a word changed"
        );
    }
}
