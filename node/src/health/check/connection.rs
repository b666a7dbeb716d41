//! Opens, reads and closes the TCP connection of a health check, with its optional PROXY header and TLS.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_schema::config::CheckType;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

use super::tls;
use crate::health::failure::{Failure, quote};
use crate::health::target::Target;

/// The maximum number of bytes that are buffered while waiting for a complete reply.
const MAX_REPLY_BYTES: usize = 16 * 1024;

/// The maximum number of bytes that are read and discarded in order to close the connection cleanly.
const MAX_DISCARDED_BYTES: u64 = 256 * 1024;

/// Opens the connection of one attempt, and owns it so that the connection outlasts a cancelled check.
pub(super) struct Dialer<'t> {
    target: &'t Target,
    send_header: bool,
    /// Whether the TCP handshake succeeded.
    pub(super) connected: bool,
    pub(super) connection: Option<Connection>,
}

impl<'t> Dialer<'t> {
    pub(super) fn new(target: &'t Target, send_header: bool) -> Dialer<'t> {
        Dialer { target, send_header, connected: false, connection: None }
    }

    /// Connects, sends the PROXY header and performs the TLS handshake, in this order.
    pub(super) async fn connect(&mut self) -> Result<&mut Connection, Failure> {
        let (address, check) = (self.target.address, &self.target.health.check);
        let failed = |error| Failure::of_io(&format!("connect to {address}"), &error);
        let mut tcp = TcpStream::connect(address).await.map_err(failed)?;
        self.connected = true;
        // Errors are ignored here. A plain TCP check passes even if the backend has already closed the connection, and
        // every other check fails at its next step.
        let _ = tcp.set_nodelay(true);
        if let Some(version) = self.target.header.version().filter(|_| self.send_header) {
            let header = version.header(tcp.local_addr().map_err(failed)?, address);
            let _ = tcp.write_all(&header).await;
        }
        let stream: Box<dyn Stream> = match check.tls || check.kind == CheckType::Https {
            true => Box::new(tls::handshake(tcp, self.target).await?),
            false => Box::new(tcp),
        };
        let connection = Connection { stream, received: Vec::new(), ending: Ending::Shutdown };
        Ok(self.connection.insert(connection))
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for T {}

/// How the director asks the server to close a connection.
pub(super) enum Ending {
    /// The director closes its own direction.
    Shutdown,
    /// The director sends this command, which may be empty.
    Command(&'static [u8]),
}

/// The connection of a check.
pub struct Connection {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
    pub(super) ending: Ending,
}

impl Connection {
    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let sent = async {
            self.write_all(bytes).await?;
            self.flush().await
        };
        sent.await.map_err(|error| Failure::of_io("send", &error))
    }

    /// Receives until `parse` recognises a reply, and returns that reply. `parse` gets all bytes that follow the
    /// previous reply, and returns the length of the reply that they begin with.
    pub(super) async fn receive(
        &mut self,
        mut parse: impl FnMut(&[u8]) -> Option<usize>,
    ) -> Result<Vec<u8>, Failure> {
        let mut chunk = [0u8; 2048];
        loop {
            if let Some(length) = parse(&self.received).filter(|n| *n <= self.received.len()) {
                return Ok(self.received.drain(..length).collect());
            }
            if self.received.len() >= MAX_REPLY_BYTES {
                let (limit, start) = (MAX_REPLY_BYTES / 1024, quote(&self.received));
                let reason = format!("no expected answer within {limit} KiB; received {start}");
                return Err(Failure::Backend(reason));
            }
            let count = self.read(&mut chunk).await.map_err(|e| Failure::of_io("receive", &e))?;
            if count == 0 {
                return Err(Failure::Backend(match self.received.as_slice() {
                    [] => "the connection was closed before a response arrived".to_owned(),
                    received => format!("the connection was closed after {}", quote(received)),
                }));
            }
            self.received.extend_from_slice(&chunk[..count]);
        }
    }

    /// Receives one line, including its line ending.
    pub(super) async fn receive_line(&mut self) -> Result<Vec<u8>, Failure> {
        self.receive(|bytes| Some(bytes.iter().position(|byte| *byte == b'\n')? + 1)).await
    }

    /// The received bytes that are not part of a recognised reply.
    pub(super) fn unparsed(&self) -> &[u8] {
        &self.received
    }

    /// Ends the connection and reads the backend's remaining data, so that the backend sees an orderly close. Closing a
    /// connection with unread data would reset the connection.
    pub async fn close(mut self, timeout: Duration) {
        let orderly = async {
            // The backend may have closed the connection already.
            match self.ending {
                Ending::Shutdown => drop(self.shutdown().await),
                Ending::Command(command) => drop(self.send(command).await),
            }
            let mut rest = (&mut self).take(MAX_DISCARDED_BYTES);
            tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
        };
        // A timeout is harmless: a server that keeps the connection open has sent all its data by then.
        let _ = tokio::time::timeout(timeout, orderly).await;
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(match ready!(Pin::new(&mut self.stream).poll_read(cx, buf)) {
            // Many servers close a TLS connection without a close_notify alert.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            result => result,
        })
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Runs `call` while polling `driver`, the future that performs the I/O of an HTTP connection. If the driver ends
/// first, the call receives the buffered data or an error.
pub(super) async fn drive<T>(driver: impl Future, call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    tokio::select! {
        biased;
        result = &mut call => return result,
        _ = driver => {}
    }
    call.await
}
