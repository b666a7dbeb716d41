//! Tests captures with a packet core that the test thread drives.

use holdfast_schema::flow::FlowKey;
use holdfast_schema::inspect::CaptureStage::{Drop as Dropped, In, Out};
use holdfast_schema::session::ForwardingMode;

use super::*;
use crate::core::{DropReason, Frame, HEADROOM, MissAnswer};
use crate::inspect::tests::{NOW_NS, Rig, chunk, cluster, key, segment};
use crate::session::Lookup;

struct Worker {
    rig: Rig,
    slot: Arc<TapSlot>,
    tap: Option<Box<Tap>>,
}

impl Worker {
    fn new(mode: ForwardingMode) -> Worker {
        Worker { rig: Rig::new(&cluster(&[1], |l| l.mode = mode)), slot: Arc::default(), tap: None }
    }

    /// Runs `work` on another thread while the worker follows its tap slot.
    fn beside<T: Send>(&mut self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let thread = scope.spawn(work);
            while !thread.is_finished() {
                self.slot.follow(&mut self.tap, |filter| self.rig.core.set_captured(filter));
                std::thread::yield_now();
            }
            thread.join().unwrap()
        })
    }

    fn capture(&mut self, filter: &str, snap_length: usize) -> Result<Capture, CaptureError> {
        let sessions = self.rig.sessions.clone();
        let tables = self.rig.tables.clone();
        let slots = vec![self.slot.clone()];
        let filter = Filter::parse(filter, &tables).unwrap();
        self.beside(|| Capture::start(slots, &filter, snap_length, &sessions, &tables))
    }

    /// Processes a packet, and returns the frame afterwards.
    fn process(&mut self, packet: &[u8]) -> Vec<u8> {
        let Rig { core, sessions, tables, .. } = &mut self.rig;
        let mut chunk = chunk(packet);
        let mut verdicts = [Verdict::Parked];
        let mut frames = [Frame::new(&mut chunk, HEADROOM, packet.len())];
        self.tap.iter_mut().for_each(|tap| tap.before_batch(&frames, 1));
        core.process(tables, NOW_NS, &mut frames, &mut verdicts);
        if let Some(tap) = &mut self.tap {
            tap.after_batch((tables, sessions), &frames, &verdicts, 2);
        }
        frames[0].packet().to_vec()
    }

    /// Opens a connection, and returns the key of the backend's packets.
    fn connect(&mut self, key: &FlowKey) -> FlowKey {
        self.process(&segment(key, true, 10, None));
        let Lookup::Found(slot, _) = self.rig.sessions.lookup(key) else { panic!("no session") };
        let reply = self.rig.sessions.session(slot).reply();
        self.process(&segment(&reply, true, 20, Some(11)));
        self.process(&segment(key, false, 11, Some(21)));
        reply
    }
}

fn frames(capture: &mut Capture) -> Vec<(CaptureStage, Vec<u8>)> {
    std::iter::from_fn(|| capture.take()).map(|(record, bytes)| (record.stage, bytes)).collect()
}

#[test]
fn only_matching_sessions_leave_fast_lane() {
    let mut worker = Worker::new(ForwardingMode::FullNat);
    let keys = ["10.0.0.7:1", "10.0.0.8:1", "10.0.0.7:2"].map(key);
    let reply = worker.connect(&keys[0]);
    worker.connect(&keys[1]);
    let in_fast_lane =
        |worker: &Worker| keys.map(|key| worker.rig.sessions.flow_entries().is_in_fast_lane(&key));
    assert_eq!(in_fast_lane(&worker), [true, true, false]);

    let mut capture = worker.capture("host 10.0.0.7", 2_048).unwrap();
    assert_eq!(worker.capture("tcp", 2_048).err(), Some(CaptureError::Busy));
    assert_eq!(in_fast_lane(&worker), [false, true, false]);
    let from_backend = segment(&reply, false, 21, Some(111));
    let to_client = worker.process(&from_backend);
    worker.process(&segment(&keys[1], false, 111, Some(21)));
    assert_eq!(frames(&mut capture), [(In, from_backend), (Out, to_client)]);
    worker.connect(&keys[2]);
    assert_eq!(frames(&mut capture).len(), 6);
    assert_eq!(in_fast_lane(&worker), [false, true, false]);

    worker.beside(|| drop(capture));
    assert!(worker.tap.is_none());
    for key in &keys {
        worker.process(&segment(key, false, 211, Some(21)));
    }
    assert_eq!(in_fast_lane(&worker), [true; 3]);
}

