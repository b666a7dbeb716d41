//! Defines the packet core's counters. Each worker updates plain integers, and publishes them after each batch of
//! packets.
//!
//! Every received packet has exactly one outcome, so at the end of each batch
//! `received + generated + unsent = forwarded + answered + dropped + parked` ([`Counters::unaccounted`] is 0). An
//! answered packet is one to which the director itself replied. An unsent packet could not be transmitted, and counts
//! as dropped in addition to forwarded or answered. Fragmentation generates packets, and so do sessions with SYN cookies.

use std::cell::Cell;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::drop_reason::DropReason;
use crate::fast_lane::FastLaneCounters;

holdfast_schema::labels! {
    /// A counter other than a drop counter.
    #[repr(u8)]
    pub enum Count {
        ReceivedPackets "received_packets" "Packets received.";
        ReceivedBytes "received_bytes" "Bytes received, Ethernet headers included.";
        ToBackendPackets "to_backend_packets" "Packets forwarded to backends.";
        ToBackendBytes "to_backend_bytes" "Bytes forwarded to backends, Ethernet headers included.";
        ToClientPackets "to_client_packets" "Packets forwarded to clients.";
        ToClientBytes "to_client_bytes" "Bytes forwarded to clients, Ethernet headers included.";
        EstablishedByWorker "established_by_worker"
            "Packets that were eligible for the fast lane but were forwarded by a worker (also counted as forwarded).";
        AnsweredEcho "answered_echo" "Echo requests answered.";
        AnsweredReset "answered_reset"
            "Packets answered with a TCP reset because their session was denied, or uses the PROXY protocol or a \
             SYN cookie and was reset.";
        AnsweredDead "answered_dead"
            "Packets answered with a TCP reset because their backend has been dead for the listener's \
             `reset-dead-after`, is past its drain deadline, or is no longer the active backend.";
        AnsweredRejected "answered_rejected"
            "New connections answered with a TCP reset or an ICMP error because their listener has no available \
             backend and sets `no-backend = \"reject\"`, or because they were refused after a SYN cookie.";
        AnsweredCookie "answered_cookie" "SYNs answered with a SYN cookie.";
        CookieSyns "cookie_syns" "SYNs generated for the backends of sessions that began with a SYN cookie.";
        CookiesUntracked "cookies_untracked" "Steps of handshakes with a SYN cookie that a worker had no room to remember.";
        CookiesTimedOut "cookies_timed_out" "Clients that were reset because their listener refused their SYN cookie for a minute.";
        CookiesRepeated "cookies_repeated" "Valid SYN cookies that opened no session, because they had opened one before.";
        CookiesUndecided "cookies_undecided" "Valid SYN cookies that opened no session, because too few directors could rule out an earlier use.";
        AnsweredTooBig "answered_too_big" "Packets answered with ICMP fragmentation needed.";
        AnsweredTtl "answered_ttl" "Packets answered with ICMP time exceeded.";
        AnsweredProbe "answered_probe"
            "Client segments replaced by a probe for the backend's sequence numbers, because they were far from the \
             recorded numbers, might belong to another backend's connection, or were unsafe with a PROXY header. \
             Also SYNs answered with a probe, because their port had a connection to a dead backend.";
        ExpiredClientsReset "expired_clients_reset"
            "Resets sent to clients because the session expired and the backend did not answer a probe.";
        ExpiredBackendsReset "expired_backends_reset"
            "Resets sent to backends because the session expired and the client did not answer a probe.";
        AnsweredReach "answered_reach"
            "Backend replies to health checks sent over the client path. Each was answered with a reset that closes \
             the check's connection.";
        ReachChecks "reach_checks"
            "Health checks sent over the client path, from a LIP (not counted as answered).";
        ProbesToClient "probes_to_client" "Probes sent to clients whose session expired, or whose handshake with a SYN cookie is incomplete.";
        ProbesToBackend "probes_to_backend" "Probes sent to backends whose session expired.";
        ExpiriesRefuted "expiries_refuted" "Packets that showed an expired session to be still in use.";
        IdleKept "idle_kept" "Idle sessions that were kept because both endpoints answered a probe.";
        ResetsUnbelieved "resets_unbelieved"
            "TCP resets with an implausible sequence number. They are forwarded but do not end the session.";
        SegmentsUnbelieved "segments_unbelieved"
            "TCP segments of open sessions whose sequence numbers are far from the recorded ones. They are forwarded \
             but do not update the session.";
        Unshaped "unshaped"
            "Fragmented TCP segments of established `toa` sessions that were forwarded without the TOA option, \
             because a fragment cannot grow.";
        IcmpTranslated "icmp_translated" "ICMP errors translated and forwarded (also counted as forwarded).";
        FragmentsForwarded "fragments_forwarded" "IP fragments forwarded (also counted as forwarded).";
        FragmentsForgotten "fragments_forgotten"
            "First fragments whose flow could not be recorded, or whose record evicted one from the last 20 ms. The \
             later fragments of one of these packets may be dropped.";
        PacketsDivided "packets_divided"
            "IPv4 packets split because they exceeded the next hop's MTU, and segments split because they exceeded the \
             backend's MSS after a SYN cookie. Each split produces one more packet than was received.";
        SessionsOpenedTcp "sessions_opened_tcp" "TCP sessions opened on this director.";
        SessionsOpenedUdp "sessions_opened_udp" "UDP sessions opened on this director, and requests that it forwarded without one.";
        Committed "committed" "New sessions that another director acknowledged before their first packet was forwarded.";
        CommitsRepeated "commits_repeated" "New sessions that were sent to their witnesses again, for lack of an acknowledgement.";
        Notices "notices" "Steps of handshakes, and first replies of UDP flows, that the fast lane forwarded and reported.";
        UpdatesSent "updates_sent" "Changes of new sessions that the workers sent to the witnesses.";
        UpdatesFailed "updates_failed" "Such changes that a witness refused or did not acknowledge. Their sessions were registered instead.";
        OpenedUnprotected "opened_unprotected" "New sessions that were forwarded without a second copy, because there was no director to wait for.";
        OpenedInFlood "opened_in_flood" "New sessions that were forwarded without a second copy, because they may belong to a flood.";
        SessionsReplaced "sessions_replaced"
            "Sessions that replaced a closing session with the same addresses and ports.";
        OpenedNextLip "opened_next_lip" "Sessions opened on another LIP because the first choice had no free port.";
        OpenedNextBackend "opened_next_backend"
            "Sessions opened with another backend because the first choice had no free local port or no next hop.";
        SynsRetried "syns_retried" "SYNs sent to another backend because a backend had refused or not answered them.";
        SegmentsKept "segments_kept" "Segments that waited for their backend's reply to a probe.";
        SynsRepeated "syns_repeated"
            "SYNs sent again because the backend had an earlier connection on the local port, usually in TIME_WAIT. \
             The reset of that connection counts as `answered_reset`.";
        PlacedUnqueried "placed_unqueried"
            "New sessions whose backend was chosen by a hash instead of the listener's scheduler, because the other \
             directors could not be queried first.";
        PersistenceHits "persistence_hits" "New sessions that went to the backend to which their client was bound.";
        PersistenceUsesDropped "persistence_uses_dropped"
            "Sessions that could not confirm or prolong their client's persistence entry, because a queue was full.";
        SharedLookups "shared_lookups" "Packets whose session was not in the worker's own flow cache.";
        ContendedLookups "contended_lookups" "Accesses to the shared session table that found a lock held.";
        Parked "parked" "Packets put into the waiting room.";
        Released "released" "Packets that left the waiting room to be forwarded, answered or parked again.";
        Questions "questions" "Queries sent to other directors.";
        QuestionsRepeated "questions_repeated" "Queries repeated because no answer had arrived.";
        AnswersFound "answers_found" "Answers that contained the session.";
        AnswersDenied "answers_denied" "Answers that authoritatively denied the session.";
        AnswersUnknown "answers_unknown" "Answers that neither contained nor denied the session.";
        AnswersLate "answers_late" "Answers that arrived when no packet was waiting for them any more.";
        TwinsReset "twins_reset"
            "Half-open backend connections that were reset because their session duplicated another director's \
             session for the same SYN (not counted as answered).";
        QuestionsRefused "questions_refused"
            "Queries that did not fit in the worker's outgoing queue. They are repeated later.";
        RegistrationsDropped "registrations_dropped"
            "New or newly established sessions that did not fit in the queue for registration with their witnesses. A \
             scan of all sessions registers them later.";
        Unsent "unsent"
            "Packets counted as forwarded or answered that could not be transmitted (also counted as dropped).";
        UdpScheduledUnasked "udp_scheduled_unasked"
            "UDP flows scheduled without an answer from other directors: a query budget was used up, the datagram had \
             no room to wait, or the query timed out.";
    }
}

