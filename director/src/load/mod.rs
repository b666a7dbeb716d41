//! Counts the open sessions and the new sessions of the whole cluster, for each listener, backend and client.
//! `least-connections` and the connection limits use these counts.
//!
//! Every director counts the replicated sessions in its own table. Only the owner of a young session counts it, and
//! reports the count to the other directors a few times a second (`report`). The counts therefore stay right when a
//! director dies, and lag only by one report. A director that does not store every shard cannot count all sessions
//! itself. Each session is then assigned to the *share* of one director, and the cluster's count is the sum of the
//! reported shares (`share`).
//!
//! Each listener and each backend has its own counter, called a *cell*. There are too many clients to give each a cell,
//! so clients share the cells of a fixed array (a count-min sketch): a client is counted in two cells, and the lower of
//! the two counts applies.
#![forbid(unsafe_code)]

mod report;
mod share;
#[cfg(test)]
mod tests;

use std::hash::Hasher;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64};

use holdfast_schema::bucket::BucketKey;
use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::flow::Addr;
pub use report::{LoadExchange, LoadReport};
use share::AtomicRule;
pub use share::{ReceivedShare, SentClients, ShareLine, ShareRule};
use siphasher::sip::SipHasher13;
use zerocopy::FromZeros;

use crate::tables::ConfiguredIds;

/// The number of cells for listeners and backends, which is about three times the number that can be configured.
const ITEM_CELLS: usize = 1 << 15;
/// The maximum number of cells that are tried for a listener or backend.
const MAX_PROBES: usize = 64;
const CLIENT_CELLS: usize = 1 << 19;
/// A limit on new sessions admits the sessions of this many nanoseconds at once.
const BURST_NS: u64 = 1_000_000_000;

/// The sessions that a count includes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Counted {
    /// All open sessions.
    Open,
    /// The open sessions except TCP connections whose handshake is incomplete. Forged SYNs do not raise this count.
    Connected,
}

/// The counts of one kind of session.
#[derive(FromZeros)]
struct Gauge {
    /// The replicated sessions, and this director's young sessions.
    local: AtomicI32,
    /// This director's young sessions.
    young: AtomicI32,
    /// The young sessions that the other directors have reported.
    remote: AtomicI32,
    /// The number of sessions that this director counts on behalf of the cluster (its *share*).
    share: AtomicI32,
    /// The number of sessions that the other directors count and report.
    other_shares: AtomicI32,
}

/// The counts of a listener, a backend, or the clients that share a cell.
#[derive(FromZeros)]
pub(crate) struct Cell {
    gauges: [Gauge; 2],
    /// The time at which the budget for new sessions will be full again, in nanoseconds.
    full_at_ns: AtomicU64,
    /// The budget that this director has used since its last report, in nanoseconds.
    unreported_ns: AtomicU64,
}

impl Cell {
    /// The number of sessions in the whole cluster.
    pub(crate) fn sessions(&self, counted: Counted) -> u32 {
        let gauge = &self.gauges[counted as usize];
        let sum = |a: &AtomicI32, b: &AtomicI32| a.load(Relaxed).saturating_add(b.load(Relaxed));
        let shares = sum(&gauge.share, &gauge.other_shares);
        sum(&gauge.local, &gauge.remote).max(shares).max(0).cast_unsigned()
    }

    /// Whether a limit of `per_second` new sessions admits another one.
    pub(crate) fn has_budget(&self, per_second: u32, now_ns: u64) -> bool {
        self.full_at_ns.load(Relaxed).saturating_sub(now_ns) + interval_ns(per_second) <= BURST_NS
    }

    /// Uses up budget. The budget may become negative, because the directors spend it concurrently. The debt is then
    /// repaid before further sessions are admitted.
    fn spend(&self, cost_ns: u64, now_ns: u64) {
        let _ = self
            .full_at_ns
            .try_update(Relaxed, Relaxed, |full| Some(full.max(now_ns).saturating_add(cost_ns)));
    }

