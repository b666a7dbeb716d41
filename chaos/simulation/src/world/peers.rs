//! Simulates the network between directors. Its connections keep messages in order, stall while a link is cut, and
//! break if the link stays cut for too long.
//!
//! On a degraded network, messages suffer only the effects that are possible with QUIC, which the directors use. Most
//! messages between two directors travel on shared streams ([`Stream`]). While the connection lives, these messages are
//! never lost or reordered, but a lost packet delays its message and all later messages. Each heartbeat has its own
//! stream, as does each request with its response, so these messages can be reordered. A heartbeat is skipped if the
//! connection cannot take more data. No message arrives twice.

use std::collections::{BTreeMap, BTreeSet};

use crate::director::message::Message;
use crate::plan::Stream;
use crate::rng::Rng;

/// A connection that delivers nothing for this many microseconds breaks, and its queued messages are lost.
const TIMEOUT_US: u64 = 2_000_000;

/// The maximum number of messages that are queued on a cut link.
const MAX_QUEUED_ON_LINK: usize = 512;

/// The maximum number of messages that are queued on a stalled stream. Beyond this limit, the oldest messages are lost,
/// as they are in `queue.rs` of the real transport between directors.
const MAX_QUEUED_ON_STREAM: usize = 4_096;

const MILLION: u64 = 1_000_000;

/// A message in flight, with its arrival time, sender and recipient.
pub type InFlight = (u64, u32, u32, Message);

/// A link in one direction.
#[derive(Default)]
struct Link {
    /// The arrival time of the last message, in microseconds. The next message does not arrive earlier.
    last_us: u64,
    /// The time at which the link stalled, and the messages queued since then.
    stalled: Option<(u64, Vec<Message>)>,
}

/// A degradation of the network between directors.
#[derive(Clone, Copy, Debug)]
pub struct Degradation {
    /// The director whose links are affected, or `None` if all links are affected.
    pub of: Option<u32>,
    /// The share of heartbeats and datagrams that are not sent, in parts per million.
    pub lost: u32,
    /// The share of messages that are delayed, in parts per million.
    pub late: u32,
    /// The maximum delay, in microseconds.
    pub late_us: u64,
}

/// Counters of rare events on the links.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LinkEvents {
    /// Number of messages that have overtaken an earlier message.
    pub reordered: u64,
    /// Number of messages that were delayed by a stalled stream and then arrived.
    pub delayed: u64,
}

/// All links between directors.
pub struct Peers {
    rng: Rng,
    delay_us: (u64, u64),
    /// The packet loss in parts per million. It applies throughout the run.
    lost: u32,
    /// The cut links, keyed by the number of the fault that cut them. Each link is a pair of sender and recipient.
    cuts: BTreeMap<u64, BTreeSet<(u32, u32)>>,
    links: BTreeMap<(u32, u32, u8), Link>,
    /// The random number generator for degradations. `degradations` holds the active degradations by fault number.
    degradation_rng: Rng,
    degradations: BTreeMap<u64, Degradation>,
    /// Stalled streams by fault number. `waiting` holds their queued messages.
    stalled_streams: BTreeMap<u64, (u32, u32, Stream)>,
    waiting: BTreeMap<(u32, u32, Stream), Vec<Message>>,
    /// The start and end time of each stream's latest stall, in microseconds. The end is `None` while the stall lasts.
    stall_periods: BTreeMap<(u32, u32, Stream), (u64, Option<u64>)>,
    /// For each sender and recipient, the latest arrival time of any message that has its own stream.
    last_unordered_us: BTreeMap<(u32, u32), u64>,
    /// The number of connections from each sender to each recipient that have broken.
    breaks: BTreeMap<(u32, u32), u64>,
    /// Counters of rare events.
    pub events: LinkEvents,
}

impl Peers {
    /// Creates the links for the run with this seed. `delay_us` holds the shortest and the longest delay.
    pub fn new(seed: u64, delay_us: (u64, u64), lost: u32) -> Peers {
        Peers {
            rng: Rng::new(seed, "peers"),
            delay_us,
            lost,
            cuts: BTreeMap::new(),
            links: BTreeMap::new(),
            degradation_rng: Rng::new(seed, "bad weather between peers"),
            degradations: BTreeMap::new(),
            stalled_streams: BTreeMap::new(),
            waiting: BTreeMap::new(),
            stall_periods: BTreeMap::new(),
            last_unordered_us: BTreeMap::new(),
            breaks: BTreeMap::new(),
            events: LinkEvents::default(),
        }
    }

    /// Cuts the links between these pairs on behalf of the given fault.
    pub fn cut(&mut self, fault: u64, pairs: BTreeSet<(u32, u32)>) {
        self.cuts.insert(fault, pairs);
    }

