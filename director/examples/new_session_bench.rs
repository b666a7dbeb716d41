//! Measures how much time the packet-processing code spends on registering new sessions with their witnesses. A witness
//! is another load balancer machine that keeps a copy of a new session until the session is replicated.
//!
//! Rounds alternate between two setups. In one setup, a second thread takes new sessions from a ring buffer and reads
//! their records, as the daemon's registration thread does. In the other setup, sessions are not registered. The
//! results are medians over all rounds.
//!
//! Only the CPU time of the thread that processes packets is measured, because on a machine with few CPUs the
//! registration thread would distort wall-clock time.
//!
//! `new_session_bench [ROUNDS]`

#[path = "../tests/support/mod.rs"]
mod support;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_director::core::{BATCH, CoreConfig, Frame, Verdict};
use holdfast_director::session::{SessionTable, Slot};
use support::packet::{Packet, SYN, at};
use support::{Lab, ME, START, VIP, WEB, cluster, tables_of};

/// The number of sessions that each round opens.
const SESSIONS: u32 = 64 * BATCH as u32;

/// The size in bytes of a chunk of packet memory.
const CHUNK_BYTES: usize = 256;

/// Returns the CPU time that the calling thread has used, in nanoseconds.
fn thread_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid, writable timespec.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    assert_eq!(failed, 0, "cannot read the thread's CPU clock");
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

fn syn(n: u32) -> Vec<u8> {
    let [_, a, b, c] = n.to_be_bytes();
    let client = at(Ipv4Addr::new(11, a, b, c), 1_024 + (n % 50_021) as u16);
    Packet::tcp(client, at(VIP, WEB), SYN, n, 0).bytes()
}

/// Opens all sessions of a round, and returns the CPU time per session in nanoseconds.
fn round(syns: &[Vec<u8>], register: bool) -> f64 {
    let table = Arc::new(SessionTable::new(SESSIONS + 1_000, SESSIONS + 1_000, ME, 1));
    let mut lab =
        Lab::with_table(table.clone(), tables_of(&cluster()), CoreConfig::for_workers(SESSIONS, 1));
    let (mut ring, mut consumer) = rtrb::RingBuffer::<Slot>::new(16_384);
    let done = Arc::new(AtomicBool::new(false));
    let (ended, reader_table) = (done.clone(), table);
    let thread = std::thread::spawn(move || {
        let mut registered = 0u32;
        while !ended.load(Ordering::Relaxed) || !consumer.is_empty() {
            std::thread::sleep(Duration::from_micros(500));
            while let Ok(slot) = consumer.pop() {
                registered +=
                    u32::from(reader_table.young_record(slot, START / 1_000_000).is_some());
            }
        }
        registered
    });
    let mut spent = 0;
    let mut lost = 0;
    for syns in syns.chunks(BATCH) {
        let mut chunks: Vec<[u8; CHUNK_BYTES]> = vec![[0; CHUNK_BYTES]; syns.len()];
        let copied = chunks.iter_mut().zip(syns);
        let mut frames: Vec<Frame<'_>> = copied
            .map(|(chunk, syn)| {
                chunk[..syn.len()].copy_from_slice(syn);
                Frame::new(chunk, 0, syn.len())
            })
            .collect();
        let mut verdicts = vec![Verdict::Parked; frames.len()];
        lab.now_ns += 50_000;
        let started = thread_ns();
        lab.core.process(&lab.tables, lab.now_ns, &mut frames, &mut verdicts);
        lab.core.take_young(|slot| {
            if register && ring.push(slot).is_err() {
                lost += 1;
            }
            true
        });
        spent += thread_ns() - started;
        assert!(verdicts.iter().all(|v| *v == Verdict::Transmit), "{verdicts:?}");
    }
    done.store(true, Ordering::Relaxed);
    let registered = thread.join().expect("the registration thread panicked");
    assert_eq!(registered + lost, if register { SESSIONS } else { 0 });
    spent as f64 / f64::from(SESSIONS)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn main() {
    let rounds = std::env::args().nth(1).and_then(|n| n.parse().ok()).unwrap_or(200usize);
    let syns: Vec<Vec<u8>> = (0..SESSIONS).map(syn).collect();
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for _ in 0..rounds.max(1) {
        without.push(round(&syns, false));
        with.push(round(&syns, true));
    }
    let (with, without) = (median(with), median(without));
    println!(
        "registered_ns={with:.1} unregistered_ns={without:.1} cost={:.2}% rounds={rounds} of {SESSIONS} sessions",
        (with / without - 1.0) * 100.0,
    );
}