impl Count {
    /// The number of counters.
    pub const COUNT: usize = Self::ALL.len();
}

/// The values of all counters, including the drop counters. They belong to one worker or are the sum over several.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counters {
    counts: [u64; Count::COUNT],
    drops: [u64; DropReason::COUNT],
    parked: u64,
}

impl Default for Counters {
    fn default() -> Counters {
        Counters { counts: [0; Count::COUNT], drops: [0; DropReason::COUNT], parked: 0 }
    }
}

impl Counters {
    /// The value of one counter.
    #[inline]
    pub fn count(&self, count: Count) -> u64 {
        self.counts[count as usize]
    }

    /// Packets dropped for one reason.
    #[inline]
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.drops[reason as usize]
    }

    /// Packets dropped for any reason.
    pub fn dropped_packets(&self) -> u64 {
        self.drops.iter().sum()
    }

    /// Packets that are in the waiting room now.
    pub fn parked(&self) -> u64 {
        self.parked
    }

    /// Packets forwarded, in both directions.
    pub fn forwarded_packets(&self) -> u64 {
        self.count(Count::ToBackendPackets) + self.count(Count::ToClientPackets)
    }

    /// The number of packets to which this director replied itself instead of forwarding them.
    pub fn answered_packets(&self) -> u64 {
        self.count(Count::AnsweredEcho)
            + self.count(Count::AnsweredReset)
            + self.count(Count::AnsweredProbe)
            + self.count(Count::AnsweredReach)
            + self.count(Count::ExpiredClientsReset)
            + self.count(Count::ExpiredBackendsReset)
            + self.count(Count::AnsweredDead)
            + self.count(Count::AnsweredRejected)
            + self.count(Count::AnsweredTooBig)
            + self.count(Count::AnsweredTtl)
            + self.count(Count::AnsweredCookie)
    }

    /// The number of packets whose outcome was not counted. It is always 0 at the end of a batch.
    pub fn unaccounted(&self) -> i128 {
        i128::from(self.count(Count::ReceivedPackets))
            + i128::from(self.count(Count::PacketsDivided))
            + i128::from(self.count(Count::CookieSyns))
            + i128::from(self.count(Count::SynsRepeated))
            + i128::from(self.count(Count::SegmentsKept))
            + i128::from(self.count(Count::Unsent))
            - i128::from(self.forwarded_packets())
            - i128::from(self.answered_packets())
            - i128::from(self.dropped_packets())
            - i128::from(self.parked)
    }

    /// Adds the packets that the XDP program forwarded, and the SYNs that it answered. They count as received, too.
    pub(crate) fn add_fast_lane(
        &mut self,
        forwarded: &FastLaneCounters,
        [syns, syn_bytes]: [u64; 2],
    ) {
        for (count, n) in [
            (Count::ReceivedPackets, forwarded.to_backend_packets + forwarded.to_client_packets),
            (Count::ReceivedBytes, forwarded.to_backend_bytes + forwarded.to_client_bytes),
            (Count::ReceivedPackets, syns),
            (Count::ReceivedBytes, syn_bytes),
            (Count::AnsweredCookie, syns),
            (Count::SessionsOpenedUdp, forwarded.requests),
            (Count::ToBackendPackets, forwarded.to_backend_packets),
            (Count::ToBackendBytes, forwarded.to_backend_bytes),
            (Count::ToClientPackets, forwarded.to_client_packets),
            (Count::ToClientBytes, forwarded.to_client_bytes),
        ] {
            self.add(count, n);
        }
    }

    #[inline]
    pub(super) fn add(&mut self, count: Count, n: u64) {
        self.counts[count as usize] += n;
    }

    pub(super) fn drop_many(&mut self, reason: DropReason, n: u64) {
        self.drops[reason as usize] += n;
    }

    #[inline]
    pub(super) fn set_parked(&mut self, n: u64) {
        self.parked = n;
    }

    /// Lends the counters to all parts of the core at once.
    #[inline]
    pub(super) fn lend(&mut self) -> Tally<'_> {
        Tally {
            counts: Cell::from_mut(&mut self.counts[..]).as_slice_of_cells(),
            drops: Cell::from_mut(&mut self.drops[..]).as_slice_of_cells(),
        }
    }
}

