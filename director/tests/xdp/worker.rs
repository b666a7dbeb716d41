//! Tests workers in unusual situations: after a stall, when the interface goes down for a while, without native XDP,
//! and with a changed priority.
//!
//! A stall is a long pause of a worker thread. The packet core is the part of a worker that decides what happens to
//! each frame; it performs no I/O.

use std::net::Ipv4Addr;
use std::sync::mpsc;
use std::time::Duration;

use etherparse::PacketBuilder;
use holdfast_director::core::{DropReason, Frame, Verdict};
use holdfast_director::steering::AttachedMode;
use holdfast_director::worker::{PacketCore, Pool, PoolConfig, SendPacket};
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::Addr;
use holdfast_test_support::link::{DIRECTOR_MAC, Link, PEER_MAC, wait_for};
use holdfast_test_support::privileged;

const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);

/// A packet core that sends frames back to their sender. Before each batch, the core notifies the test and blocks until
/// the test releases it.
struct BlockingCore {
    reached: mpsc::Sender<()>,
    resume: mpsc::Receiver<()>,
    discarded: mpsc::Sender<(u64, u64)>,
}

/// The test's ends of the channels.
struct CoreControl {
    reached: mpsc::Receiver<()>,
    resume: mpsc::Sender<()>,
    discarded: mpsc::Receiver<(u64, u64)>,
}

fn blocking_core() -> (BlockingCore, CoreControl) {
    let (reached, was_reached) = mpsc::channel();
    let (resume_sender, resume) = mpsc::channel();
    let (discarded, was_discarded) = mpsc::channel();
    (
        BlockingCore { reached, resume, discarded },
        CoreControl { reached: was_reached, resume: resume_sender, discarded: was_discarded },
    )
}

impl PacketCore for BlockingCore {
    fn process(&mut self, _now_ns: u64, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]) {
        let _ = self.reached.send(());
        // `recv` fails once the test has dropped its end of the channel, so the core then no longer blocks.
        let _ = self.resume.recv();
        for (frame, verdict) in frames.iter_mut().zip(verdicts) {
            if let Some(macs) = frame.packet_mut().get_mut(..12) {
                macs.rotate_left(6);
                *verdict = Verdict::Transmit;
            }
        }
    }

    fn run_pending(&mut self, _now_ns: u64, _received: usize, _send: &mut SendPacket<'_>) {}

    fn has_waiting_packets(&self) -> bool {
        false
    }

    fn on_unsent(&mut self, _reason: DropReason) {}

    fn on_discarded(&mut self, frames: u64, bytes: u64) {
        let _ = self.discarded.send((frames, bytes));
    }
}

fn datagram(to_mac: [u8; 6], source_port: u16) -> Vec<u8> {
    let builder = PacketBuilder::ethernet2(PEER_MAC, to_mac)
        .ipv4([192, 0, 2, 2], VIP.octets(), 64)
        .udp(source_port, 4242);
    let mut frame = Vec::new();
    builder.write(&mut frame, &[7; 20]).unwrap();
    frame
}

fn reflected(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    frame[..12].rotate_left(6);
    frame
}

fn start(link: &Link, config: &PoolConfig) -> (Pool, CoreControl) {
    let (core, control) = blocking_core();
    let mut core = Some(core);
    let pool = link
        .director
        .run(|| Pool::start(config, [Addr::from(VIP)], [], |_, _| core.take().unwrap()))
        .unwrap();
    (pool, control)
}

fn native() -> PoolConfig {
    PoolConfig { mode: XdpMode::Native, ..PoolConfig::new("d0") }
}

/// Blocks the worker for `pause`, and checks that the worker then discards the packets that were queued meanwhile. If
/// `discard` is set, the test explicitly requests the discard. Returns the number of stalls that the worker counted.
fn assert_discards_queued(pause: Duration, discard: bool) -> u64 {
    let link = Link::new(1);
    let (pool, control) = start(&link, &native());
    let raw = link.raw();
    raw.send(&datagram(DIRECTOR_MAC, 1));
    control.reached.recv_timeout(Duration::from_secs(5)).unwrap();
    let late = datagram(DIRECTOR_MAC, 2);
    for _ in 0..5 {
        raw.send(&late);
    }
    wait_for("the packets to be in the ring", || pool.counters().unwrap().steer.redirected == 6);
    if discard {
        pool.discard_rings();
    }
    std::thread::sleep(pause);
    control.resume.send(()).unwrap();
    let discarded = control.discarded.recv_timeout(Duration::from_secs(5)).unwrap();
    assert_eq!(discarded, (5, 5 * late.len() as u64));
    // Later packets are forwarded.
    let fresh = datagram(DIRECTOR_MAC, 3);
    raw.send(&fresh);
    control.reached.recv_timeout(Duration::from_secs(5)).unwrap();
    control.resume.send(()).unwrap();
    raw.receive_matching("the fresh packet", |f| f == reflected(&fresh));
    let io = pool.counters().unwrap().queues[0].io;
    assert_eq!((io.stale, io.received, io.transmitted), (5, 7, 2));
    io.stalls
}

