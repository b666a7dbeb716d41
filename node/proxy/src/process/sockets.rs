//! Opens the listening sockets, and prepares the traffic port for being closed.

use std::io;
use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, Result};
use socket2::{Domain, SockFilter, SockRef, Socket, Type};

use super::identity::Identity;

/// The kernel reduces this value to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;

/// The two listening sockets.
pub struct Sockets {
    pub traffic: TcpListener,
    pub status: TcpListener,
}

impl Sockets {
    pub fn bind(identity: &Identity) -> Result<Sockets> {
        let status = SocketAddr::new(identity.address.ip(), identity.status_port);
        Ok(Sockets { traffic: listen(identity.address)?, status: listen(status)? })
    }
}

fn listen(address: SocketAddr) -> Result<TcpListener> {
    let listen = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        io::Result::Ok(socket.into())
    };
    listen().with_context(|| {
        format!(
            "cannot listen on the enrolled address {address}; it must belong to this machine, and no \
             other process may use the port"
        )
    })
}

/// Drops the SYN of each new connection, but lets handshakes in progress complete.
///
/// Closing a listening socket resets the connections that it has answered and not yet handed to `accept`, and their
/// requests would fail. A client whose SYN is dropped retransmits it, and then reaches another proxy.
pub fn ignore_new_connections(listener: &TcpListener) -> io::Result<()> {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_SET: u16 = 0x45;
    const RETURN: u16 = 0x06;
    const FLAGS_OFFSET: u32 = 13;
    const SYN: u32 = 0x02;
    // The filter of a TCP socket sees a segment from its TCP header on, and returns the number of bytes to keep.
    SockRef::from(listener).attach_filter(&[
        SockFilter::new(LOAD_BYTE, 0, 0, FLAGS_OFFSET),
        SockFilter::new(JUMP_IF_SET, 0, 1, SYN),
        SockFilter::new(RETURN, 0, 0, 0),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
    ])
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read, Write};
    use std::net::TcpStream;
    use std::time::Duration;

    use super::*;

    #[test]
    fn filter_drops_only_new_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut queued = TcpStream::connect(address).unwrap();
        ignore_new_connections(&listener).unwrap();
        let error = TcpStream::connect_timeout(&address, Duration::from_millis(200)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
        queued.write_all(b"x").unwrap();
        listener.accept().unwrap().0.read_exact(&mut [0]).unwrap();
    }
}
