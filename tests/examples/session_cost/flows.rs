//! Opens UDP flows at a fixed rate, and answers them so that their sessions become established.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_tests::in_netns;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto};

/// The backends' port.
pub const BACKEND_PORT: u16 = 5999;

/// The port of the first listener. Each listener receives `FLOWS_PER_LISTENER` flows.
pub const FIRST_LISTENER_PORT: u32 = 6000;
pub const FLOWS_PER_LISTENER: u32 = 60_000;

const FIRST_CLIENT_PORT: u32 = 2000;

/// The number of flows that are opened between two pauses.
const BURST: u32 = 50;

/// A backend's server, which returns every datagram twice until this value is dropped. With only one reply, most flows
/// would not be replicated.
pub struct Echo(Arc<AtomicBool>);

impl Echo {
    pub fn start(netns: &str) -> Result<Echo> {
        let socket =
            in_netns(netns, || Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, BACKEND_PORT))?))?;
        setsockopt(&socket, sockopt::RcvBufForce, &(8 << 20))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let stop = Arc::new(AtomicBool::new(false));
        let echo = Echo(stop.clone());
        std::thread::spawn(move || {
            let mut buffer = [0; 64];
            while !stop.load(Ordering::Relaxed) {
                if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                    // A lost reply shows in the number of replicated sessions.
                    for _ in 0..2 {
                        let _ = socket.send_to(&buffer[..length], from);
                    }
                }
            }
        });
        Ok(echo)
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends one datagram for each of `flows` flows. A raw socket lets one socket use all source ports.
pub fn open(netns: &str, vip: Ipv4Addr, flows: u32, per_s: u32) -> Result<()> {
    let socket = in_netns(netns, || {
        Ok(rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::UDP))?)
    })?;
    let (to, started) = (SocketAddrV4::new(vip, 0), Instant::now());
    let mut datagram = [0; 24];
    datagram[5] = datagram.len() as u8;
    for flow in 0..flows {
        let source = FIRST_CLIENT_PORT + flow % FLOWS_PER_LISTENER;
        let destination = FIRST_LISTENER_PORT + flow / FLOWS_PER_LISTENER;
        datagram[..4].copy_from_slice(&((source << 16) | destination).to_be_bytes());
        rustix::net::sendto(&socket, &datagram, SendFlags::empty(), &to)?;
        if flow % BURST == 0 {
            let due = Duration::from_secs(flow.into()) / per_s;
            std::thread::sleep(due.saturating_sub(started.elapsed()));
        }
    }
    Ok(())
}