#[test]
fn stalled_worker_discards_queued_packets() {
    if privileged() {
        // The test sleeps for a fixed time, because the length of the pause is what makes the worker discard packets.
        assert_eq!(assert_discards_queued(Duration::from_millis(350), false), 1);
    }
}

#[test]
fn worker_discards_queued_packets_on_request() {
    if privileged() {
        assert_discards_queued(Duration::ZERO, true);
    }
}

#[test]
fn blocked_worker_sheds_syns_until_it_catches_up() {
    if !privileged() {
        return;
    }
    for mode in [XdpMode::Native, XdpMode::Tc] {
        let link = Link::new(1);
        let (pool, control) = start(&link, &PoolConfig { mode, chunks: 128, ..native() });
        let (raw, mut syn) = (link.raw(), Vec::new());
        let ip =
            PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC).ipv4([192, 0, 2, 2], VIP.octets(), 64);
        ip.tcp(1, 80, 1, 512).syn().write(&mut syn, &[]).unwrap();
        let wait_for_counts = |expected| {
            wait_for("the redirected and shed frames", || {
                let steer = pool.counters().unwrap().steer;
                (steer.redirected, steer.dropped_overload) == expected
            })
        };
        wait_for("an idle worker", || pool.counters().unwrap().queues[0].io.waits > 0);
        raw.send(&syn);
        control.reached.recv_timeout(Duration::from_secs(5)).unwrap();
        (1..100).for_each(|_| raw.send(&syn));
        wait_for_counts((16, 84));
        let waits = pool.counters().unwrap().queues[0].io.waits;
        drop(control);
        wait_for("an empty ring", || pool.counters().unwrap().queues[0].io.waits > waits);
        raw.send(&syn);
        wait_for_counts((17, 84));
    }
}

#[test]
fn forwarding_resumes_when_interface_comes_back_up() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let (pool, control) = start(&link, &native());
    drop(control);
    let raw = link.raw();
    link.director.ip("link set d0 down");
    link.director.ip("link set d0 up");
    let frame = datagram(DIRECTOR_MAC, 1);
    let mut returned = false;
    wait_for("a packet to come back", || {
        raw.send(&frame);
        returned |= std::iter::from_fn(|| raw.receive()).any(|f| f == reflected(&frame));
        returned
    });
    assert_eq!(pool.failure(), None);
}

#[test]
fn auto_mode_chooses_tc_with_a_reason() {
    if !privileged() {
        return;
    }
    // A macvlan device has no native XDP.
    const MACVLAN: [u8; 6] = [2, 0, 0, 0, 0, 0xcc];
    let link = Link::new(1);
    link.director.ip("link add m0 link d0 address 02:00:00:00:00:cc type macvlan mode bridge");
    link.director.ip("link set m0 up");
    let config = PoolConfig { mode: XdpMode::Native, ..PoolConfig::new("m0") };
    let error = link
        .director
        .run(|| Pool::start(&config, [], [], |_, _| blocking_core().0))
        .expect_err("native mode must fail on a macvlan");
    assert!(error.to_string().contains("native"), "{error}");

    let config = PoolConfig { mode: XdpMode::Auto, ..PoolConfig::new("m0") };
    let (pool, control) = start(&link, &config);
    drop(control);
    assert_eq!(crate::reflector::mode_of(&pool), Some(AttachedMode::Tc));
    let raw = link.raw();
    let frame = datagram(MACVLAN, 1);
    raw.send(&frame);
    raw.receive_matching("the reflected frame", |f| f == reflected(&frame));
}

/// Returns the nice value of the thread called `name` in this process, unless that value is 0.
fn nice_of(name: &str) -> Option<i32> {
    std::fs::read_dir("/proc/self/task").unwrap().flatten().find_map(|task| {
        let stat = std::fs::read_to_string(task.path().join("stat")).ok()?;
        // The name is in parentheses, and the nice value is the 17th field after it.
        let (head, tail) = stat.rsplit_once(") ")?;
        let nice = tail.split(' ').nth(16)?.parse().ok()?;
        (head.ends_with(&format!("({name}")) && nice != 0).then_some(nice)
    })
}

#[test]
fn worker_priority_can_be_set() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let config = PoolConfig { nice: Some(7), ..native() };
    let (_pool, _holder) = start(&link, &config);
    wait_for("the worker's nice value", || nice_of("hf-worker-0") == Some(7));
}