/// A worker's [`Counters`] during a batch.
#[derive(Clone, Copy)]
pub(super) struct Tally<'c> {
    counts: &'c [Cell<u64>],
    drops: &'c [Cell<u64>],
}

impl Tally<'_> {
    #[inline]
    pub(super) fn get(self, count: Count) -> u64 {
        self.counts.get(count as usize).map_or(0, Cell::get)
    }

    #[inline]
    pub(super) fn add(self, count: Count, n: u64) {
        if let Some(counter) = self.counts.get(count as usize) {
            counter.set(counter.get() + n);
        }
    }

    #[inline]
    pub(super) fn count_drop(self, reason: DropReason) {
        if let Some(counter) = self.drops.get(reason as usize) {
            counter.set(counter.get() + 1);
        }
    }
}

impl AddAssign<&Counters> for Counters {
    fn add_assign(&mut self, other: &Counters) {
        for (to, from) in self.counts.iter_mut().zip(&other.counts) {
            *to += from;
        }
        for (to, from) in self.drops.iter_mut().zip(&other.drops) {
            *to += from;
        }
        self.parked += other.parked;
    }
}

/// A shared copy of one worker's [`Counters`]. The worker writes it at the end of each batch, and any thread may read
/// it. A reader may see a mix of old and new values, but no counter except `parked` ever decreases.
#[derive(Debug)]
#[repr(align(128))]
pub struct SharedCounters {
    counts: [AtomicU64; Count::COUNT],
    drops: [AtomicU64; DropReason::COUNT],
    parked: AtomicU64,
}