    fn charge(&self, per_second: u32, now_ns: u64) {
        self.spend(interval_ns(per_second), now_ns);
        self.unreported_ns.fetch_add(interval_ns(per_second), Relaxed);
    }

    fn adjust(&self, change: &Change) {
        for (gauge, deltas) in self.gauges.iter().zip(change.0) {
            for (counter, delta) in
                [&gauge.local, &gauge.young, &gauge.share].into_iter().zip(deltas)
            {
                if delta != 0 {
                    counter.fetch_add(delta, Relaxed);
                }
            }
        }
    }

    fn clear(&self) {
        for gauge in &self.gauges {
            for counter in
                [&gauge.local, &gauge.young, &gauge.remote, &gauge.share, &gauge.other_shares]
            {
                counter.store(0, Relaxed);
            }
        }
        self.full_at_ns.store(0, Relaxed);
        self.unreported_ns.store(0, Relaxed);
    }
}

fn interval_ns(per_second: u32) -> u64 {
    1_000_000_000 / u64::from(per_second.max(1))
}

/// How a session is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Standing {
    /// The session is open and replicated.
    pub(crate) replicated: bool,
    /// The session is open and young, and this director owns it.
    pub(crate) young: bool,
    /// The session is open, and this director is responsible for counting it.
    pub(crate) in_share: bool,
    /// The session counts as [`Counted::Connected`] while it is open.
    pub(crate) connected: bool,
}

/// Changes to the session counts, with one row for each kind of [`Counted`]. The columns are local sessions, young
/// sessions, and the sessions that this director counts on behalf of the cluster.
#[derive(PartialEq, Eq, Default)]
pub(crate) struct Change([[i32; 3]; 2]);

impl Change {
    /// The change of the counts when a session's standing changes, or `None` if no count changes.
    pub(crate) fn between(old: Standing, new: Standing) -> Option<Change> {
        let counts = |s: Standing, included: bool| {
            [s.replicated || s.young, s.young, s.in_share]
                .map(|counts| i32::from(included && counts))
        };
        let difference = |[a, b, c]: [i32; 3], [x, y, z]: [i32; 3]| [x - a, y - b, z - c];
        let open = difference(counts(old, true), counts(new, true));
        let connected = difference(counts(old, old.connected), counts(new, new.connected));
        Some(Change([open, connected])).filter(|change| *change != Change::default())
    }
}

/// The cell of a listener or backend.
#[derive(FromZeros)]
struct Item {
    /// The [`Subject`] that has this cell, or 0.
    owner: AtomicU64,
    /// For a listener, the value of [`Load::client_bits`].
    client_bits: AtomicU32,
    /// For a backend, one more than the highest counter that was passed to [`Load::note_overbooked`].
    overbooked_until: AtomicU64,
    cell: Cell,
}

/// Identifies a cell in the same way on every director.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Subject {
    Listener(ListenerId),
    Backend(BackendId),
    ClientCell(u32),
}

impl Subject {
    const fn encode(self) -> u64 {
        match self {
            Subject::Listener(id) => 1 << 32 | id.0 as u64,
            Subject::Backend(id) => 2 << 32 | id.0 as u64,
            Subject::ClientCell(index) => 3 << 32 | index as u64,
        }
    }

    fn decode(code: u64) -> Option<Subject> {
        match code >> 32 {
            1 => Some(Subject::Listener(ListenerId(code as u32))),
            2 => Some(Subject::Backend(BackendId(code as u32))),
            3 => Some(Subject::ClientCell(code as u32)),
            _ => None,
        }
    }
}

struct Clients {
    key: BucketKey,
    cells: Vec<Cell>,
    /// One bit for each cell that may have something to report.
    active: Vec<AtomicU64>,
    /// One bit for each counter, set if its `share` field has changed since the last report.
    changed: Vec<AtomicU64>,
}

