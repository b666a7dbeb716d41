//! Runs many UDP flows that each send one datagram a second, and records what happens to every datagram.

use std::io::{IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use holdfast_tests::numbered::{Clients, paced};
use holdfast_tests::prelude::*;
use nix::libc::{in_addr, in_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrStorage,
};
use nix::sys::socket::{recvmsg, sendmsg, setsockopt, sockopt};
use nix::sys::time::TimeSpec;

use super::SERVICE;

/// The flows' start times are spread over this many seconds.
const RAMP_SECONDS: usize = 8;
const BURSTS_PER_SECOND: usize = 500;

/// The history of one datagram. Arrival times are kernel timestamps, so they exclude any scheduling delay of the test's
/// threads.
#[derive(Clone, Default)]
pub struct Datagram {
    pub sent: OnceLock<SystemTime>,
    /// The number of the backend that received the datagram, and the LIP and local port from which it came.
    pub path: OnceLock<(u8, SocketAddr)>,
    /// How long the backend took to reply after the datagram arrived.
    pub held: OnceLock<Duration>,
    pub answered: OnceLock<SystemTime>,
}

/// The progress of the client.
pub struct Sender {
    started: Instant,
    bursts: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Sender {
    /// How far the client is behind its schedule. While it is behind, it sends as fast as it can.
    pub fn lag(&self) -> Duration {
        let sent = self.bursts.load(Relaxed) as f64 / BURSTS_PER_SECOND as f64;
        self.started.elapsed().saturating_sub(Duration::from_secs_f64(sent))
    }

    /// Ends the traffic early.
    pub fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }
}

fn bind(netns: &str, address: SocketAddr) -> Result<UdpSocket> {
    let socket = in_netns(netns, || Ok(UdpSocket::bind(address)?))?;
    setsockopt(&socket, sockopt::RcvBufForce, &(16 << 20))?;
    setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    Ok(socket)
}

/// Sends a datagram from the flow's own address, which [`Clients`] provides. The source is set for each datagram, so
/// that all flows can share a socket.
fn send(socket: &UdpSocket, flow: usize, index: usize) -> Result<()> {
    let source =
        in_addr { s_addr: u32::from_ne_bytes([10, 80, flow as u8, (flow >> 8) as u8 + 1]) };
    let info = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: source, ipi_addr: source };
    let (payload, to) = (index.to_ne_bytes(), SockaddrStorage::from(SERVICE));
    let control = [ControlMessage::Ipv4PacketInfo(&info)];
    sendmsg(socket.as_raw_fd(), &[IoSlice::new(&payload)], &control, MsgFlags::empty(), Some(&to))?;
    Ok(())
}

/// Calls `handle` with the index, source and arrival time of each datagram. Returns once sending has ended and no more
/// datagrams arrive.
fn receive(
    socket: &UdpSocket,
    has_ended: &AtomicBool,
    handle: impl Fn(usize, SocketAddr, SystemTime),
) {
    let (mut payload, mut control) = ([0; size_of::<usize>()], nix::cmsg_space!(TimeSpec));
    loop {
        let buffers = &mut [IoSliceMut::new(&mut payload)];
        let received = recvmsg::<SockaddrIn>(
            socket.as_raw_fd(),
            buffers,
            Some(&mut control),
            MsgFlags::empty(),
        );
        match received
            .map(|message| (message.address, message.cmsgs().ok().and_then(|mut all| all.next())))
        {
            Ok((Some(from), Some(ControlMessageOwned::ScmTimestampns(at)))) => {
                handle(usize::from_ne_bytes(payload), from.into(), UNIX_EPOCH + Duration::from(at));
            }
            Ok(other) => panic!("a datagram lacks its source or its timestamp: {other:?}"),
            Err(_) if has_ended.load(Relaxed) => return,
            Err(_) => {}
        }
    }
}

/// Runs `flows` flows for `seconds`, and `action` beside them. Returns each flow's datagrams and the action's result.
pub fn run<T>(
    lab: &Lab,
    flows: usize,
    seconds: usize,
    action: impl FnOnce(&Sender) -> Result<T>,
) -> Result<(Vec<Vec<Datagram>>, T)> {
    Clients::new(lab)?;
    let client = bind(lab.client(), (Ipv4Addr::UNSPECIFIED, 0).into())?;
    let servers = concurrently(&lab.backends, |b| bind(&b.netns, (b.addr, SERVICE.port()).into()))?;
    let (log, has_ended) =
        (vec![vec![Datagram::default(); seconds]; flows], &AtomicBool::new(false));
    let datagram = |index: usize| &log[index % flows][index / flows];
    let progress = &Sender { started: Instant::now(), bursts: 0.into(), is_stopped: false.into() };
    let result = std::thread::scope(|scope| {
        for (number, server) in (1..).zip(&servers) {
            scope.spawn(move || {
                receive(server, has_ended, |index, from, at| {
                    datagram(index).path.get_or_init(|| (number, from));
                    datagram(index).held.get_or_init(|| at.elapsed().unwrap_or_default());
                    server.send_to(&index.to_ne_bytes(), from).ok();
                });
            });
        }
        scope.spawn(|| {
            receive(&client, has_ended, |index, _, at| {
                datagram(index).answered.get_or_init(|| at);
            });
        });
        let sender = scope.spawn(|| {
            let first = |burst: u32| burst as usize * flows / BURSTS_PER_SECOND;
            let sent = paced((seconds * BURSTS_PER_SECOND) as u32, BURSTS_PER_SECOND as u32)
                .take_while(|_| !progress.is_stopped.load(Relaxed))
                .inspect(|burst| progress.bursts.store(*burst as usize, Relaxed))
                .flat_map(|burst| first(burst)..first(burst + 1))
                .filter(|index| index % flows % RAMP_SECONDS <= index / flows)
                .try_for_each(|index| {
                    datagram(index).sent.get_or_init(SystemTime::now);
                    send(&client, index % flows, index)
                });
            has_ended.store(true, Relaxed);
            sent
        });
        let result = action(progress);
        sender.join().expect("the thread panicked").context("cannot send").and(result)
    })?;
    Ok((log, result))
}
