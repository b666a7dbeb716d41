//! Opens the listening sockets, and lets the traffic port refuse new connections before it is closed.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::num::NonZeroU32;

use anyhow::{Context, Result};
use socket2::{Domain, SockRef, Socket, Type};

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

/// Refuses new connections, but lets handshakes in progress complete.
///
/// Closing a listening socket resets the connections in its SYN and accept queues, so their requests would fail.
/// Refusing a connection does not affect the client, because the director then tries another proxy.
pub fn refuse_new_connections(listener: &TcpListener) -> io::Result<()> {
    // Bind to a nonexistent interface, so that no new SYN matches the socket. Handshakes in progress still match by
    // their addresses. Unlike a socket filter, this option needs no privilege. It applies to IPv6 too.
    SockRef::from(listener).bind_device_by_index_v4(NonZeroU32::new(i32::MAX as u32))
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read, Write};
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn refusing_new_connections_keeps_the_accept_queue() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut queued = TcpStream::connect(address).unwrap();
        refuse_new_connections(&listener).unwrap();
        assert_eq!(TcpStream::connect(address).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        queued.write_all(b"x").unwrap();
        listener.accept().unwrap().0.read_exact(&mut [0]).unwrap();
    }
}