    /// Restores the links that a fault cut. Returns the queued messages with their arrival times.
    pub fn restore(&mut self, fault: u64, now_us: u64) -> Vec<InFlight> {
        self.cuts.remove(&fault);
        let mut freed = Vec::new();
        let intact_links: Vec<(u32, u32, u8)> =
            self.links.keys().copied().filter(|(a, b, _)| self.is_connected(*a, *b)).collect();
        for (from, to, connection) in intact_links {
            let link = self.links.get_mut(&(from, to, connection));
            let stalled = link.and_then(|link| link.stalled.take());
            let Some((since_us, messages)) = stalled else { continue };
            if now_us < since_us + TIMEOUT_US {
                for message in messages {
                    freed.extend(self.send(now_us, from, to, message));
                }
            } else {
                *self.breaks.entry((from, to)).or_default() += 1;
                // The connection broke, so the messages queued on its streams are lost too.
                self.waiting.retain(|(a, b, stream), _| {
                    (*a, *b) != (from, to) || connection != u8::from(*stream == Stream::Log)
                });
            }
        }
        freed
    }

    /// Degrades the network on behalf of the given fault.
    pub fn degrade(&mut self, fault: u64, degradation: Degradation) {
        self.degradations.insert(fault, degradation);
    }

    /// Ends the degradation that a fault caused.
    pub fn clear(&mut self, fault: u64) {
        self.degradations.remove(&fault);
    }

    /// Stalls a stream on behalf of the given fault.
    pub fn stall(&mut self, fault: u64, now_us: u64, stream: (u32, u32, Stream)) {
        if !self.stalled_streams.values().any(|stalled| *stalled == stream) {
            self.stall_periods.insert(stream, (now_us, None));
        }
        self.stalled_streams.insert(fault, stream);
    }

    /// Returns the start and end time of a stream's latest stall, in microseconds. The end is `None` while the stall
    /// lasts.
    pub fn stall_period(&self, stream: (u32, u32, Stream)) -> Option<(u64, Option<u64>)> {
        self.stall_periods.get(&stream).copied()
    }

    /// Resumes the stream that a fault stalled. Returns the queued messages with their arrival times.
    pub fn resume(&mut self, fault: u64, now_us: u64) -> Vec<InFlight> {
        let Some(stream) = self.stalled_streams.remove(&fault) else { return Vec::new() };
        if self.stalled_streams.values().any(|other| *other == stream) {
            return Vec::new();
        }
        if let Some((_, until_us)) = self.stall_periods.get_mut(&stream) {
            *until_us = Some(now_us);
        }
        let (from, to, _) = stream;
        let mut waiting = self.waiting.remove(&stream).unwrap_or_default();
        if self.is_connected(from, to) {
            let freed = waiting.into_iter().filter_map(|m| self.send(now_us, from, to, m));
            let freed: Vec<InFlight> = freed.collect();
            self.events.delayed += freed.len() as u64;
            return freed;
        }
        // The link was cut while the stream was stalled. Queue the stream's messages on the link, ahead of messages
        // that were sent later.
        let Some(connection) = waiting.first().map(Message::connection) else { return Vec::new() };
        let link = self.links.entry((from, to, connection)).or_default();
        let (_, later) = link.stalled.get_or_insert((now_us, Vec::new()));
        waiting.append(later);
        *later = waiting;
        Vec::new()
    }

