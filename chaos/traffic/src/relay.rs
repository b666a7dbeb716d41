//! Simulates a bad network between directors with a UDP relay, because many kernels lack netem. The relay drops some
//! datagrams and delays the others by random times, which also reorders them.
//!
//! The router redirects the datagrams between directors to ports of this program. The relay forwards each datagram
//! with the sending director's address as its source.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket as StdSocket};
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::net::UdpSocket;
use tokio::task::spawn_local;

use crate::machine::PEER_PORT;

/// The loss and delay that the relay applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::Args)]
pub struct Impairment {
    /// The percentage of datagrams to drop
    #[arg(long, default_value_t = 10)]
    pub loss_percent: u32,
    /// The minimum delay (ms)
    #[arg(long = "least-ms", default_value_t = 2)]
    pub min_delay_ms: u64,
    /// The maximum delay (ms)
    #[arg(long = "most-ms", default_value_t = 8)]
    pub max_delay_ms: u64,
    /// The seed for the random losses and delays
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

/// The relay's port for datagrams from director `from` to director `to`. Both are indices into the list of directors.
pub fn port(from: usize, to: usize) -> u16 {
    20_000 + (from * 64 + to) as u16
}

impl Impairment {
    /// Chooses a datagram's delay. Returns `None` if the datagram is to be dropped.
    fn choose_delay(&self, random: &mut SmallRng) -> Option<Duration> {
        if random.random_range(0..100) < self.loss_percent {
            return None;
        }
        let micros = random.random_range(self.min_delay_ms * 1000..=self.max_delay_ms * 1000);
        Some(Duration::from_micros(micros))
    }
}

/// Relays datagrams until the process exits. Must run in a `LocalSet`.
pub(crate) async fn main(directors: Vec<Ipv4Addr>, impairment: Impairment) -> Result<()> {
    let senders: Vec<Rc<UdpSocket>> =
        directors.iter().map(|d| transparent_socket(*d).map(Rc::new)).collect::<Result<_>>()?;
    for (from, sender) in senders.iter().enumerate() {
        for (to, target) in directors.iter().enumerate().filter(|(to, _)| *to != from) {
            let address = (Ipv4Addr::UNSPECIFIED, port(from, to));
            let receiver = UdpSocket::bind(address).await.context("binding a relay port")?;
            let target = SocketAddrV4::new(*target, PEER_PORT);
            let random = SmallRng::seed_from_u64(impairment.seed ^ u64::from(port(from, to)));
            spawn_local(relay_datagrams(receiver, sender.clone(), target, impairment, random));
        }
    }
    println!("ready");
    std::future::pending().await
}

/// Creates a socket that sends from a director's address.
fn transparent_socket(director: Ipv4Addr) -> Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Inet, SockType::Datagram, flags, None)?;
    setsockopt(&socket, sockopt::IpTransparent, &true)?;
    let address = SockaddrIn::from(SocketAddrV4::new(director, PEER_PORT));
    bind(socket.as_raw_fd(), &address).with_context(|| format!("sending as {director}"))?;
    Ok(UdpSocket::from_std(StdSocket::from(socket))?)
}

async fn relay_datagrams(
    receiver: UdpSocket,
    sender: Rc<UdpSocket>,
    target: SocketAddrV4,
    impairment: Impairment,
    mut random: SmallRng,
) {
    let mut bytes = vec![0; 65_536];
    loop {
        let Ok((got, _)) = receiver.recv_from(&mut bytes).await else { continue };
        let Some(delay) = impairment.choose_delay(&mut random) else { continue };
        let (datagram, sender) = (bytes[..got].to_vec(), sender.clone());
        spawn_local(async move {
            tokio::time::sleep(delay).await;
            sender.send_to(&datagram, target).await.ok();
        });
    }
}

/// The router's nftables rules that redirect traffic between directors to the relay, except for the relay's own output.
/// Apply the three batches in order. Connection tracking is disabled until the last batch: otherwise a packet that
/// arrives while the rules are incomplete would create a tracking entry without DNAT, and its flow would bypass the
/// relay.
pub fn rules(directors: &[(String, Ipv4Addr, Ipv4Addr)]) -> [String; 3] {
    let disable_tracking = format!(
        "add table ip relay\n\
         add chain ip relay early {{ type filter hook prerouting priority -300; }}\n\
         add rule ip relay early udp dport {PEER_PORT} notrack\n"
    );
    let mut text = format!(
        "add chain ip relay in {{ type nat hook prerouting priority -100; }}\n\
         add chain ip relay own {{ type filter hook output priority -300; }}\n\
         add rule ip relay own udp dport {PEER_PORT} notrack\n"
    );
    for (from, (device, source, gateway)) in directors.iter().enumerate() {
        for (to, (_, target, _)) in directors.iter().enumerate().filter(|(to, _)| *to != from) {
            let port = port(from, to);
            text += &format!(
                "add rule ip relay in iif \"{device}\" ip saddr {source} ip daddr {target} \
                 udp dport {PEER_PORT} counter dnat to {gateway}:{port}\n"
            );
        }
    }
    [disable_tracking, text, "flush chain ip relay early\n".into()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_are_dropped_or_randomly_delayed() {
        let impairment = Impairment { loss_percent: 10, min_delay_ms: 2, max_delay_ms: 8, seed: 1 };
        let mut random = SmallRng::seed_from_u64(1);
        let delays: Vec<_> = (0..10_000).map(|_| impairment.choose_delay(&mut random)).collect();
        let lost = delays.iter().filter(|f| f.is_none()).count();
        assert!((800..1_200).contains(&lost), "{lost}");
        let late: Vec<Duration> = delays.into_iter().flatten().collect();
        assert!(late.iter().all(|d| (2_000..=8_000).contains(&(d.as_micros() as u64))));
        assert!(
            late.windows(2).any(|w| w[0] > w[1] + Duration::from_millis(1)),
            "delays differ enough to reorder datagrams"
        );
    }

    #[test]
    fn each_director_pair_has_a_distinct_port() {
        let mut ports: Vec<u16> =
            (0..16).flat_map(|from| (0..16).map(move |to| port(from, to))).collect();
        ports.sort();
        ports.dedup();
        assert_eq!(ports.len(), 256);
    }
}
