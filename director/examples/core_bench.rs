//! Measures how long the packet core takes to process a packet of an established session. The packet core is the part
//! of the load balancer that looks up sessions and rewrites frames, without I/O. The load is TCP with full NAT, split
//! equally between both directions. The sessions are visited in random order, which is the worst case for caches.
//!
//! `core_bench [--sessions N] [--packets N]` prints the median and quartiles over all rounds, in ns per packet. Without
//! `--sessions` it measures 1k, 100k and 1M sessions. With `--cookies`, the sessions began with SYN cookies.
//!
//! `--callgrind N` is for counting instructions. With that option, the benchmark processes exactly N packets (at most
//! 200,000) once each, and all its other work is independent of N.
#![forbid(unsafe_code)]

#[path = "../tests/support/mod.rs"]
mod support;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use holdfast_director::core::{BATCH, CoreConfig, Frame, Verdict};
use holdfast_director::session::{NewSession, SessionTable};
use holdfast_director::syn_cookie::Cookie;
use holdfast_schema::bucket::Bucket;
use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::config::ReplicateAfter;
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{ForwardingMode, SessionFlags};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use support::packet::{ACK, Packet, at};
use support::{BACKEND_PORT, Lab, ME, START, VIP, WEB, cluster, tables_of};

/// The size of a chunk of packet memory, as in an AF_XDP UMEM. A frame starts `HEADROOM` bytes into its chunk.
const CHUNK_BYTES: usize = 2048;
const HEADROOM: usize = 256;

/// The length of a frame: a bare ACK with Ethernet padding.
const FRAME_BYTES: usize = 60;

/// The number of packets in each round.
const PACKETS_PER_ROUND: usize = 64 * BATCH;

/// The maximum number of packets in a callgrind run. Every run generates this many packets, even if it processes fewer.
const MAX_CALLGRIND_PACKETS: usize = 200_000;

struct Options {
    sessions: Vec<u32>,
    packets: usize,
    cookie: Option<Cookie>,
    callgrind: Option<usize>,
}

fn options() -> Result<Options, String> {
    let mut options = Options {
        sessions: vec![1_000, 100_000, 1_000_000],
        packets: 4_000_000,
        cookie: None,
        callgrind: None,
    };
    let mut arguments = std::env::args().skip(1);
    while let Some(name) = arguments.next() {
        let mut number = || -> Result<usize, String> {
            let value = arguments.next().ok_or(format!("{name} needs a number"))?;
            value.parse().map_err(|_| format!("{name} {value}: not a number"))
        };
        match name.as_str() {
            "--sessions" => options.sessions = vec![number()? as u32],
            "--packets" => options.packets = number()?,
            "--cookies" => options.cookie = Some(Cookie::default()),
            "--callgrind" => options.callgrind = Some(number()?),
            _ => {
                return Err(format!(
                    "unknown option {name}; known: --sessions, --packets, --cookies, --callgrind"
                ));
            }
        }
    }
    if options.callgrind.is_some_and(|n| n > MAX_CALLGRIND_PACKETS) {
        return Err(format!("--callgrind: at most {MAX_CALLGRIND_PACKETS} packets"));
    }
    Ok(options)
}

/// Returns the client-side and backend-side flow keys of session number `n`. The client, the backend, and the load
/// balancer's local address and port all vary with `n`.
fn keys(n: u32) -> (FlowKey, FlowKey) {
    let [_, a, b, c] = n.to_be_bytes();
    let key = FlowKey {
        src: Ipv4Addr::new(100, a, b, c).into(),
        dst: VIP.into(),
        src_port: 1024 + (n % 50_021) as u16,
        dst_port: WEB,
        protocol: Protocol::Tcp,
    };
    let index = n / 64_000;
    let port = 1024 + (n % 64_000) as u16;
    let reply = FlowKey {
        src: Ipv4Addr::new(10, 1, 0, 1 + (index % 200) as u8).into(),
        dst: Ipv4Addr::new(10, 9, 0, 1 + (index / 200) as u8).into(),
        src_port: BACKEND_PORT,
        dst_port: port,
        protocol: Protocol::Tcp,
    };
    (key, reply)
}

fn open(table: &SessionTable, n: u32, cookie: Option<Cookie>) {
    let (key, reply) = keys(n);
    let new = NewSession {
        key,
        reply,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        bucket: Bucket::of_local_port(reply.dst_port),
        idle_timeout_ms: 900_000,
        replicate_after: ReplicateAfter::Millis(3_000),
        stamp: 1,
        isn: 0,
        flags: SessionFlags::CLIENT_OPENED
            .with(SessionFlags::BACKEND_ANSWERED)
            .with(SessionFlags::ESTABLISHED),
        seq_end: 1,
        ack: 0,
        replaces: None,
        cookie,
    };
    table.opener().open(new, START / 1_000_000).expect("the table has room");
}

/// Builds a packet of session number `n`. With `reply`, the packet comes from the backend instead of the client.
fn frame(n: u32, reply: bool) -> [u8; FRAME_BYTES] {
    let (key, back) = keys(n);
    let key = if reply { back } else { key };
    let v4 = |addr: holdfast_schema::flow::Addr, port| {
        at(addr.v4_octets().expect("the benchmark uses IPv4").into(), port)
    };
    let packet = Packet::tcp(v4(key.src, key.src_port), v4(key.dst, key.dst_port), ACK, n, n >> 1);
    let mut bytes = [0; FRAME_BYTES];
    let written = packet.bytes();
    bytes[..written.len()].copy_from_slice(&written);
    bytes
}