/// A director's counts.
pub struct Load {
    items: Vec<Item>,
    /// Allocated when a listener first has a limit per client.
    clients: OnceLock<Clients>,
    pub(crate) rule: AtomicRule,
}

fn zeros<T: FromZeros>(count: usize) -> Vec<T> {
    T::new_vec_zeroed(count).expect("cannot allocate the session counts")
}

impl Load {
    /// Panics if the counts cannot be allocated. Called only at startup.
    pub(crate) fn new() -> Load {
        Load { items: zeros(ITEM_CELLS), clients: OnceLock::new(), rule: AtomicRule::new_zeroed() }
    }

    /// Finds or claims the item of a listener or backend. Never waits. IDs are consecutive, so the first cell that is
    /// tried is nearly always the right one.
    fn item(&self, subject: Subject) -> Option<&Item> {
        let code = subject.encode();
        let first = (code as u32 as usize).wrapping_mul(2).wrapping_add((code >> 32) as usize);
        let candidates = || {
            (0..MAX_PROBES)
                .filter_map(|step| self.items.get(first.wrapping_add(step * 521) % ITEM_CELLS))
        };
        let claim = |item: &&Item| {
            let taken = item.owner.compare_exchange(0, code, Relaxed, Relaxed);
            taken.is_ok() || taken == Err(code)
        };
        candidates()
            .find(|item| item.owner.load(Relaxed) == code)
            .or_else(|| candidates().find(claim))
    }

    fn cell(&self, subject: Subject) -> Option<&Cell> {
        match subject {
            Subject::ClientCell(index) => self.clients.get()?.cells.get(index as usize),
            _ => self.item(subject).map(|item| &item.cell),
        }
    }

    pub(crate) fn listener(&self, id: ListenerId) -> Option<&Cell> {
        self.cell(Subject::Listener(id))
    }

    /// The number of a backend's sessions in the whole cluster.
    pub fn backend_sessions(&self, id: BackendId, counted: Counted) -> u32 {
        self.cell(Subject::Backend(id)).map_or(0, |cell| cell.sessions(counted))
    }

    /// Records that this director has *overbooked* a backend: its session with this incarnation counter has raised the
    /// backend's open sessions above the limit.
    pub(crate) fn note_overbooked(&self, id: BackendId, counter: u64) {
        if let Some(item) = self.item(Subject::Backend(id)) {
            item.overbooked_until.fetch_max(counter.saturating_add(1), Relaxed);
        }
    }

    /// Whether this director's session with this incarnation counter, or a later one, has overbooked the backend.
    pub(crate) fn is_overbooked_since(&self, id: BackendId, counter: u64) -> bool {
        self.item(Subject::Backend(id))
            .is_some_and(|item| counter < item.overbooked_until.load(Relaxed))
    }

    /// One more than the number of leading bits of an [`Addr`] that identify a client of this listener, or 0 if the
    /// listener has no limit per client. A session keeps this value, so that it leaves the cells that it entered.
    pub(crate) fn client_bits(&self, listener: ListenerId) -> u8 {
        let item = self.clients.get().and_then(|_| self.item(Subject::Listener(listener)));
        item.map_or(0, |item| item.client_bits.load(Relaxed) as u8)
    }

    /// The indexes of a client's cells. There are none if `bits` is 0.
    fn client_indexes(
        &self,
        listener: ListenerId,
        client: &Addr,
        bits: u8,
    ) -> impl Iterator<Item = u32> + use<> {
        let hash = self.clients.get().zip(bits.checked_sub(1)).map(|(clients, length)| {
            let mut hasher = SipHasher13::new_with_key(&clients.key.0);
            hasher.write_u32(listener.0);
            let host_bits = 128u32.saturating_sub(length.into());
            hasher.write(
                &u128::from_be_bytes(client.0).checked_shr(host_bits).unwrap_or(0).to_le_bytes(),
            );
            hasher.finish()
        });
        // The two cells lie in different halves of the array, so that they are never the same cell.
        let half = CLIENT_CELLS as u32 / 2;
        hash.into_iter()
            .flat_map(move |hash| [hash as u32 % half, half + (hash >> 32) as u32 % half])
    }

