//! Measures how many sessions two packet cores open in a shared table, relative to one core. Each core has a processor of
//! its own. The packets come from memory, and no session waits for a witness.
//!
//! Two cores with separate tables show what the machine permits. The three setups alternate.
//!
//! `new_session_bench [ROUNDS]`

#[path = "support/cpu.rs"]
#[allow(dead_code, reason = "the other benchmarks use the rest")]
mod cpu;
#[path = "../tests/support/mod.rs"]
mod support;

use std::net::Ipv4Addr;
use std::sync::{Arc, Barrier};
use std::time::Instant;

use holdfast_director::core::{BATCH, CoreConfig, Frame, Verdict};
use holdfast_director::session::SessionTable;
use holdfast_director::tables::ForwardingTables;
use support::packet::{Packet, SYN, at};
use support::{Lab, ME, VIP, WEB, cluster, tables_of};

/// The number of sessions that each core opens in a round. All stay half-open, so more would look like a flood.
const SESSIONS: u32 = 32 * BATCH as u32;

const MAX_SESSIONS: u32 = 65_536;

/// The size in bytes of a chunk of packet memory.
const CHUNK_BYTES: usize = 256;

fn syn(n: u32) -> ([u8; CHUNK_BYTES], usize) {
    let [_, a, b, c] = n.to_be_bytes();
    let client = at(Ipv4Addr::new(11, a, b, c), 1_024 + (n % 50_021) as u16);
    let (packet, mut chunk) =
        (Packet::tcp(client, at(VIP, WEB), SYN, n, 0).bytes(), [0; CHUNK_BYTES]);
    chunk[..packet.len()].copy_from_slice(&packet);
    (chunk, packet.len())
}

/// Opens one core's sessions. Returns the start and the end.
fn open(
    number: u32,
    table: Arc<SessionTable>,
    tables: &ForwardingTables,
    start: &Barrier,
) -> [Instant; 2] {
    let mut lab =
        Lab::with_table(table, tables_of(&cluster()), CoreConfig::for_workers(MAX_SESSIONS, 2));
    let mut syns = Vec::from_iter((0..SESSIONS).map(|n| syn(number * SESSIONS + n)));
    start.wait();
    let started = Instant::now();
    for chunks in syns.chunks_mut(BATCH) {
        let mut frames =
            Vec::from_iter(chunks.iter_mut().map(|(chunk, len)| Frame::new(chunk, 0, *len)));
        let mut verdicts = [Verdict::Parked; BATCH];
        lab.core.process(tables, lab.now_ns, &mut frames, &mut verdicts);
        lab.core.take_young(|_| true);
        // A SYN that meets the other core's lock is parked.
        lab.core.poll(tables, lab.now_ns, &mut |_, _| {});
        assert!(
            !verdicts.iter().any(|verdict| matches!(verdict, Verdict::Drop(_))),
            "{verdicts:?}"
        );
    }
    [started, Instant::now()]
}

/// Returns the sessions that the cores open in a second.
fn rate(cores: u32, tables: usize) -> f64 {
    let director =
        |_| (Arc::new(SessionTable::new(MAX_SESSIONS, MAX_SESSIONS, ME, 1)), tables_of(&cluster()));
    let (directors, start) =
        (Vec::from_iter((0..tables).map(director)), Barrier::new(cores as usize));
    let times = std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..cores).zip(directors.iter().cycle()).map(
            |(number, (table, tables))| {
                let start = &start;
                scope.spawn(move || {
                    cpu::bind(0, number as usize);
                    open(number, table.clone(), tables, start)
                })
            },
        ));
        Vec::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()))
    });
    let elapsed = *times.iter().max().unwrap() - *times.iter().min().unwrap();
    f64::from(cores * SESSIONS) / elapsed.as_secs_f64()
}

fn quartiles(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    let [low, median, high] = [1, 2, 3].map(|nth| values[values.len() * nth / 4]);
    format!("{median:.2} (quartiles {low:.2} and {high:.2})")
}

fn main() {
    let rounds = std::env::args().nth(1).and_then(|n| n.parse().ok()).unwrap_or(101usize).max(1);
    let rates = Vec::from_iter((0..rounds).map(|_| [rate(1, 1), rate(2, 1), rate(2, 2)]));
    let of = |figure: fn(&[f64; 3]) -> f64| quartiles(rates.iter().map(figure).collect());
    println!("one core, µs for a session: {}", of(|rates| 1e6 / rates[0]));
    println!("two cores with separate tables against one: {}", of(|rates| rates[2] / rates[0]));
    let shared = of(|rates| rates[1] / rates[0]);
    println!(
        "result | sessions that two packet cores open, against one | {shared} | 1.8 | {rounds}"
    );
}