fn lab(sessions: u32, cookie: Option<Cookie>) -> Lab {
    let table = Arc::new(SessionTable::new(sessions + 1_000, 1_000, ME, 1));
    for n in 0..sessions {
        open(&table, n, cookie);
    }
    Lab::with_table(table, tables_of(&cluster()), CoreConfig::for_workers(sessions, 1))
}

/// Builds one frame for each direction of each session, in random order, and repeats them until there are at least
/// `min_count` frames.
fn frames(sessions: u32, min_count: usize) -> Vec<[u8; FRAME_BYTES]> {
    let mut flows: Vec<(u32, bool)> = (0..sessions).flat_map(|n| [(n, false), (n, true)]).collect();
    flows.shuffle(&mut StdRng::seed_from_u64(1));
    let count = min_count.max(flows.len());
    flows.iter().cycle().take(count).map(|(n, reply)| frame(*n, *reply)).collect()
}

/// Processes the batch in `chunks`, and returns the elapsed time in nanoseconds.
fn process(lab: &mut Lab, chunks: &mut [u8], chunk: usize, headroom: usize) -> u64 {
    let mut verdicts = [Verdict::Parked; BATCH];
    let mut frames: Vec<Frame<'_>> =
        chunks.chunks_mut(chunk).map(|bytes| Frame::new(bytes, headroom, FRAME_BYTES)).collect();
    let verdicts = &mut verdicts[..frames.len()];
    lab.now_ns += 1_000;
    let begin = Instant::now();
    lab.core.process(&lab.tables, lab.now_ns, &mut frames, verdicts);
    let took = begin.elapsed();
    assert!(verdicts.iter().all(|verdict| *verdict == Verdict::Transmit), "{verdicts:?}");
    took.as_nanos() as u64
}

/// Copies frames into chunks, as a driver does.
fn receive(chunks: &mut [u8], frames: &[[u8; FRAME_BYTES]], chunk: usize, headroom: usize) {
    for (chunk, frame) in chunks.chunks_mut(chunk).zip(frames) {
        chunk[headroom..headroom + FRAME_BYTES].copy_from_slice(frame);
    }
}

fn measure(sessions: u32, packets: usize, cookie: Option<Cookie>) {
    let mut lab = lab(sessions, cookie);
    let frames = frames(sessions, PACKETS_PER_ROUND);
    let mut umem = vec![0u8; CHUNK_BYTES * 4096];
    let mut batches = umem.chunks_mut(CHUNK_BYTES * BATCH).collect::<Vec<_>>();
    let mut rounds = Vec::new();
    let mut spent = 0;
    let mut in_round = 0;
    let mut done = 0;
    // Three unmeasured passes fill the flow cache and add all sessions to the table from which the XDP program
    // forwards.
    let warm_up = frames.len() * 3;
    let mut index = 0;
    for batch in frames.as_chunks::<BATCH>().0.iter().cycle() {
        if done >= warm_up + packets {
            break;
        }
        index = (index + 1) % batches.len();
        let chunks = &mut *batches[index];
        receive(chunks, batch, CHUNK_BYTES, HEADROOM);
        let took = process(&mut lab, chunks, CHUNK_BYTES, HEADROOM);
        done += BATCH;
        if done <= warm_up {
            continue;
        }
        spent += took;
        in_round += BATCH;
        if in_round == PACKETS_PER_ROUND {
            rounds.push(spent as f64 / PACKETS_PER_ROUND as f64);
            (spent, in_round) = (0, 0);
        }
    }
    rounds.sort_by(f64::total_cmp);
    let quantile = |fraction: f64| rounds[((rounds.len() - 1) as f64 * fraction) as usize];
    println!(
        "sessions={sessions} ns_per_packet={:.1} quartiles={:.1}..{:.1} best={:.1} rounds={} of {PACKETS_PER_ROUND} packets",
        quantile(0.5),
        quantile(0.25),
        quantile(0.75),
        quantile(0.0),
        rounds.len(),
    );
}

fn count(sessions: u32, packets: usize, cookie: Option<Cookie>) {
    let mut lab = lab(sessions, cookie);
    // A callgrind run has few packets, so only `flows` of the sessions get a packet. The table still has the requested
    // size, but lookups touch only those sessions.
    let flows = sessions.min(MAX_CALLGRIND_PACKETS as u32 / 2);
    let all = frames(flows, MAX_CALLGRIND_PACKETS);
    // Process the same packets twice, from densely packed memory. The first pass fills the flow cache, and the second
    // is the one whose instructions matter. Both passes copy all packets, so the cost of copying does not depend on how
    // many packets the second pass processes.
    for keep in [MAX_CALLGRIND_PACKETS, packets] {
        let mut memory = vec![0u8; FRAME_BYTES * MAX_CALLGRIND_PACKETS];
        receive(&mut memory, &all, FRAME_BYTES, 0);
        for batch in memory[..FRAME_BYTES * keep].chunks_mut(FRAME_BYTES * BATCH) {
            process(&mut lab, batch, FRAME_BYTES, 0);
        }
    }
    println!("sessions={sessions} flows={flows} processed={packets}");
}

fn main() -> std::process::ExitCode {
    let options = match options() {
        Ok(options) => options,
        Err(message) => {
            eprintln!("core_bench: {message}");
            return std::process::ExitCode::from(2);
        }
    };
    for sessions in options.sessions {
        match options.callgrind {
            Some(packets) => count(sessions, packets, options.cookie),
            None => measure(sessions, options.packets, options.cookie),
        }
    }
    std::process::ExitCode::SUCCESS
}