impl Default for SharedCounters {
    fn default() -> SharedCounters {
        SharedCounters {
            counts: [const { AtomicU64::new(0) }; Count::COUNT],
            drops: [const { AtomicU64::new(0) }; DropReason::COUNT],
            parked: AtomicU64::new(0),
        }
    }
}

impl SharedCounters {
    /// Publishes a worker's counters.
    #[inline]
    pub fn publish(&self, from: &Counters) {
        for (to, from) in self.counts.iter().zip(&from.counts) {
            to.store(*from, Ordering::Relaxed);
        }
        for (to, from) in self.drops.iter().zip(&from.drops) {
            to.store(*from, Ordering::Relaxed);
        }
        self.parked.store(from.parked, Ordering::Relaxed);
    }

    /// The last published value of one counter.
    pub fn count(&self, count: Count) -> u64 {
        self.counts[count as usize].load(Ordering::Relaxed)
    }

    /// The last published values of all counters.
    pub fn read(&self) -> Counters {
        let mut counters = Counters::default();
        for (to, from) in counters.counts.iter_mut().zip(&self.counts) {
            *to = from.load(Ordering::Relaxed);
        }
        for (to, from) in counters.drops.iter_mut().zip(&self.drops) {
            *to = from.load(Ordering::Relaxed);
        }
        counters.parked = self.parked.load(Ordering::Relaxed);
        counters
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn labels_are_unique() {
        let labels: BTreeSet<_> = Count::ALL.iter().map(|c| c.label()).collect();
        assert_eq!(labels.len(), Count::COUNT);
    }

    #[test]
    fn published_counters_equal_the_originals() {
        let mut counters = Counters::default();
        for (index, count) in Count::ALL.iter().enumerate() {
            counters.add(*count, index as u64 + 1);
        }
        for reason in DropReason::ALL {
            counters.drop_many(*reason, 1);
        }
        counters.set_parked(9);
        let shared = SharedCounters::default();
        shared.publish(&counters);
        assert_eq!(shared.read(), counters);
        let mut twice = counters.clone();
        twice += &counters;
        assert_eq!(twice.dropped(DropReason::Internal), 2);
        assert_eq!(twice.parked(), 18);
    }
}
