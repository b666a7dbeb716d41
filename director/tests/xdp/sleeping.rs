//! Tests that an idle worker sleeps, that each source of work wakes it, and that its heartbeats continue meanwhile.

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use holdfast_director::core::{Count, DropReason, Frame, MissAnswer, Verdict};
use holdfast_director::director::{Director, WorkerId};
use holdfast_director::inspect::Filter;
use holdfast_director::session::{SweepPolicy, Sweeper};
use holdfast_director::worker::{PacketCore, Pool, SendPacket};
use holdfast_director::xdp::monotonic_ns;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::XdpMode;
use holdfast_schema::session::SessionFlags;
use holdfast_test_support::link::{Link, wait_for};
use holdfast_test_support::privileged;

use crate::director::{PEER, VIP, link, ready_tables, start};
use crate::reflector::{self, config, datagram};

/// Supervises the worker until it has begun a new long sleep.
fn fall_asleep(supervise: impl Fn(u64), waits: impl Fn() -> u64) {
    let mut last = waits();
    let mut since = None;
    wait_for("a long sleep", || {
        supervise(monotonic_ns());
        let current = waits();
        if std::mem::replace(&mut last, current) != current {
            since = Some(Instant::now());
        }
        since.is_some_and(|since| since.elapsed() > Duration::from_millis(50))
    });
}

fn pool_falls_asleep(pool: &Pool) {
    fall_asleep(|now_ns| pool.supervise(now_ns), || pool.counters().unwrap().queues[0].io.waits);
}

/// Checks that `work` wakes the sleeping worker well before its sleep of one second ends.
fn assert_wakes<T>(director: &Director, source: &str, work: impl FnOnce() -> T) -> T {
    let io = || director.counters().unwrap().queues[0].io;
    fall_asleep(|now_ns| director.supervise(now_ns), || io().waits);
    let rounds = io().rounds;
    let started = Instant::now();
    let result = work();
    wait_for(source, || io().rounds > rounds);
    assert!(started.elapsed() < Duration::from_millis(600), "{source} did not wake the worker");
    result
}

#[test]
fn each_source_of_work_wakes_the_worker() {
    if !privileged() {
        return;
    }
    let link = link(1);
    let server = link.peer.run(|| TcpListener::bind((PEER, 0)).unwrap());
    let director = &start(&link, 1, ready_tables(&[server.local_addr().unwrap()]));
    let table = director.sessions();
    let tables = director.tables();
    let (sender, first_sessions) = mpsc::channel();
    table.hooks.first_session.set(move || sender.send(()).unwrap());

    let connect = || link.peer.run(|| TcpStream::connect(VIP).unwrap());
    let (client, _idle) = assert_wakes(director, "a SYN", || (connect(), connect()));
    assert_eq!(first_sessions.try_iter().count(), 1);
    let mut accepted = server.accept().unwrap().0;
    assert_wakes(director, "a FIN", || client.shutdown(std::net::Shutdown::Write).unwrap());
    assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
    assert_wakes(director, "an answer", || {
        director.answer(WorkerId(0), MissAnswer::Unknown { id: 0 })
    });
    let check = table.reach().begin((reflector::VIP.into(), 80), BackendId(0), 1).unwrap();
    assert_wakes(director, "a health check", || director.check_reach(check));
    let filter = Filter::parse("tcp", &tables).unwrap();
    let capture = assert_wakes(director, "a capture", || director.capture(&filter, 100).unwrap());
    assert_wakes(director, "the end of a capture", || drop(capture));
    assert_wakes(director, "a request to discard", || director.discard_rings());

    // Run the sweep as if an hour had passed, so that it probes the client and the backend of the idle connection.
    let mut sweeper = Sweeper::new(table);
    let later_ms = monotonic_ns() / 1_000_000 + 3_600_000;
    let probe = (0..100).find_map(|step| {
        sweeper.step(
            table,
            &tables,
            later_ms + step * 100,
            &SweepPolicy::STEADY,
            64,
            &mut Vec::new(),
        );
        sweeper.take_probes().next()
    });
    assert_wakes(director, "a probe", || director.probe(probe.unwrap()));
}

#[test]
fn duplicate_session_wakes_worker_and_registration() {
    if !privileged() {
        return;
    }
    let link = link(1);
    let director = &start(&link, 1, ready_tables(&["192.0.2.99:80".parse().unwrap()]));
    let table = director.sessions();
    let (sender, reregistrations) = mpsc::channel();
    table.hooks.reregistration.set(move || sender.send(()).unwrap());
    // The backend does not exist, so the session stays half-open.
    let vip = VIP.parse().unwrap();
    link.peer.run(|| TcpStream::connect_timeout(&vip, Duration::from_millis(1)).unwrap_err());
    let mut record = None;
    wait_for("the session", || {
        table
            .inspection()
            .for_each(monotonic_ns() / 1_000_000, |found, _| record = Some(found.clone()));
        record.is_some()
    });
    let half_open = record.unwrap();
    let mut established = half_open.clone();
    established.incarnation.counter += 1;
    established.reply.dst_port ^= 64;
    established.flags = established.flags.with(SessionFlags::ESTABLISHED);
    assert_wakes(director, "a reset", || table.duplicates().handle(&established));
    wait_for("the reset", || director.count(Count::TwinsReset) == 1);
    table.duplicates().handle(&half_open);
    assert_eq!(reregistrations.try_iter().count(), 1);
}

