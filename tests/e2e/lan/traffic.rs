//! Keeps connections to the lab's echo services busy, from the on-link client and from the client behind the gateway.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use holdfast_chaos::wire::{Frame, HEADER_LEN, Kind};
use holdfast_chaos::{ECHO_PORT, UDP_PORT};
use holdfast_tests::prelude::*;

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
        let socket = match to.port() {
            ECHO_PORT => Socket::Tcp(net::connect(client, to, TIMEOUT)?),
            _ => Socket::Udp(net::udp(client, to, INTERVAL)?),
        };
        let mut connection = Connection { socket, sequence: 0, first_answer: None };
        connection.send()?;
        connection.receive().map(|()| connection)
    }

    fn request(&self) -> Vec<u8> {
        Frame::from_client(Kind::Request, self.sequence, Vec::new()).encode()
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
        let (request, mut reply, began) = (self.request(), [0; HEADER_LEN], Instant::now());
        while !Frame::decode(&reply).is_ok_and(|frame| frame.seq == self.sequence) {
            ensure!(began.elapsed() < TIMEOUT, "no reply");
            match &mut self.socket {
                Socket::Tcp(stream) => stream.read_exact(&mut reply)?,
                Socket::Udp(socket) => match net::receive(socket, &mut reply) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        _ = socket.send(&request)?
                    }
                    other => _ = other?,
                },
            }
        }
        // Comparing the source detects a UDP flow that has got a new session on the same backend.
        let answer =
            Frame::decode(&reply).map(|frame| format!("{} from {}", frame.name, frame.source))?;
        let first = self.first_answer.get_or_insert_with(|| answer.clone());
        ensure!(*first == answer, "now answered by {answer}");
        Ok(())
    }
}

/// Opens a connection from each client to each echo listener of the lab.
pub fn open_all(lab: &Lab) -> Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for vips in [&lab.vips, &lab.vips6] {
        for (index, vip) in vips.iter().enumerate() {
            // Full NAT has a VIP for each protocol. The last two modes pass the client's address, which needs TCP.
            let ports: &[u16] = match index {
                0 | 7 | 8 => &[ECHO_PORT],
                1 => &[UDP_PORT],
                _ => &[ECHO_PORT, UDP_PORT],
            };
            for port in ports {
                for client in &lab.clients {
                    let (client, to) = (&client.netns, SocketAddr::new(*vip, *port));
                    let opened = Connection::open(client, to);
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
