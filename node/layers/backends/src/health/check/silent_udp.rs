//! Checks a UDP server that need not reply: pings its host, sends a datagram, and waits for an ICMP error.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};

use super::dialogue::Exchange;
use super::hosts::{Host, Hosts};
use super::{icmp, udp};
use crate::health::failure::Failure;
use crate::health::silence::{Ping, Silence};
use crate::health::target::Target;

/// The time for which a check keeps its turn while no error arrives.
const TURN_TIME: Duration = Duration::from_millis(250);

/// A socket that stays open between checks, because the error for an absent host takes longer than most timeouts.
struct Kept {
    socket: UdpSocket,
    opened: Instant,
    _permit: OwnedSemaphorePermit,
}

/// The state of one backend's successive checks.
#[derive(Default)]
pub(super) struct SilentUdp {
    silence: Silence,
    kept: Option<Kept>,
}

impl SilentUdp {
    pub(super) async fn check(
        &mut self,
        target: &Target,
        exchange: &Exchange,
        hosts: &Hosts,
    ) -> Result<(), Failure> {
        let host = hosts.get(target.address.ip());
        let started = Instant::now();
        let ping = ping(&host, target.address, target.timeout() / 2).await;
        let limit = target.timeout().saturating_sub(started.elapsed()).max(target.timeout() / 2);
        // After a lost ping, silence fails anyway.
        let turn = if ping == Ping::Lost { None } else { host.take_turn().await };
        let (socket, opened, permit) = match self.kept.take() {
            Some(Kept { socket, opened, _permit }) => (socket, opened, Some(_permit)),
            None => (udp::open(target.address)?, Instant::now(), None),
        };
        let result = {
            let round_trip =
                timeout(limit, udp::round_trip(&socket, target.address, exchange, &host));
            let release = async {
                tokio::time::sleep(TURN_TIME).await;
                drop(turn);
            };
            super::drive(release, round_trip).await
        };
        if let Ok(result) = result {
            self.silence.record(&result);
            return result;
        }
        if ping == Ping::Inconclusive {
            let permit = permit.or_else(|| hosts.permit_to_keep());
            self.kept = permit.map(|_permit| Kept { socket, opened, _permit });
        }
        self.silence.result(ping, self.kept.as_ref().map(|kept| kept.opened.elapsed()))
    }
}

async fn ping(host: &Host, address: SocketAddr, limit: Duration) -> Ping {
    let is_known_up = || host.record.lock().is_known_up(Instant::now());
    if is_known_up() {
        return Ping::Answered;
    }
    match timeout(limit, icmp::check(address.ip())).await {
        Ok(Ok(())) => {
            host.record.lock().last_pong = Some(Instant::now());
            Ping::Answered
        }
        Ok(Err(Failure::Backend(_))) | Err(_) if host.record.lock().last_pong.is_some() => {
            if is_known_up() || answers_tcp(address, limit).await {
                Ping::Answered
            } else {
                Ping::Lost
            }
        }
        _ => Ping::Inconclusive,
    }
}

/// Whether a host accepts or refuses a connection. Either shows that it is running, although it ignores pings.
async fn answers_tcp(address: SocketAddr, limit: Duration) -> bool {
    match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == ErrorKind::ConnectionRefused,
        Err(_) => false,
    }
}
