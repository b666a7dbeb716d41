//! Implements the TCP client of the echo service. Depending on its cohort, a connection exchanges data continuously,
//! stays mostly idle, or closes after a few exchanges.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use rand::{Rng, RngExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::burst::{bind_socket, source_address};
use super::record::{Cohort, Transport};
use super::recorder::{RecordHandle, Recorder};
use super::wire::{Frame, HEADER_LEN, Kind};
use crate::clock::now_ms;

/// Describes how often and how many times a connection exchanges data.
#[derive(Clone, Debug)]
pub struct ExchangePattern {
    /// The time between a reply and the next request, in milliseconds.
    pub every_ms: RangeInclusive<u64>,
    /// The number of exchanges after which the connection is closed. With `None`, the connection stays open.
    pub exchanges: Option<u32>,
}

impl ExchangePattern {
    /// Returns the exchange pattern that connections of `cohort` use.
    pub fn for_cohort(cohort: Cohort) -> ExchangePattern {
        match cohort {
            Cohort::Idle => ExchangePattern { every_ms: 20_000..=20_000, exchanges: None },
            Cohort::Young => ExchangePattern {
                every_ms: 400..=800,
                exchanges: Some(rand::rng().random_range(2..=5)),
            },
            _ => ExchangePattern { every_ms: 200..=300, exchanges: None },
        }
    }
}

/// Connects and records the result. The socket is bound first, so that its port is known even if the connect fails. The
/// test needs the port to ask the router which director the attempt was sent to.
pub async fn connect(handle: &RecordHandle, target: SocketAddr) -> Option<TcpStream> {
    let opened = async {
        let socket = bind_socket(source_address(target)?)?;
        handle.local(socket.local_addr());
        socket.connect(target).await
    };
    match opened.await {
        Ok(stream) => Some(connected(handle, stream)),
        Err(error) => {
            handle.io_failed("connecting", &error);
            None
        }
    }
}

/// Records that the connection is established.
pub fn connected(handle: &RecordHandle, stream: TcpStream) -> TcpStream {
    handle.local(stream.local_addr());
    handle.update(|r| r.connected(now_ms()));
    // If `TCP_NODELAY` cannot be set, the only effect is higher latency.
    stream.set_nodelay(true).ok();
    stream
}

/// Opens a connection and runs exchanges with the pattern of `cohort` until the connection ends.
pub async fn run(recorder: Recorder, cohort: Cohort, target: SocketAddr) {
    let handle = recorder.open(cohort, Transport::Tcp, target);
    if let Some(stream) = connect(&handle, target).await {
        run_exchanges(&handle, stream, ExchangePattern::for_cohort(cohort)).await;
    }
}

/// Runs exchanges as `pattern` specifies until the connection ends.
pub async fn run_exchanges(handle: &RecordHandle, mut stream: TcpStream, pattern: ExchangePattern) {
    let mut seq = 0;
    loop {
        seq += 1;
        let pause_ms = rand::rng().random_range(pattern.every_ms.clone());
        if let Err(error) = exchange(handle, &mut stream, seq, pause_ms).await {
            return handle.io_failed("exchanging", &error);
        }
        if pattern.exchanges.is_some_and(|limit| seq >= u64::from(limit)) {
            return close(handle, stream).await;
        }
        handle.pause(pause_ms).await;
    }
}

/// Sends one request and validates its reply.
async fn exchange(
    handle: &RecordHandle,
    stream: &mut TcpStream,
    seq: u64,
    pause_ms: u64,
) -> std::io::Result<()> {
    let mut payload = vec![0; rand::rng().random_range(64..=512)];
    rand::rng().fill_bytes(&mut payload);
    let request = Frame::from_client(Kind::Request, seq, payload);
    stream.write_all(&request.encode()).await?;
    let mut bytes = vec![0; HEADER_LEN];
    stream.read_exact(&mut bytes).await?;
    let head: [u8; HEADER_LEN] =
        bytes[..].try_into().expect("the buffer has the length of a header");
    match Frame::payload_len(&head) {
        Ok(length) => {
            bytes.resize(HEADER_LEN + length, 0);
            stream.read_exact(&mut bytes[HEADER_LEN..]).await?;
        }
        Err(error) => {
            // Framing is lost permanently, because the start of the next frame is unknown.
            handle.update(|r| r.corrupt(now_ms()));
            return Err(std::io::Error::other(error));
        }
    }
    let now = now_ms();
    handle.update(|r| {
        r.progress(now, now + pause_ms);
        match Frame::decode(&bytes) {
            Ok(a) if a.kind == Kind::Reply && a.seq == seq && a.payload == request.payload => {
                r.answered_by(&a.name, now);
            }
            _ => r.corrupt(now),
        }
    });
    Ok(())
}

/// Closes the client's side and waits for the server to close its side, so that a reset in between is detected.
async fn close(handle: &RecordHandle, mut stream: TcpStream) {
    handle.update(|r| r.expect_reply(now_ms()));
    let mut rest = [0];
    let ended = async {
        stream.shutdown().await?;
        stream.read(&mut rest).await
    };
    match ended.await {
        Ok(0) => handle.update(|r| {
            let now = now_ms();
            r.progress(now, now);
            r.finished(now);
        }),
        Ok(_) => {
            handle.update(|r| r.corrupt(now_ms()));
            handle.failed("received unexpected data");
        }
        Err(error) => handle.io_failed("closing", &error),
    }
}