    /// The cells of a client of this listener. A limit is reached only if it is reached in all of them.
    pub(crate) fn client(
        &self,
        listener: ListenerId,
        client: &Addr,
    ) -> impl Iterator<Item = &Cell> {
        let indexes = self.client_indexes(listener, client, self.client_bits(listener));
        indexes.filter_map(|index| self.cell(Subject::ClientCell(index)))
    }

    fn update_client(
        &self,
        (listener, client, bits): (ListenerId, &Addr, u8),
        changes_share: bool,
        update: impl Fn(&Cell),
    ) {
        let Some(clients) = self.clients.get() else { return };
        for index in self.client_indexes(listener, client, bits).map(|index| index as usize) {
            if let Some((cell, word)) = clients.cells.get(index).zip(clients.active.get(index / 64))
            {
                update(cell);
                let changed = clients.changed.get(index / 64).filter(|_| changes_share);
                for word in std::iter::once(word).chain(changed) {
                    word.fetch_or(1 << (index % 64), std::sync::atomic::Ordering::AcqRel);
                }
            }
        }
    }

    /// Applies a change of one session to the counts of its listener, its backend and its client.
    pub(crate) fn adjust(
        &self,
        (listener, backend): (ListenerId, BackendId),
        client: (&Addr, u8),
        change: &Change,
    ) {
        for cell in [Subject::Listener(listener), Subject::Backend(backend)]
            .into_iter()
            .filter_map(|s| self.cell(s))
        {
            cell.adjust(change);
        }
        let changes_share = change.0.iter().any(|[.., share]| *share != 0);
        self.update_client((listener, client.0, client.1), changes_share, |cell| {
            cell.adjust(change)
        });
    }

    /// Charges a new session to the limits on new sessions, in total and per client, that a listener has.
    pub(crate) fn charge(
        &self,
        listener: ListenerId,
        client: &Addr,
        limits: (Option<u32>, Option<u32>),
        now_ns: u64,
    ) {
        if let Some((per_second, cell)) =
            limits.0.and_then(|limit| Some((limit, self.listener(listener)?)))
        {
            cell.charge(per_second, now_ns);
        }
        if let Some(per_second) = limits.1 {
            let client = (listener, client, self.client_bits(listener));
            self.update_client(client, false, |cell| cell.charge(per_second, now_ns));
        }
    }

    /// Applies a new configuration. Call this method after the sessions of removed listeners and backends have ended.
    pub(crate) fn configure(&self, configured: &ConfiguredIds) {
        let limits = configured.client_limits();
        if let Some((key, [_, ..])) = limits {
            let new = || Clients {
                key: *key,
                cells: zeros(CLIENT_CELLS),
                active: zeros(CLIENT_CELLS / 64),
                changed: zeros(CLIENT_CELLS / 64),
            };
            self.clients.get_or_init(new);
        }
        let limited = limits.map_or(&[][..], |(_, listeners)| listeners);
        for (listener, length) in limited {
            if let Some(item) = self.item(Subject::Listener(*listener)) {
                item.client_bits.store(u32::from(*length) + 1, Relaxed);
            }
        }
        let no_listener = ListenerId(u32::MAX);
        let no_backend = BackendId(u32::MAX);
        for item in &self.items {
            let removed = match Subject::decode(item.owner.load(Relaxed)) {
                Some(Subject::Listener(id)) => {
                    if limited.binary_search_by_key(&id, |(listener, _)| *listener).is_err() {
                        item.client_bits.store(0, Relaxed);
                    }
                    configured.is_removed(id, no_backend)
                }
                Some(Subject::Backend(id)) => configured.is_removed(no_listener, id),
                _ => false,
            };
            if removed {
                item.cell.clear();
                item.owner.store(0, std::sync::atomic::Ordering::Release);
            }
        }
    }
}
