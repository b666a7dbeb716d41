//! Opens, reads and closes the TCP connection of a health check, with its optional PROXY header and TLS.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_schema::config::CheckType;
use parking_lot::{Mutex, MutexGuard};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

use super::{keeps_abandoned_slots, tls};
use crate::health::failure::{Failure, quote};
use crate::health::target::Target;

/// The text that replaces a reply that may contain the password.
pub(super) const HIDDEN: &str = "(not shown, because it may contain the password)";

/// The maximum number of bytes that are buffered while waiting for a complete reply.
const MAX_REPLY_BYTES: usize = 16 * 1024;

/// The maximum number of bytes that are read and discarded in order to close the connection cleanly.
const MAX_DISCARDED_BYTES: u64 = 256 * 1024;

/// The interval of the keepalive probes on a connection that may stay open after the check has timed out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Added to the check's timeout to give the longest permitted silence on a connection with keepalive probes.
const MAX_EXTRA_SILENCE: Duration = Duration::from_secs(2);

/// The progress of a check's exchange with the backend. The caller can read it even if the exchange never finishes.
#[derive(Default)]
pub(super) struct Progress {
    /// Whether the TCP handshake succeeded.
    pub(super) connected: bool,
    /// Whether the server's replies show that it understood the check. If so, a failure is not due to an unexpected or
    /// missing PROXY header.
    pub(super) understood: bool,
    /// Whether the replies so far are enough to pass the check, even if the rest of the exchange times out.
    pub(super) passes_if_late: bool,
    /// The first bytes of an incomplete reply, in quotes.
    pub(super) unparsed: Option<String>,
    /// Why the server rejected the check. Set only if the server counts the failure against the check's account or
    /// host.
    pub(super) rejection: Option<Failure>,
    /// Why the TLS handshake failed. Set only if the server counts the failure against this director's host.
    pub(super) failed_handshake: Option<String>,
    /// Whether a login has begun and the server has not accepted it yet. The server may delay its answer to such a
    /// login.
    pub(super) in_login: bool,
    /// A warning that explains why this check could pass although the backend is faulty.
    pub(super) warning: Option<&'static str>,
    /// The server's ID of this connection. The IDs increase until the server restarts.
    pub(super) connection_id: Option<u64>,
    /// The 1-based position of the current step in the key `steps`, or 0 if none of those steps is running.
    pub(super) step: usize,
}

impl Progress {
    /// Returns a backend failure. If a step is running, the message starts with that step's number.
    pub(super) fn failure(&self, reason: String) -> Failure {
        Failure::Backend(if self.step == 0 {
            reason
        } else {
            format!("step {}: {reason}", self.step)
        })
    }
}

/// Opens and owns the connection for one attempt of a check. The connection therefore stays open even if the exchange
/// fails.
pub(super) struct Dialer<'t> {
    target: &'t Target,
    send_header: bool,
    progress: Arc<Mutex<Progress>>,
    pub(super) connection: Option<Connection>,
}

impl<'t> Dialer<'t> {
    pub(super) fn new(
        target: &'t Target,
        send_header: bool,
        progress: Arc<Mutex<Progress>>,
    ) -> Dialer<'t> {
        Dialer { target, send_header, progress, connection: None }
    }

    /// Connects, sends the PROXY header and performs the TLS handshake, in this order.
    pub(super) async fn connect(&mut self) -> Result<&mut Connection, Failure> {
        let (address, check) = (self.target.address, &self.target.health.check);
        let failed = |error| Failure::of_io(&format!("connect to {address}"), &error);
        let mut tcp = TcpStream::connect(address).await.map_err(failed)?;
        self.progress.lock().connected = true;
        // Errors are ignored here. A plain TCP check passes even if the backend has already closed the connection, and
        // every other check fails at its next step.
        let _ = tcp.set_nodelay(true);
        if keeps_abandoned_slots(check.kind) {
            let _ = detect_silence(&tcp, self.target.timeout() + MAX_EXTRA_SILENCE);
        }
        if let Some(version) = self.target.header.version().filter(|_| self.send_header) {
            let header = version.header(tcp.local_addr().map_err(failed)?, address);
            let _ = tcp.write_all(&header).await;
        }
        let stream: Box<dyn Stream> = if check.begins_with_tls() {
            Box::new(tls::handshake(tcp, self.target).await?)
        } else {
            Box::new(tcp)
        };
        Ok(self.connection.insert(Connection {
            stream,
            received: Vec::new(),
            progress: self.progress.clone(),
            ending: Ending::Shutdown,
            hides_replies: false,
        }))
    }
}