    /// The number of connections from `from` to `to` that have broken.
    pub fn breaks(&self, from: u32, to: u32) -> u64 {
        self.breaks.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Whether no link is cut.
    pub fn is_fully_connected(&self) -> bool {
        self.cuts.is_empty()
    }

    /// Whether the link from `from` to `to` is intact.
    pub fn passes(&self, from: u32, to: u32) -> bool {
        !self.cuts.values().any(|pairs| pairs.contains(&(from, to)))
    }

    /// Whether the connection between two directors works. The links in both directions must be intact, because data
    /// must be acknowledged.
    pub fn is_connected(&self, a: u32, b: u32) -> bool {
        self.passes(a, b) && self.passes(b, a)
    }

    /// Whether the connection between two directors works, and is not degraded.
    pub fn is_sound(&self, a: u32, b: u32) -> bool {
        self.is_connected(a, b) && self.between(a, b).next().is_none()
    }

    fn is_stalled(&self, from: u32, to: u32, stream: Stream) -> bool {
        self.stalled_streams.values().any(|stalled| *stalled == (from, to, stream))
    }

    fn between(&self, a: u32, b: u32) -> impl Iterator<Item = &Degradation> {
        self.degradations.values().filter(move |w| w.of.is_none_or(|of| of == a || of == b))
    }

    /// Draws the extra delay of a message on a degraded network, in microseconds. Returns `None` for a heartbeat that
    /// is not sent.
    fn extra_delay_us(&mut self, from: u32, to: u32, heartbeat: bool) -> Option<u64> {
        let all: Vec<Degradation> = self.between(from, to).copied().collect();
        let mut late_us = 0;
        for degradation in all {
            if heartbeat && self.degradation_rng.chance(degradation.lost.into(), MILLION) {
                return None;
            }
            if self.degradation_rng.chance(degradation.late.into(), MILLION) {
                late_us += self.degradation_rng.between(0, degradation.late_us);
            }
        }
        Some(late_us)
    }

    /// Draws the delay of a datagram on an intact link, in microseconds. Returns `None` if the datagram is lost.
    pub fn datagram_delay_us(&self, from: u32, to: u32, rng: &mut Rng) -> Option<u64> {
        let mut delay_us = rng.between(self.delay_us.0, self.delay_us.1);
        let mut is_lost = rng.chance(self.lost.into(), MILLION);
        for degradation in self.between(from, to) {
            is_lost |= rng.chance(degradation.lost.into(), MILLION);
            if rng.chance(degradation.late.into(), MILLION) {
                delay_us += rng.between(0, degradation.late_us);
            }
        }
        (!is_lost).then_some(delay_us)
    }

    /// Schedules the arrival of a message that has its own stream.
    fn send_unordered(&mut self, at_us: u64, from: u32, to: u32, message: Message) -> InFlight {
        let last_us = self.last_unordered_us.entry((from, to)).or_default();
        self.events.reordered += u64::from(at_us < *last_us);
        *last_us = at_us.max(*last_us);
        (at_us, from, to, message)
    }

    /// Sends a message. Returns the message with its arrival time, or `None` if the message is queued or lost.
    pub fn send(&mut self, now_us: u64, from: u32, to: u32, message: Message) -> Option<InFlight> {
        let mut delay = self.rng.between(self.delay_us.0, self.delay_us.1);
        // Model each packet loss as a delay, because QUIC retransmits the packet after one round trip plus the ACK
        // delay.
        while self.lost > 0 && self.rng.chance(self.lost.into(), MILLION) {
            delay += 2 * self.delay_us.1 + 25_000;
        }
        let is_degraded = self.lost > 0 || self.between(from, to).next().is_some();
        if message.is_unordered() {
            let late_us = self.extra_delay_us(from, to, true)?;
            let at_us = now_us + delay + late_us;
            return self.passes(from, to).then(|| self.send_unordered(at_us, from, to, message));
        }
        let open = self.is_connected(from, to);
        if !open {
            let link = self.links.entry((from, to, message.connection())).or_default();
            let (since_us, waiting) = link.stalled.get_or_insert((now_us, Vec::new()));
            if now_us < *since_us + TIMEOUT_US && waiting.len() < MAX_QUEUED_ON_LINK {
                waiting.push(message);
            }
            return None;
        }
        if let Some(stream) = message.stream()
            && self.is_stalled(from, to, stream)
        {
            let waiting = self.waiting.entry((from, to, stream)).or_default();
            if waiting.len() >= MAX_QUEUED_ON_STREAM {
                waiting.remove(0);
            }
            waiting.push(message);
            return None;
        }
        let late_us = self.extra_delay_us(from, to, false)?;
        let at_us = now_us + delay + late_us;
        if is_degraded && message.stream().is_none() {
            return Some(self.send_unordered(at_us, from, to, message));
        }
        let link = self.links.entry((from, to, message.connection())).or_default();
        link.last_us = link.last_us.max(at_us);
        Some((link.last_us, from, to, message))
    }

    /// Closes the connections of a director whose process has ended.
    pub fn disconnect(&mut self, director: u32) {
        self.links.retain(|(from, to, _), _| *from != director && *to != director);
        self.waiting.retain(|(from, to, _), _| *from != director && *to != director);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_state_store::codec::wire::Registration;

    use super::*;

    fn peers() -> Peers {
        Peers::new(1, (10, 500), 0)
    }

    fn heartbeat(sequence: u64) -> Message {
        Message::Heartbeat { incarnation: 1, sequence, views: Vec::new() }
    }

    fn batch() -> Message {
        Message::Registration(Registration { duplicates: Vec::new(), resync: None })
    }

    #[test]
    fn short_link_cut_delays_messages_and_long_cut_loses_them() {
        let mut peers = peers();
        let send = |peers: &mut Peers, now| peers.send(now, 1, 2, Message::GetLedger);
        let arrivals: Vec<u64> =
            (0..20).filter_map(|now| send(&mut peers, now).map(|m| m.0)).collect();
        assert!(arrivals.is_sorted() && arrivals.len() == 20);
        // Cutting one direction is enough, because acknowledgements no longer arrive.
        peers.cut(7, [(2, 1)].into());
        assert!(send(&mut peers, 1_000).is_none());
        assert_eq!(peers.restore(7, 500_000).len(), 1);
        peers.cut(8, [(1, 2)].into());
        assert!(send(&mut peers, 1_000_000).is_none());
        assert!(peers.restore(8, 9_000_000).is_empty(), "the connection broke");
        assert!(send(&mut peers, 9_000_001).is_some());
    }

    #[test]
    fn one_way_cut_blocks_heartbeats_in_one_direction() {
        let mut peers = peers();
        peers.cut(1, [(2, 1)].into());
        assert!(peers.send(0, 1, 2, heartbeat(1)).is_some());
        assert!(peers.send(0, 2, 1, heartbeat(1)).is_none());
    }

    #[test]
    fn degraded_network_reorders_only_heartbeats_and_requests() {
        let mut peers = peers();
        peers
            .degrade(3, Degradation { of: Some(2), lost: 300_000, late: 500_000, late_us: 80_000 });
        let mut arrivals = |to: u32, message: &dyn Fn(u64) -> Message| -> Vec<u64> {
            let sent = (0..200).filter_map(|n| peers.send(n * 2_000, 1, to, message(n)));
            sent.map(|(at_us, ..)| at_us).collect()
        };
        let late = |arrivals: &[u64]| arrivals.windows(2).any(|two| two[1] > two[0] + 20_000);
        let streamed = arrivals(2, &|_| batch());
        assert!(streamed.len() == 200 && streamed.is_sorted() && late(&streamed));
        let heartbeats = arrivals(2, &heartbeat);
        assert!(
            (100..180).contains(&heartbeats.len()) && !heartbeats.is_sorted(),
            "{}",
            heartbeats.len()
        );
        let requests = arrivals(2, &|_| Message::GetLedger);
        assert!(
            requests.len() == 200 && !requests.is_sorted(),
            "requests are delayed but not lost"
        );
        let elsewhere = arrivals(3, &heartbeat);
        assert!(elsewhere.len() == 200 && elsewhere.is_sorted());
        let reordered = peers.events.reordered;
        peers.clear(3);
        let sent = (0..200).filter_map(|n| peers.send(900_000 + n * 2_000, 1, 2, heartbeat(n)));
        assert_eq!((sent.count(), reordered > 0), (200, true));
    }

    #[test]
    fn stalled_stream_delays_only_its_own_messages() {
        let mut peers = peers();
        peers.stall(4, 0, (1, 2, Stream::Control));
        assert!((0..5).all(|now| peers.send(now, 1, 2, batch()).is_none()));
        assert!(
            peers.send(5, 1, 2, heartbeat(1)).is_some() && peers.send(5, 2, 1, batch()).is_some()
        );
        assert!(peers.send(5, 1, 2, Message::GetLedger).is_some(), "a request has its own stream");
        let freed = peers.resume(4, 4_000_000);
        assert!(freed.len() == 5 && freed.iter().map(|m| m.0).is_sorted());
        assert_eq!((freed[0].0 > 4_000_000, peers.events.delayed), (true, 5));
        assert_eq!(peers.stall_period((1, 2, Stream::Control)), Some((0, Some(4_000_000))));
        assert_eq!(peers.stall_period((1, 2, Stream::Log)), None);
    }

    #[test]
    fn messages_queued_on_stream_are_lost_when_connection_breaks() {
        for (restored_us, left) in [(2_000_000, 2), (8_000_000, 0)] {
            let mut peers = peers();
            peers.stall(4, 0, (1, 2, Stream::Control));
            assert!(peers.send(0, 1, 2, batch()).is_none());
            peers.cut(5, [(1, 2)].into());
            assert!(peers.send(1_000_000, 1, 2, batch()).is_none());
            assert!(peers.restore(5, restored_us).is_empty(), "the stream is still stalled");
            assert_eq!(peers.resume(4, restored_us).len(), left);
        }
        // A stream that resumes while the link is cut keeps its messages until the link is restored.
        let mut peers = peers();
        peers.stall(4, 0, (1, 2, Stream::Control));
        assert!(peers.send(0, 1, 2, batch()).is_none());
        peers.cut(5, [(1, 2)].into());
        assert!(peers.resume(4, 1_000_000).is_empty());
        assert_eq!(peers.restore(5, 2_000_000).len(), 1);
    }
}
