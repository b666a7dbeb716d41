//! Keeps connections to the lab's echo services busy, from the on-link client and from the client behind the gateway.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::cluster::TIMEOUT;
use holdfast_tests::{Lab, in_netns};

const TCP_PORT: u16 = 7001;
const UDP_PORT: u16 = 7004;
/// The pause between two rounds of exchanges, and the time after which a datagram is sent again.
const INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
enum Socket {
    Tcp(TcpStream),
    Udp(UdpSocket),
}

/// A connection, with the backend that answered first and the address that this backend saw.
#[derive(Debug)]
pub struct Connection {
    socket: Socket,
    sequence: u64,
    first_answer: Option<String>,
}

impl Connection {
    /// Opens a connection from the namespace `client`, and exchanges data once.
    fn open(client: &str, to: SocketAddr) -> Result<Connection> {
        let socket = in_netns(client, || {
            if to.port() == TCP_PORT {
                let stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                return Ok(Socket::Tcp(stream));
            }
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(INTERVAL))?;
            Ok(Socket::Udp(socket))
        })?;
        let mut connection = Connection { socket, sequence: 0, first_answer: None };
        connection.send()?;
        connection.receive().map(|()| connection)
    }

    /// A request without payload, in the format of `chaos/src/workload/wire.rs`.
    fn request(&self) -> Vec<u8> {
        let mut frame = [&b"HFW1\x01\0\0\0"[..], &self.sequence.to_be_bytes(), &[0; 40]].concat();
        let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        frame.extend(frame.iter().fold(0xcbf2_9ce4_8422_2325, fnv).to_be_bytes());
        frame
    }

    fn send(&mut self) -> Result<()> {
        self.sequence += 1;
        let request = self.request();
        match &mut self.socket {
            Socket::Tcp(stream) => Ok(stream.write_all(&request)?),
            Socket::Udp(socket) => Ok(socket.send(&request).map(drop)?),
        }
    }

    fn receive(&mut self) -> Result<()> {
        let (request, mut reply, began) = (self.request(), [0; 64], Instant::now());
        while reply[8..16] != request[8..16] {
            ensure!(began.elapsed() < TIMEOUT, "no reply");
            match &mut self.socket {
                Socket::Tcp(stream) => stream.read_exact(&mut reply)?,
                Socket::Udp(socket) => match socket.recv(&mut reply) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        _ = socket.send(&request)?
                    }
                    other => _ = other?,
                },
            }
        }
        // Comparing the source detects a UDP flow that has got a new session on the same backend.
        let answer = format!("{} from {:x?}", reply[16..18].escape_ascii(), &reply[32..50]);
        let first = self.first_answer.get_or_insert_with(|| answer.clone());
        ensure!(*first == answer, "now answered by {answer}");
        Ok(())
    }
}

/// Opens a connection from each client to each echo listener of the lab.
pub fn open_all(lab: &Lab) -> Result<Vec<Connection>> {
    let json = lab.json()?;
    let mut connections = Vec::new();
    for family in ["vips", "vips6"] {
        for (index, vip) in json[family].as_array().into_iter().flatten().enumerate() {
            let vip: IpAddr = vip.as_str().unwrap_or_default().parse()?;
            // Full NAT has a VIP for each protocol. The last two modes pass the client's address, which needs TCP.
            let ports: &[u16] = match index {
                0 | 7 | 8 => &[TCP_PORT],
                1 => &[UDP_PORT],
                _ => &[TCP_PORT, UDP_PORT],
            };
            for port in ports {
                for client in ["/clients/0/netns", "/clients/1/netns"] {
                    let (client, to) = (lab.text(client)?, SocketAddr::new(vip, *port));
                    let opened = Connection::open(&client, to);
                    connections.push(opened.with_context(|| format!("from {client} to {to}"))?);
                }
            }
        }
    }
    Ok(connections)
}

/// New connections, and a channel that reports the end of the next round.
type Request = (Vec<Connection>, Sender<()>);

/// A thread that exchanges data on all its connections until one of them fails.
pub struct Traffic {
    requests: Sender<Request>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Traffic {
    pub fn start(mut connections: Vec<Connection>) -> Traffic {
        let (requests, receiver) = channel::<Request>();
        let thread = std::thread::spawn(move || {
            loop {
                let done = match receiver.recv_timeout(INTERVAL) {
                    Ok((more, done)) => {
                        connections.extend(more);
                        Some(done)
                    }
                    Err(RecvTimeoutError::Timeout) => None,
                    Err(RecvTimeoutError::Disconnected) => return Ok(()),
                };
                for step in [Connection::send, Connection::receive] {
                    for connection in &mut connections {
                        step(connection).with_context(|| format!("{connection:?} is lost"))?;
                    }
                }
                done.map(|done| done.send(()));
            }
        });
        Traffic { requests, thread: Some(thread) }
    }

    /// Adds connections, and waits until every connection has exchanged data again.
    pub fn add(&mut self, more: Vec<Connection>) -> Result<()> {
        let (done, round) = channel();
        if self.requests.send((more, done)).is_ok() && round.recv().is_ok() {
            return Ok(());
        }
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(Err(error))) => Err(error),
            _ => bail!("the traffic has ended"),
        }
    }

    /// Waits until every connection has exchanged data again.
    pub fn verify(&mut self) -> Result<()> {
        self.add(Vec::new())
    }
}
