//! Implements the test services that run on a backend: echo and drip over TCP, and the UDP service.
//!
//! The drip service sends one byte every two seconds. The UDP service echoes requests, and it periodically pushes
//! datagrams to clients that have subscribed.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::spawn_local;
use tokio::time::Instant;

use super::drip;
use super::wire::{Frame, HEADER_LEN, Kind, MAX_NAME, MAX_PAYLOAD};

/// The time for which datagrams are pushed to a client that does not renew its subscription.
const SUBSCRIPTION_LIFETIME: Duration = Duration::from_secs(30);
/// The maximum number of clients to which datagrams are pushed.
const MAX_SUBSCRIBERS: usize = 10_000;

/// The sockets of a backend.
pub struct Services {
    /// The listener of the TCP echo service.
    pub echo: TcpListener,
    /// The listener of the drip service.
    pub drip: TcpListener,
    /// The socket of the UDP service.
    pub udp: UdpSocket,
    /// The listener of a TCP echo service that expects a PROXY protocol header first.
    pub proxied: TcpListener,
}

impl Services {
    /// Binds the sockets. Port 0 selects any free port.
    pub async fn bind(address: IpAddr, ports: [u16; 4]) -> Result<Services> {
        let [echo, drip, udp, proxied] = ports;
        let context = |port| format!("listening on {}", SocketAddr::new(address, port));
        Ok(Services {
            echo: TcpListener::bind((address, echo)).await.with_context(|| context(echo))?,
            drip: TcpListener::bind((address, drip)).await.with_context(|| context(drip))?,
            udp: UdpSocket::bind((address, udp)).await.with_context(|| context(udp))?,
            proxied: TcpListener::bind((address, proxied))
                .await
                .with_context(|| context(proxied))?,
        })
    }

    /// Serves until the process ends. Runs in a `LocalSet`.
    pub async fn serve(self, name: &str) -> Result<()> {
        let name: Rc<str> = name.into();
        let udp = udp_service(Rc::new(self.udp), name.clone());
        let (echo_name, drip_name, proxied_name) = (name.clone(), name.clone(), name);
        tokio::try_join!(
            accept(self.echo, move |stream| echo(stream, echo_name.clone())),
            accept(self.drip, move |stream| drip(stream, drip_name.clone())),
            accept(self.proxied, move |stream| proxied(stream, proxied_name.clone())),
            udp
        )?;
        Ok(())
    }
}

/// Runs `serve` for each connection, in a task of its own.
pub async fn accept<F: Future + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream) -> F,
) -> Result<()> {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                stream.set_nodelay(true).ok();
                // Errors are ignored here, because the client detects and records them.
                spawn_local(serve(stream));
            }
            // Either the process is out of file descriptors, or the client has already disconnected. Keep serving the
            // other clients.
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn echo(mut stream: TcpStream, name: Rc<str>) -> std::io::Result<()> {
    let source = stream.peer_addr()?;
    let mut bytes = vec![0; HEADER_LEN];
    loop {
        bytes.resize(HEADER_LEN, 0);
        match stream.read_exact(&mut bytes).await {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(()),
            other => other?,
        };
        let head: [u8; HEADER_LEN] =
            bytes[..].try_into().expect("the buffer has the length of a header");
        let length = Frame::payload_len(&head).map_err(std::io::Error::other)?;
        bytes.resize(HEADER_LEN + length, 0);
        stream.read_exact(&mut bytes[HEADER_LEN..]).await?;
        // A corrupt request ends the connection, which the client detects.
        let request = Frame::decode(&bytes).map_err(std::io::Error::other)?;
        let answer = Frame { kind: Kind::Reply, name: name.to_string(), source, ..request };
        stream.write_all(&answer.encode()).await?;
    }
}

/// Reads a PROXY protocol header and then runs the echo service. A connection that begins with anything else is closed,
/// and the client detects the close.
async fn proxied(mut stream: TcpStream, name: Rc<str>) -> std::io::Result<()> {
    let mut head = [0; 16];
    stream.read_exact(&mut head).await?;
    let (signature, rest) = head.split_at(12);
    if signature != b"\r\n\r\n\0\r\nQUIT\n" {
        return Err(std::io::Error::other("no PROXY protocol header"));
    }
    let mut client = vec![0; usize::from(u16::from_be_bytes([rest[2], rest[3]]))];
    stream.read_exact(&mut client).await?;
    echo(stream, name).await
}

async fn drip(mut stream: TcpStream, name: Rc<str>) -> std::io::Result<()> {
    let mut greeting = name.as_bytes().to_vec();
    greeting.resize(MAX_NAME, 0);
    stream.write_all(&greeting).await?;
    let mut ticks = tokio::time::interval(Duration::from_millis(drip::EVERY_MS));
    ticks.tick().await;
    let mut byte: u8 = 0;
    let mut ignored = [0; 16];
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                stream.write_all(&[byte]).await?;
                byte = byte.wrapping_add(1);
            }
            got = stream.read(&mut ignored) => if got? == 0 { return Ok(()) },
        }
    }
}

struct Subscriber {
    every: Duration,
    next: Instant,
    until: Instant,
    seq: u64,
}

async fn udp_service(socket: Rc<UdpSocket>, name: Rc<str>) -> Result<()> {
    let mut subscribers: HashMap<SocketAddr, Subscriber> = HashMap::new();
    let mut bytes = vec![0; HEADER_LEN + MAX_PAYLOAD];
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        tokio::select! {
            got = socket.recv_from(&mut bytes) => {
                // A receive error is caused by an ICMP message about a client that no longer exists.
                let Ok((got, from)) = got else { continue };
                let Ok(frame) = Frame::decode(&bytes[..got]) else { continue };
                match frame.kind {
                    Kind::Request => {
                        let source = from;
                        let name = name.to_string();
                        let answer = Frame { kind: Kind::Reply, name, source, ..frame };
                        socket.send_to(&answer.encode(), from).await.ok();
                    }
                    Kind::Subscribe if subscribers.len() < MAX_SUBSCRIBERS => {
                        let now = Instant::now();
                        let every = Duration::from_millis(frame.seq.clamp(20, 60_000));
                        let new = Subscriber { every, next: now, until: now, seq: 0 };
                        let subscriber = subscribers.entry(from).or_insert(new);
                        subscriber.until = now + SUBSCRIPTION_LIFETIME;
                    }
                    _ => {}
                }
            }
            _ = ticks.tick() => push(&socket, &name, &mut subscribers).await,
        }
    }
}

async fn push(socket: &UdpSocket, name: &str, subscribers: &mut HashMap<SocketAddr, Subscriber>) {
    let now = Instant::now();
    subscribers.retain(|_, s| s.until > now);
    for (to, subscriber) in subscribers.iter_mut().filter(|(_, s)| s.next <= now) {
        subscriber.next = now + subscriber.every;
        subscriber.seq += 1;
        let frame = Frame {
            kind: Kind::Push,
            seq: subscriber.seq,
            name: name.to_owned(),
            source: *to,
            payload: vec![subscriber.seq as u8; 64],
        };
        socket.send_to(&frame.encode(), to).await.ok();
    }
}
