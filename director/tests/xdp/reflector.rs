//! Provides a packet core that runs behind a real XDP program and returns every frame to its sender.
//!
//! The packet core is the part of a worker that decides what happens to each frame; it performs no I/O.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use etherparse::PacketBuilder;
use holdfast_director::core::{DropReason, Frame, Verdict};
use holdfast_director::steering::AttachedMode;
use holdfast_director::worker::{PacketCore, Pool, PoolConfig, SendPacket};
use holdfast_director::xdp::XdpError;
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::Addr;
use holdfast_test_support::link::{DIRECTOR_MAC, Link, PEER_MAC, RawSocket, wait_for};

pub const VIP: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);
pub const LIP: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// Swaps each frame's MAC addresses and sends the frame back. The reflector can also send one frame of its own.
pub struct Reflector {
    /// Whether the reflector sends `GREETING` at the next call of `run_pending`.
    pub announce: bool,
}

/// The frame that the reflector sends unprompted if `announce` is set.
const GREETING: [u8; 60] = {
    let mut frame = [0x5a; 60];
    let mut i = 0;
    while i < 6 {
        frame[i] = PEER_MAC[i];
        frame[6 + i] = holdfast_director::port::alias(0)[i];
        i += 1;
    }
    frame
};

impl PacketCore for Reflector {
    fn process(&mut self, _now_ns: u64, frames: &mut [Frame<'_>], verdicts: &mut [Verdict]) {
        for (frame, verdict) in frames.iter_mut().zip(verdicts) {
            if let Some(macs) = frame.packet_mut().get_mut(..12) {
                macs.rotate_left(6);
                *verdict = Verdict::Transmit;
            }
        }
    }

    fn run_pending(&mut self, _now_ns: u64, _received: usize, send: &mut SendPacket<'_>) {
        if std::mem::take(&mut self.announce) {
            assert_eq!(send(&GREETING), Ok(()));
        }
    }

    fn has_waiting_packets(&self) -> bool {
        false
    }

    fn on_unsent(&mut self, _reason: DropReason) {}

    fn on_discarded(&mut self, _frames: u64, _bytes: u64) {}
}

pub fn config(workers: u16, mode: XdpMode) -> PoolConfig {
    PoolConfig { workers, mode, ..PoolConfig::new("d0") }
}

/// The hook of the first interface.
pub fn mode_of(pool: &Pool) -> Option<AttachedMode> {
    pool.interfaces()[0].mode.clone()
}

pub fn is_greeting(frame: &[u8]) -> bool {
    frame[6..12] == DIRECTOR_MAC && frame[12..] == GREETING[12..]
}

/// Sends a frame until it is reflected.
pub fn wait_for_reflection(raw: &RawSocket, frame: &[u8]) {
    wait_for("the reflected frame", || {
        raw.send(frame);
        std::iter::from_fn(|| raw.receive()).any(|f| f == reflected(frame))
    });
}

pub fn start(link: &Link, config: &PoolConfig) -> Result<Pool, XdpError> {
    start_after(None, link, config)
}

pub fn start_after(
    previous: Option<OwnedFd>,
    link: &Link,
    config: &PoolConfig,
) -> Result<Pool, XdpError> {
    link.director.run(|| {
        Pool::start_replacing(previous, config, [Addr::from(VIP)], [Addr::from(LIP)], |_, _| {
            Reflector { announce: false }
        })
    })
}

/// A UDP datagram from the peer.
pub fn datagram(to: Ipv4Addr, source_port: u16) -> Vec<u8> {
    let builder = PacketBuilder::ethernet2(PEER_MAC, DIRECTOR_MAC)
        .ipv4([192, 0, 2, 2], to.octets(), 64)
        .udp(source_port, 4242);
    let mut frame = Vec::new();
    builder.write(&mut frame, &[7; 20]).unwrap();
    frame
}

pub fn reflected(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    frame[..12].rotate_left(6);
    frame
}
