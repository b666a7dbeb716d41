//! Gives a client a link with a long round trip. A thread delays the frames, because many kernels lack netem.

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use holdfast_test_support::link::RawSocket;
use holdfast_tests::netns::Namespace;
use holdfast_tests::prelude::*;

pub const ROUND_TRIP: Duration = Duration::from_millis(200);

/// The resolution of the delay.
const TICK: Duration = Duration::from_millis(2);
/// The maximum number of frames that are queued in each direction.
const MAX_FRAMES: usize = 4_096;

/// A client's slow link. Dropping this value removes the link.
pub struct DistantClient {
    stop: Sender<()>,
    relay: Option<JoinHandle<()>>,
}

impl DistantClient {
    /// Connects a client's namespace to the router by a second link, which becomes its default route.
    pub fn connect(lab: &Lab, client: &str) -> Result<DistantClient> {
        let (wire, router) = (Namespace::unnamed(), lab.router());
        let shell =
            |netns: &str, script: &str| stdout_of(command_in(netns, "sh").args(["-ec", script]));
        for (netns, n) in [(router, 1), (client, 2)] {
            wire.ip(&format!("link add end{n} up type veth peer name slow netns {netns}"));
            shell(netns, &format!("ip address add 10.72.200.{n}/24 dev slow"))?;
            shell(netns, "ethtool -K slow tx off; ip link set slow up")?;
        }
        shell(client, "ip route replace default via 10.72.200.1")?;
        let ends = wire.run(|| ["end1", "end2"].map(RawSocket::open));
        let (stop, stopped) = channel();
        Ok(DistantClient { stop, relay: Some(std::thread::spawn(move || relay(&ends, &stopped))) })
    }
}

impl Drop for DistantClient {
    fn drop(&mut self) {
        self.stop.send(()).ok();
        self.relay.take().map(JoinHandle::join);
    }
}

fn relay(ends: &[RawSocket; 2], stop: &Receiver<()>) {
    let mut queues = [VecDeque::new(), VecDeque::new()];
    while stop.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        for (from, queue) in queues.iter_mut().enumerate() {
            let frames = std::iter::from_fn(|| ends[from].receive()).take(MAX_FRAMES - queue.len());
            queue.extend(frames.map(|frame| (Instant::now(), frame)));
            let due = queue.partition_point(|(arrived, _)| arrived.elapsed() >= ROUND_TRIP / 2);
            queue.drain(..due).for_each(|(_, frame)| ends[1 - from].send(&frame));
        }
    }
}
