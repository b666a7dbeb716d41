//! Defines the limits on the resources that clients and backends can use. docs/reference/http.md lists them for operators.
//!
//! Some consequences are too rare for that page:
//!
//! - Beyond `--max-connections`, 256 further connections receive status 503, and the rest are closed.
//! - An HTTP/2 client that cancels too many requests before their response receives GOAWAY, and its connection is
//!   closed 1 s later. A stalled HTTP/2 stream does not delay the others.
//! - A thread compresses up to 128 responses at once, and sends further responses uncompressed.
//! - `header-timeout` also limits the wait for the HTTP/2 preface, and counts from the first byte of each header. If
//!   the client has sent no request, its connection closes without a response.
//! - `connect-timeout` includes the exchange of HTTP/2 settings.
//! - During a drain, an idle HTTP/1.1 connection stays open so that an active client learns of the drain from its next
//!   response. A client that sends a request just as the connection closes must repeat it, as after `idle-timeout`.

use std::time::Duration;

use holdfast_schema::proxy::DrainOrder;

/// The limits that depend on the machine.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The number of client connections that are served. Further connections receive status 503.
    pub max_connections: usize,
    /// The number of requests in flight, including WebSockets and relayed connections.
    pub max_requests: usize,
    /// The number of pooled connections to all backends. Each thread has an equal share.
    pub max_idle_connections: usize,
    /// How long an idle connection stays open during a drain, so that one more response can carry `Connection: close`.
    pub drain_grace: Duration,
    /// The time over which a drain without a deadline closes the endless streams.
    pub stream_time: Duration,
    /// The time between two probes of a backend whose last request has failed.
    pub probe_interval: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            max_connections: 50_000,
            max_requests: 50_000,
            max_idle_connections: 50_000,
            drain_grace: Duration::from_secs(5),
            stream_time: Duration::from_millis(DrainOrder::STREAM_TIME_MS.into()),
            probe_interval: Duration::from_secs(2),
        }
    }
}

/// The number of connections beyond [`Limits::max_connections`] that are kept open in order to receive status 503.
pub(crate) const EXCESS_CONNECTIONS: usize = 256;
/// The time in which a director must send the PROXY header.
pub(crate) const PROXY_HEADER_TIME: Duration = Duration::from_secs(10);
/// The size of the header of a request or a response. In HTTP/1, hyper also limits it to 100 fields.
pub(crate) const HEADER_BYTES: usize = 64 << 10;
/// The number of concurrent streams on an HTTP/2 connection, from a client or to a backend.
pub(crate) const STREAMS: u32 = 128;
/// The number of unanswered requests that a client may cancel in a burst on one HTTP/2 connection.
pub(crate) const RESET_BURST: u32 = 500;
/// The number of unanswered requests that a client may cancel in each second after the burst.
pub(crate) const RESETS_PER_SECOND: u32 = 100;
/// The size of the buffers for one client's connection or stream, in each direction.
pub(crate) const CLIENT_BUFFER: usize = 128 << 10;
/// The size of the buffers for one backend's connection or stream, in each direction.
pub(crate) const BACKEND_BUFFER: usize = 256 << 10;
/// The flow-control window for the request body of one HTTP/2 stream.
pub(crate) const STREAM_WINDOW: u32 = 512 << 10;
/// The maximum size of a request body that is buffered for a retry.
pub(crate) const REPLAY_BYTES: usize = 64 << 10;
/// The size up to which a buffered request body stays in memory.
pub(crate) const BUFFER_MEMORY: usize = 64 << 10;
/// The announced length up to which `request-body = "buffered"` applies.
pub(crate) const BUFFERED_LENGTH: u64 = 1 << 20;
/// The number of threads on which one worker reads and writes files, and checks passwords.
pub(crate) const BLOCKING_THREADS: usize = 16;
/// The default of `max-queued`.
pub(crate) const QUEUED: usize = 10_000;
/// How long a request of a group with a queue keeps trying while no backend accepts a connection.
pub(crate) const RECONNECT_TIME: Duration = Duration::from_secs(3);
/// The pause between those attempts.
pub(crate) const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of backends that one request tries.
pub(crate) const BACKENDS_TRIED: usize = 3;
/// The maximum number of retries for a request whose HTTP/2 backend connection closed without processing the request.
pub(crate) const GOAWAYS_RETRIED: u32 = 8;
/// The number of idle connections that a thread keeps to one backend.
pub(crate) const IDLE_PER_BACKEND: usize = 256;
/// How long an unused connection to a backend is kept, unless the group or the backend sets a time.
pub(crate) const POOL_TIME: Duration = Duration::from_secs(30);
/// A request that cannot be retried reuses a pooled connection only if the connection has been idle for at most this
/// long. Common servers close idle connections after as little as two seconds, without announcing that timeout. A
/// configured or announced keep-alive time replaces this limit.
pub(crate) const SAFE_POOL_TIME: Duration = Duration::from_secs(1);
/// How long a backend's machine may leave packets unacknowledged.
pub(crate) const SILENCE_TIME: Duration = Duration::from_secs(8);
/// The number of responses that a thread compresses at the same time. Each needs about 400 KiB.
pub(crate) const COMPRESSORS: usize = 128;
/// The maximum size of an `Authorization` field with a password. It is limited because the cost of SHA-crypt grows with
/// the square of the password's length.
pub(crate) const CREDENTIAL_BYTES: usize = 1 << 10;
/// The maximum time that a request waits in the queue for password checks.
pub(crate) const PASSWORD_QUEUE_TIME: Duration = Duration::from_secs(5);
/// The time in which an authentication server must respond. After a timeout, one other server is tried.
pub(crate) const APPROVAL_TIME: Duration = Duration::from_secs(5);
/// How long to spend reading and discarding the response body after an authentication server has approved a request.
pub(crate) const APPROVAL_BODY_TIME: Duration = Duration::from_millis(100);
