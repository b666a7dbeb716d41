//! Opens sockets and filters packets on the machines of a lab.
//!
//! A call on a socket with a timeout can fail with `EINTR` when any test's child process exits, and must then be
//! repeated.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use crate::prelude::*;

/// Connects from a namespace. `timeout` limits the handshake, and each read and write.
pub fn connect(netns: &str, to: SocketAddr, timeout: Duration) -> Result<TcpStream> {
    let stream = in_netns(netns, || Ok(TcpStream::connect_timeout(&to, timeout)?))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    Ok(stream)
}

/// Like [`connect`], but also sends one byte and waits for its echo.
pub fn connect_echo(netns: &str, to: SocketAddr, timeout: Duration) -> Result<TcpStream> {
    let stream = connect(netns, to, timeout)?;
    echo(&stream, b'?').map(|()| stream)
}

/// Sends a byte, and checks its echo.
pub fn echo(mut stream: &TcpStream, byte: u8) -> Result<()> {
    let mut reply = [0];
    stream.write_all(&[byte])?;
    stream.read_exact(&mut reply)?;
    ensure!(reply == [byte], "the echo differs from the byte that was sent");
    Ok(())
}

/// Checks that the next read fails with this error. `UnexpectedEof` stands for a FIN.
pub fn expect_end(mut stream: &TcpStream, expected: ErrorKind) -> Result<()> {
    let result = stream.read_exact(&mut [0]).map_err(|error| error.kind());
    ensure!(result == Err(expected), "{stream:?} got {result:?} instead of {expected:?}");
    Ok(())
}

/// Creates a connected UDP socket with a new port and a read timeout.
pub fn udp(netns: &str, to: SocketAddr, timeout: Duration) -> Result<UdpSocket> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = in_netns(netns, || Ok(UdpSocket::bind(any)?))?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(timeout))?;
    Ok(socket)
}

/// Receives a datagram, and retries if a signal interrupts the call.
pub fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match socket.recv(buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Runs `handle` for each connection in a thread of its own, until the returned socket is shut down or the test ends.
pub fn serve<T>(
    netns: &str,
    address: SocketAddr,
    handle: impl FnOnce(TcpStream) -> T + Clone + Send + 'static,
) -> Result<TcpListener> {
    let listener = in_netns(netns, || Ok(TcpListener::bind(address)?))?;
    let accepting = listener.try_clone()?;
    std::thread::spawn(move || {
        while let Ok((stream, _)) = accepting.accept() {
            let handle = handle.clone();
            std::thread::spawn(move || drop(handle(stream)));
        }
    });
    Ok(listener)
}

/// The local addresses of a namespace's established connections to `to`.
pub fn connections(netns: &str, to: SocketAddr) -> Result<Vec<SocketAddr>> {
    let text = run_in(netns, &format!("ss -Htn state established dst {to}"))?;
    text.lines().filter_map(|line| line.split_whitespace().nth(2)).map(|a| Ok(a.parse()?)).collect()
}

/// A counter of a namespace's kernel, by its name in `nstat`.
pub fn kernel_counter(netns: &str, name: &str) -> Result<u64> {
    let text = run_in(netns, &format!("nstat -asz {name}"))?;
    text.split_whitespace().find_map(|word| word.parse().ok()).context("nstat has no count")
}

/// Returns the option `-4` or `-6` of the `ip` command, to match the address.
pub fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "-4" } else { "-6" }
}

/// Starts a name server for the domain `test`, with further options of dnsmasq.
pub fn dnsmasq(netns: &str, address: IpAddr, options: &str) -> Result<Background> {
    let line = format!(
        "dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file --no-resolv --no-hosts --user=root \
         --group=root --log-facility=- --local=/test/ --bind-interfaces --listen-address={address} {options}"
    );
    let mut server = start_in(netns, &line)?;
    server.wait_for_text(TIMEOUT, "started").map(|()| server)
}

/// Replaces the test's nftables rules on a netfilter hook. Rules are separated by semicolons.
pub fn filter(netns: &str, hook: &str, rules: &str) -> Result<()> {
    let table = format!("table inet test-{hook}");
    let chain = format!("chain rules {{\ntype filter hook {hook} priority 0\n{rules}\n}}");
    run_in(netns, &format!("nft 'add {table}; flush {table}; {table} {{\n{chain}\n}}'")).map(drop)
}

/// A [`filter`] for the packets that arrive in a namespace. Dropping this value removes its rules.
pub struct Filter<'a>(&'a str);

impl<'a> Filter<'a> {
    /// Installs the nftables `rules` at the prerouting hook of `netns`.
    pub fn add(netns: &'a str, rules: &str) -> Result<Filter<'a>> {
        filter(netns, "prerouting", rules).map(|()| Filter(netns))
    }

    /// The number of packets that the first `counter` in the rules has counted.
    pub fn packets(&self) -> Result<u64> {
        let table = run_in(self.0, "nft list table inet test-prerouting")?;
        let mut words = table.split_whitespace().skip_while(|word| *word != "packets");
        Ok(words.nth(1).context("the rules have no counter")?.parse()?)
    }
}

impl Drop for Filter<'_> {
    fn drop(&mut self) {
        filter(self.0, "prerouting", "").ok();
    }
}
