//! Adds listeners and opens connections through them. The test holds both the client's and the server's socket.

use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use holdfast_tests::prelude::*;
use socket2::{Domain, SockRef, Socket, Type};

pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The IP versions of a VIP and its backend.
pub type Families = (u8, u8);
pub const IPV4: Families = (4, 4);
pub const FAMILIES: [Families; 4] = [IPV4, (6, 6), (6, 4), (4, 6)];

pub const ALWAYS: &str = "syn-cookies = \"always\"\n";

/// A lab, with the namespaces of its client, router and backend.
pub struct Testbed<'a> {
    pub lab: &'a Lab,
    pub cluster: Cluster<'a>,
    pub client: &'a str,
    pub router: &'a str,
    pub backend: &'a str,
    next_port: Cell<u16>,
}

/// A listener and its group. The backend has the listener's port.
pub struct Service {
    pub name: String,
    pub vip: SocketAddr,
}

impl<'a> Testbed<'a> {
    pub fn new(lab: &'a Lab) -> Testbed<'a> {
        let (client, router, backend) = (lab.client(), lab.router(), lab.backend());
        Testbed { lab, cluster: Cluster::of(lab), client, router, backend, next_port: 9_000.into() }
    }

    /// Adds a listener with further `keys`. It uses one of the lab's own VIPs, which is already routed.
    pub fn add(&self, (front, back): Families, keys: &str) -> Result<Service> {
        let port = self.next_port.replace(self.next_port.get() + 1);
        let (name, b1) = (format!("port-{port}"), &self.lab.backends[0]);
        let vip = if front == 4 { self.lab.vips[0] } else { self.lab.vips6[0] };
        let backend = SocketAddr::new(if back == 4 { b1.addr } else { b1.addr6 }, port);
        self.cluster.extend_configuration(&format!(
            "\n[[listener]]\nname = \"{name}\"\nvip = \"{vip}\"\nport = {port}\ngroup = \"{name}\"\n{keys}\n\
             [[group]]\nname = \"{name}\"\nhealth = {{ type = \"none\" }}\n\
             [[group.backend]]\nname = \"b1\"\naddress = \"{backend}\"\n"
        ))?;
        self.cluster.wait_until_applied(&[])?;
        Ok(Service { name, vip: SocketAddr::new(vip, port) })
    }

    /// Opens the backend's socket for a service.
    pub fn listen(&self, service: &Service) -> Result<TcpListener> {
        let address = (Ipv6Addr::UNSPECIFIED, service.vip.port());
        // Retry the bind, because a process that another test is starting may still hold a copy of the previous socket.
        let bind = || in_netns(self.backend, || Ok(TcpListener::bind(address)?));
        let listener = eventually("the port is free", TIMEOUT, bind)?;
        // Accepted sockets inherit these settings.
        configure(&SockRef::from(&listener))?;
        Ok(listener)
    }

    pub fn connect(&self, service: &Service) -> Result<TcpStream> {
        self.connect_with(service, |_| Ok(()))
    }

    pub fn connect_with(
        &self,
        service: &Service,
        prepare: impl FnOnce(&Socket) -> std::io::Result<()>,
    ) -> Result<TcpStream> {
        let domain = Domain::for_address(service.vip);
        let socket = in_netns(self.client, || Ok(Socket::new(domain, Type::STREAM, None)?))?;
        configure(&socket)?;
        prepare(&socket)?;
        socket
            .connect_timeout(&service.vip.into(), TIMEOUT)
            .context("the client cannot connect")?;
        Ok(socket.into())
    }

    /// Each director's count of a listener's cookies that were `sent`, `accepted` or `rejected`.
    pub fn cookies(&self, listener: &str, result: &str) -> Result<Vec<f64>> {
        let labels = [&format!("listener=\"{listener}\"")[..], &format!("result=\"{result}\"")];
        self.cluster.values("holdfast_syn_cookies_total", &labels)
    }

    /// Waits until at least `count` of a listener's connections have begun with a cookie.
    pub fn wait_for_accepted(&self, listener: &str, count: u32) -> Result<()> {
        eventually(&format!("{listener} has accepted {count} cookies"), TIMEOUT, || {
            let accepted = self.cookies(listener, "accepted")?;
            ensure!(accepted.iter().sum::<f64>() >= count.into(), "{accepted:?}");
            Ok(())
        })
    }
}

fn configure(socket: &Socket) -> std::io::Result<()> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    socket.set_tcp_nodelay(true)
}

pub fn accept(listener: &TcpListener) -> Result<TcpStream> {
    Ok(listener.accept().context("no connection reached the server")?.0)
}

/// Checks the next bytes of a stream.
pub fn expect(mut stream: &TcpStream, expected: &[u8]) -> Result<()> {
    let (mut bytes, text) = (vec![0; expected.len()], expected.escape_ascii());
    stream.read_exact(&mut bytes).with_context(|| format!("{text} did not arrive"))?;
    ensure!(bytes == expected, "received {} instead of {text}", bytes.escape_ascii());
    Ok(())
}

/// Sends a message from `first` to `second`, and a reply.
pub fn converse(mut first: &TcpStream, mut second: &TcpStream) -> Result<()> {
    first.write_all(b"greeting")?;
    expect(second, b"greeting")?;
    second.write_all(b"reply")?;
    expect(first, b"reply")
}