/// Makes the kernel end a connection whose peer has acknowledged nothing for the time `limit`.
fn detect_silence(tcp: &TcpStream, limit: Duration) -> io::Result<()> {
    let socket = SockRef::from(tcp);
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&probes.with_interval(KEEPALIVE_INTERVAL))?;
    socket.set_tcp_user_timeout(Some(limit))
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

pub(super) struct Connection {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
    progress: Arc<Mutex<Progress>>,
    pub(super) ending: Ending,
    /// Whether a password, or data derived from it, has been sent. A server may repeat parts of it in its replies.
    pub(super) hides_replies: bool,
}

impl Connection {
    pub(super) fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }

    /// Records that the server rejected the check, and returns the failure. A rejection pauses further logins.
    pub(super) fn reject(&self, failure: Failure) -> Failure {
        self.progress().rejection = Some(failure.clone());
        failure
    }

    /// Quotes a reply, unless it may contain the password.
    pub(super) fn quote(&self, reply: &[u8]) -> String {
        self.quote_or(reply, None)
    }

    /// Quotes a reply. If the reply may contain the password, returns `meaning` or a placeholder instead.
    pub(super) fn quote_or(&self, reply: &[u8], meaning: Option<&'static str>) -> String {
        if self.hides_replies { meaning.unwrap_or(HIDDEN).to_owned() } else { quote(reply) }
    }

    /// Performs a TLS handshake on the open connection.
    pub(super) async fn start_tls(&mut self, target: &Target) -> Result<(), Failure> {
        self.received.clear();
        let plain = std::mem::replace(&mut self.stream, Box::new(tokio::io::empty()));
        self.stream = Box::new(tls::handshake(plain, target).await?);
        Ok(())
    }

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
        loop {
            if let Some(length) = parse(&self.received).filter(|n| *n <= self.received.len()) {
                self.progress().unparsed = None;
                return Ok(self.received.drain(..length).collect());
            }
            if self.received.len() >= MAX_REPLY_BYTES {
                let (limit, start) = (MAX_REPLY_BYTES / 1024, self.quote(&self.received));
                let reason = format!("no expected answer within {limit} KiB; received {start}");
                return Err(Failure::Backend(reason));
            }
            if !self.received.is_empty() {
                self.progress().unparsed = Some(self.quote(&self.received));
            }
            // Read all available bytes at once, because the expected text may be followed by text that must fail the
            // check.
            let mut chunk = Vec::with_capacity(MAX_REPLY_BYTES - self.received.len());
            let count =
                self.read_buf(&mut chunk).await.map_err(|e| Failure::of_io("receive", &e))?;
            if count == 0 {
                return Err(Failure::Backend(match self.received.as_slice() {
                    [] => "the connection was closed before a response arrived".to_owned(),
                    received => format!("the connection was closed after {}", self.quote(received)),
                }));
            }
            self.received.extend_from_slice(&chunk);
        }
    }

    /// Receives one line, including its line ending.
    pub(super) async fn receive_line(&mut self) -> Result<Vec<u8>, Failure> {
        self.receive(|bytes| Some(bytes.iter().position(|byte| *byte == b'\n')? + 1)).await
    }

    /// Ends the connection and reads the backend's remaining data, so that the backend sees an orderly close. Closing a
    /// connection with unread data would reset the connection.
    pub(super) async fn close(mut self, target: &Target) {
        let orderly = async {
            // The backend may have closed the connection already.
            match self.ending {
                Ending::Shutdown => drop(self.shutdown().await),
                Ending::Command(command) => drop(self.send(command).await),
            }
            self.discard_rest().await;
        };
        // Wait up to the timeout for the server to close the connection. If a database has not closed it by then, keep
        // waiting. The database is delaying a failed login, which still occupies a connection slot.
        let is_open = tokio::time::timeout(target.timeout(), orderly).await.is_err();
        if is_open && matches!(target.health.check.kind, CheckType::Mysql | CheckType::Postgresql) {
            let _ = self.shutdown().await;
            self.discard_rest().await;
        }
    }

    async fn discard_rest(&mut self) {
        let _ = tokio::io::copy(&mut self.take(MAX_DISCARDED_BYTES), &mut tokio::io::sink()).await;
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

/// Runs `call` while polling `driver`, a future that performs the I/O of a connection. If the driver ends first, the
/// call continues.
pub async fn drive<T>(driver: impl Future, call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    tokio::select! {
        biased;
        result = &mut call => return result,
        _ = driver => {}
    }
    call.await
}