/// A core that sends its thread's ID to the channel before each long sleep.
struct ReportingCore(mpsc::Sender<libc::pthread_t>);

impl PacketCore for ReportingCore {
    fn process(&mut self, _now_ns: u64, _frames: &mut [Frame<'_>], _verdicts: &mut [Verdict]) {}

    fn run_pending(&mut self, _now_ns: u64, _received: usize, _send: &mut SendPacket<'_>) {}

    fn has_waiting_packets(&self) -> bool {
        false
    }

    fn suspend(&mut self) -> bool {
        // SAFETY: the call has no arguments.
        self.0.send(unsafe { libc::pthread_self() }).unwrap();
        true
    }

    fn on_unsent(&mut self, _reason: DropReason) {}

    fn on_discarded(&mut self, _frames: u64, _bytes: u64) {}
}

static FROZEN: AtomicBool = AtomicBool::new(false);

extern "C" fn freeze(_signal: libc::c_int) {
    FROZEN.store(true, Ordering::SeqCst);
    while FROZEN.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn heartbeats_of_sleeping_worker_stop_when_it_ignores_a_frame() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let (sender, threads) = mpsc::channel();
    let config = config(1, XdpMode::Native);
    let vips = [reflector::VIP.into()];
    let core = |_, _| ReportingCore(sender.clone());
    let pool = link.director.run(|| Pool::start(&config, vips, [], core)).unwrap();
    pool_falls_asleep(&pool);
    // SAFETY: the handler only sleeps and uses an atomic. The pool has not joined the thread yet.
    unsafe {
        libc::signal(libc::SIGUSR1, freeze as *const () as libc::sighandler_t);
        libc::pthread_kill(threads.recv().unwrap(), libc::SIGUSR1);
    }
    wait_for("the worker to freeze", || FROZEN.load(Ordering::SeqCst));
    let beats = || {
        let now_ns = monotonic_ns();
        pool.supervise(now_ns);
        pool.heartbeats()[0].last_ns() >= now_ns
    };
    let beats_while_idle = beats();
    link.raw().send(&datagram(reflector::VIP, 1));
    let deadline = Instant::now() + Duration::from_secs(5);
    while beats() && Instant::now() < deadline {}
    // Keep the worker frozen for longer than the stall threshold of 300 ms.
    std::thread::sleep(Duration::from_millis(350));
    let beats_with_frame = beats();
    FROZEN.store(false, Ordering::SeqCst);
    assert!(beats_while_idle && !beats_with_frame);
    wait_for("the stale frame", || pool.counters().unwrap().queues[0].io.stale == 1);
}

#[test]
fn long_sleep_is_not_a_stall() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let pool = reflector::start(&link, &config(1, XdpMode::Native)).unwrap();
    // Wait until a second long sleep has begun, so that the worker has completed the first.
    pool_falls_asleep(&pool);
    pool_falls_asleep(&pool);
    assert_eq!(pool.counters().unwrap().queues[0].io.stalls, 0);
}

#[test]
fn removing_the_private_pair_of_sleeping_worker_calls_the_hook() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let (sender, failures) = mpsc::channel();
    let pool = reflector::start(&link, &config(1, XdpMode::Native)).unwrap();
    pool.on_failure().set(move || _ = sender.send(()));
    pool_falls_asleep(&pool);
    link.director.ip(&format!("link del {}", crate::attaching::private_pair(&link).unwrap()));
    pool.supervise(monotonic_ns());
    assert!(pool.failure().is_some());
    failures.recv_timeout(Duration::from_secs(5)).unwrap();
}

#[test]
fn panic_of_worker_calls_the_hook() {
    if !privileged() {
        return;
    }
    let link = Link::new(1);
    let (sender, failures) = mpsc::channel();
    // Drop the channel's receiver, so that the core panics at its first long sleep.
    let core = |_, _| ReportingCore(mpsc::channel().0);
    let pool =
        link.director.run(|| Pool::start(&config(1, XdpMode::Native), [], [], core)).unwrap();
    pool.on_failure().set(move || _ = sender.send(()));
    pool.supervise(monotonic_ns());
    failures.recv_timeout(Duration::from_secs(5)).unwrap();
    assert_eq!(pool.failure().unwrap(), "queue 0: the worker's thread has panicked");
}
