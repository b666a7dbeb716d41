//! Implements the client side of the UDP flows. In half of the flows the client sends requests, and in the other half
//! the client subscribes and the backend then pushes datagrams periodically.

use std::net::SocketAddr;
use std::time::Duration;

use rand::{Rng, RngExt};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use super::burst::wildcard_address;
use super::record::{Cohort, Transport};
use super::recorder::{RecordHandle, Recorder};
use super::wire::{Frame, HEADER_LEN, Kind, MAX_PAYLOAD};
use crate::clock::now_ms;

/// The interval between two requests of a client, or two datagrams that a backend pushes, in milliseconds.
pub const EVERY_MS: u64 = 250;
/// The interval at which a client renews its subscription, in milliseconds.
const SUBSCRIBE_MS: u64 = 5_000;

/// The side that drives a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Initiator {
    /// The client sends requests.
    Client,
    /// The backend pushes datagrams. The client only renews its subscription periodically.
    Backend,
}

/// Opens a flow and exchanges datagrams on it until an error occurs.
pub async fn run(recorder: Recorder, target: SocketAddr, initiator: Initiator) {
    let handle = recorder.open(Cohort::Udp, Transport::Udp, target);
    let socket = async {
        let socket = UdpSocket::bind(wildcard_address(target)).await?;
        socket.connect(target).await?;
        Ok::<_, std::io::Error>(socket)
    };
    let error = match socket.await {
        Ok(socket) => {
            handle.local(socket.local_addr());
            let mut flow = Flow { handle: &handle, socket, source: None, seq: 0 };
            match flow.drive(initiator).await {
                Ok(never) => match never {},
                Err(error) => error,
            }
        }
        Err(error) => error.to_string(),
    };
    handle.failed(error);
}

struct Flow<'a> {
    handle: &'a RecordHandle,
    socket: UdpSocket,
    /// The client's source address as the backend first saw it.
    source: Option<SocketAddr>,
    seq: u64,
}

impl Flow<'_> {
    async fn drive(&mut self, initiator: Initiator) -> Result<std::convert::Infallible, String> {
        loop {
            let (frame, interval_ms) = match initiator {
                Initiator::Client => (self.next_request(), EVERY_MS),
                Initiator::Backend => {
                    (Frame::from_client(Kind::Subscribe, EVERY_MS, Vec::new()), SUBSCRIBE_MS)
                }
            };
            // Until the backend has answered, use the short interval, in case the flow's first datagram was lost.
            let interval_ms = if self.source.is_none() { EVERY_MS } else { interval_ms };
            let until = Instant::now() + Duration::from_millis(interval_ms);
            self.socket.send(&frame.encode()).await.map_err(|e| e.to_string())?;
            self.receive_until(until, &frame).await?;
        }
    }

    fn next_request(&mut self) -> Frame {
        self.seq += 1;
        let mut payload = vec![0; rand::rng().random_range(64..=512)];
        rand::rng().fill_bytes(&mut payload);
        Frame::from_client(Kind::Request, self.seq, payload)
    }

    /// Receives datagrams until `until`.
    async fn receive_until(&mut self, until: Instant, request: &Frame) -> Result<(), String> {
        let mut bytes = vec![0; HEADER_LEN + MAX_PAYLOAD];
        while let Ok(got) = timeout_at(until, self.socket.recv(&mut bytes)).await {
            let got = got.map_err(|e| e.to_string())?;
            self.handle_datagram(&bytes[..got], request)?;
        }
        Ok(())
    }

    fn handle_datagram(&mut self, bytes: &[u8], request: &Frame) -> Result<(), String> {
        let now = now_ms();
        let Ok(frame) = Frame::decode(bytes) else {
            self.handle.update(|r| r.corrupt(now));
            return Ok(());
        };
        let first = *self.source.get_or_insert(frame.source);
        self.handle.update(|r| {
            if r.connected_ms.is_none() {
                r.connected(now);
            }
            r.progress(now, now + EVERY_MS);
            r.answered_by(&frame.name, now);
            // A reply to an earlier request is late, not corrupt.
            let skip_check = frame.kind == Kind::Push || frame.seq < request.seq;
            if !skip_check && (frame.seq != request.seq || frame.payload != request.payload) {
                r.corrupt(now);
            }
        });
        if frame.source != first {
            return Err(format!(
                "the source address at the backend changed from {first} to {}",
                frame.source
            ));
        }
        Ok(())
    }
}
