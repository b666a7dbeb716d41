//! Opens bursts of short connections from ports that are chosen in advance. The router picks a director based on a
//! connection's ports. A test that knows the ports can therefore ask the router which director a connection will use
//! before the connection exists.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use tokio::net::TcpSocket;
use tokio::task::spawn_local;

use super::echo::{ExchangePattern, connected, run_exchanges};
use super::record::{Cohort, Transport};
use super::recorder::Recorder;

/// Sockets that are bound but not connected yet, each with its destination.
#[derive(Default)]
pub struct Reserved(BTreeMap<SocketAddr, (TcpSocket, SocketAddr)>);

impl Reserved {
    /// Binds `count` sockets and assigns `targets` to them in turn. Each socket gets its own port on the local address
    /// from which its target is reachable.
    pub fn bind(count: u32, targets: &[SocketAddr]) -> Result<Reserved> {
        let mut sources = Vec::new();
        for target in targets {
            let source = source_address(*target)
                .with_context(|| format!("finding the source address for {target}"))?;
            sources.push((source, *target));
        }
        let one = |(source, target): (IpAddr, SocketAddr)| -> io::Result<_> {
            let socket = bind_socket(source)?;
            Ok((socket.local_addr()?, (socket, target)))
        };
        let bound =
            sources.into_iter().cycle().take(count as usize).map(one).collect::<io::Result<_>>();
        bound.map(Reserved).with_context(|| format!("binding {count} sockets"))
    }

    /// The local address and the destination of each socket.
    pub fn address_pairs(&self) -> Vec<(SocketAddr, SocketAddr)> {
        self.0.iter().map(|(local, (_, target))| (*local, *target)).collect()
    }

    /// Connects the sockets that are bound to `locals`, and closes the other sockets. The connections are spread
    /// evenly over `spread_ms`. Must run in a `LocalSet`.
    pub fn open(
        mut self,
        recorder: &Recorder,
        locals: &[SocketAddr],
        spread_ms: u64,
    ) -> Result<()> {
        for (number, local) in (0..).zip(locals.iter().copied()) {
            let (socket, target) =
                self.0.remove(&local).with_context(|| format!("{local} is not reserved"))?;
            let wait = Duration::from_micros(spread_ms * 1000 * number / locals.len() as u64);
            let recorder = recorder.clone();
            spawn_local(async move {
                tokio::time::sleep(wait).await;
                let handle = recorder.open(Cohort::Young, Transport::Tcp, target);
                handle.local(Ok(local));
                match socket.connect(target).await {
                    Ok(stream) => run_exchanges(&handle, connected(&handle, stream), pace()).await,
                    Err(error) => handle.io_failed("connecting", &error),
                }
            });
        }
        Ok(())
    }
}

/// Returns the unspecified address of the same family as `target`, with port 0.
pub fn wildcard_address(target: SocketAddr) -> SocketAddr {
    match target {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// The local source address for reaching `target`.
pub fn source_address(target: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(wildcard_address(target))?;
    socket.connect(target)?;
    socket.local_addr().map(|local| local.ip())
}

/// Creates an unconnected socket that is bound to a free port on `source`.
pub fn bind_socket(source: IpAddr) -> io::Result<TcpSocket> {
    let socket = if source.is_ipv6() { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
    socket.bind(SocketAddr::new(source, 0))?;
    Ok(socket)
}

/// Returns the exchange pattern of a burst's connections. They live for six to ten seconds, so they are too new to have
/// been replicated when the fault is injected, and they still exchange data after the fault.
fn pace() -> ExchangePattern {
    ExchangePattern { every_ms: 500..=900, exchanges: Some(rand::rng().random_range(10..=13)) }
}