#[test]
fn capture_of_drops_leaves_fast_lane_alone() {
    let mut worker = Worker::new(ForwardingMode::FullNat);
    let mut capture = worker.capture("dropped", 64).unwrap();
    let served = key("10.0.0.7:1");
    worker.connect(&served);
    assert!(worker.rig.sessions.flow_entries().is_in_fast_lane(&served));
    let unserved = segment(&FlowKey { dst_port: 81, ..served }, false, 1, Some(1));
    worker.process(&unserved);
    let (record, bytes) = capture.take().unwrap();
    assert_eq!((record.stage, record.verdict), (Dropped, Verdict::Drop(DropReason::NoListener)));
    assert_eq!((record.length as usize, &bytes[..]), (unserved.len(), &unserved[..64]));
    assert_eq!(capture.take(), None);
    worker.beside(|| drop(capture));
}

#[test]
fn tunnelled_packets_match_their_backend() {
    let mut worker = Worker::new(ForwardingMode::DsrTunnel);
    let mut capture = worker.capture("host 198.51.0.1 and tcp port 80", 2_048).unwrap();
    let syn = segment(&key("10.0.0.7:1"), true, 10, None);
    let tunnelled = worker.process(&syn);
    let state = (&*worker.rig.tables, &*worker.rig.sessions);
    worker.tap.as_mut().unwrap().released(state, &tunnelled, Verdict::Transmit, 3);
    assert_eq!(frames(&mut capture), [(In, syn), (Out, tunnelled.clone()), (Out, tunnelled)]);
    worker.beside(|| drop(capture));
}

#[test]
fn waiting_packet_is_captured_once_its_session_matches() {
    let mut first = Worker::new(ForwardingMode::FullNat);
    let mut second = Worker::new(ForwardingMode::FullNat);
    let reply = first.connect(&key("10.0.0.7:1"));
    let mut capture = second.capture("host 10.0.0.7", 2_048).unwrap();
    let from_backend = segment(&reply, false, 21, Some(111));
    second.process(&from_backend);
    assert_eq!(capture.take(), None);

    let mut queries = Vec::new();
    let mut records = Vec::new();
    first
        .rig
        .sessions
        .inspection()
        .for_each(NOW_NS / 1_000_000, |record, _| records.push(record.clone()));
    let Worker { rig: Rig { core, sessions, tables, .. }, tap, .. } = &mut second;
    core.take_queries(NOW_NS, &mut queries);
    let answer = MissAnswer::Found { id: queries[0].id, record: records.remove(0) };
    core.answer(tables, NOW_NS, &answer.into(), &mut |frame, verdict| {
        tap.as_mut().unwrap().released((tables, sessions), frame.packet(), verdict, 3);
    });
    let to_client = first.process(&from_backend);
    assert_eq!(frames(&mut capture), [(In, from_backend), (Out, to_client)]);
    second.beside(|| drop(capture));
}

#[test]
fn full_buffer_counts_lost_frames() {
    let mut worker = Worker::new(ForwardingMode::FullNat);
    let filter = Filter::parse("tcp", &worker.rig.tables).unwrap();
    let lost = Arc::new(AtomicU64::new(0));
    let (tap, mut reader) = Tap::new(filter, 2_048, 1_024, lost.clone());
    worker.tap = Some(Box::new(tap));
    worker.connect(&key("10.0.0.7:1"));
    assert_eq!(std::iter::from_fn(|| reader.take()).count(), 4);
    assert_eq!(lost.load(Ordering::Relaxed), 2);
}
