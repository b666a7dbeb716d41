//! Delays the frames on the link between two sites. A user-space process holds and forwards the frames, because many
//! kernels lack netem.

use std::collections::VecDeque;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send, setsockopt, sockopt};

use crate::packet_socket::packet_socket;

/// The round trip between the sites.
pub const ROUND_TRIP: Duration = Duration::from_millis(30);

/// The two interfaces between which the delaying process copies frames.
pub const PORTS: [&str; 2] = ["east", "west"];

/// The interval at which frames are copied in batches. Waking for each frame would take too much CPU time from the
/// directors.
const TICK: Duration = Duration::from_millis(1);

/// The maximum number of frames in flight.
const CAPACITY: usize = 16_384;

/// Copies frames until a socket fails.
pub fn main() -> Result<()> {
    let sockets = [packet_socket(PORTS[0])?.0, packet_socket(PORTS[1])?.0];
    sockets
        .iter()
        .try_for_each(|socket| setsockopt(socket, sockopt::RcvBufForce, &(CAPACITY * 2_048)))?;
    let [east, west] = sockets.each_ref().map(AsRawFd::as_raw_fd);
    let (mut frames, mut buffer) = (VecDeque::new(), [0; 16_384]);
    loop {
        let now = Instant::now();
        for (from, to) in [(east, west), (west, east)] {
            while frames.len() < CAPACITY {
                match recv(from, &mut buffer, MsgFlags::MSG_DONTWAIT) {
                    Err(Errno::EAGAIN) => break,
                    length => frames.push_back((now, to, buffer[..length?].to_vec())),
                }
            }
        }
        // Send frames one tick early, because batching adds half a tick on average both to receiving and to sending.
        let due = frames.partition_point(|(received, ..)| *received + ROUND_TRIP / 2 <= now + TICK);
        for (_, to, frame) in frames.drain(..due) {
            if let Err(error) = send(to, &frame, MsgFlags::empty()) {
                eprintln!("a frame was dropped: {error}");
            }
        }
        std::thread::sleep(TICK);
    }
}
