//! Accepts the browsers' connections, and bounds their number and duration.
//!
//! The console accepts 512 connections, of which 64 may come from one address. It keeps at most 128 logins, and 8 for
//! one token. At either limit of logins, a new login ends the login that has been idle longest.

use std::cell::Cell;
use std::convert::Infallible;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{Console, routes};

#[derive(Clone, Copy)]
pub struct Limits {
    connections: usize,
    /// The maximum number of connections from one address. It must allow for several browsers with six connections
    /// each.
    per_address: usize,
    /// The time limit for a TLS handshake, and for the header of each request.
    header_timeout: Duration,
    /// A connection that is older than this accepts no further request. The connection is closed at twice this age.
    age: Duration,
}

pub const LIMITS: Limits = Limits {
    connections: 512,
    per_address: 64,
    header_timeout: Duration::from_secs(10),
    age: Duration::from_secs(120),
};

const MAX_HEADER_BYTES: usize = 64 << 10;

/// The pause after a failed `accept`, whose usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

struct Connection {
    peer: IpAddr,
    task: JoinHandle<()>,
    /// Set once a request on this connection has carried valid login credentials.
    authenticated: Rc<Cell<bool>>,
}

/// Serves until the future is dropped. It must run in a `LocalSet`.
pub async fn serve(listener: TcpListener, console: Rc<Console>, limits: Limits) {
    let mut open: Vec<Connection> = Vec::new();
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let peer = peer.ip().to_canonical();
        // Lift the per-address limit behind a reverse proxy, because all connections then come from the proxy's
        // address.
        let per_address =
            if console.site.public.is_some() { limits.connections } else { limits.per_address };
        make_room(&mut open, peer, Limits { per_address, ..limits });
        let authenticated = Rc::new(Cell::new(false));
        let served = connection(stream, peer, authenticated.clone(), console.clone(), limits);
        open.push(Connection { peer, task: tokio::task::spawn_local(served), authenticated });
    }
}

/// If the total limit or the peer's limit is reached, closes the oldest connection that counts towards that limit.
/// Connections without a login are closed first. Refusing the new connection instead would let one client lock out the
/// others by keeping its connections open.
fn make_room(open: &mut Vec<Connection>, peer: IpAddr, limits: Limits) {
    open.retain(|other| !other.task.is_finished());
    let from_peer = open.iter().filter(|other| other.peer == peer).count();
    let address_is_full = from_peer >= limits.per_address;
    if address_is_full || open.len() >= limits.connections {
        let candidates = (0..open.len()).filter(|&i| !address_is_full || open[i].peer == peer);
        let oldest = candidates.min_by_key(|&i| (open[i].authenticated.get(), i));
        if let Some(index) = oldest {
            open.remove(index).task.abort();
        }
    }
}

/// Serves one connection. Errors are ignored, because they affect only the browser on that connection.
async fn connection(
    stream: TcpStream,
    peer: IpAddr,
    authenticated: Rc<Cell<bool>>,
    console: Rc<Console>,
    limits: Limits,
) {
    let _ = stream.set_nodelay(true);
    let stream: Box<dyn Stream> = match &console.site.tls {
        None => Box::new(stream),
        Some(tls) => match timeout(limits.header_timeout, tls.acceptor.accept(stream)).await {
            Ok(Ok(stream)) => Box::new(stream),
            _ => return,
        },
    };
    let service = service_fn(move |request| {
        let (console, authenticated) = (console.clone(), authenticated.clone());
        async move {
            Ok::<_, Infallible>(routes::respond(&console, peer, &authenticated, request).await)
        }
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_buf_size(MAX_HEADER_BYTES);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    if timeout(limits.age, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = timeout(limits.age, connection).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use holdfast_admin::Identity;
    use holdfast_test_support::certificates::Certified;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpSocket;
    use tokio::task::LocalSet;

    use super::*;
    use crate::client::Client;
    use crate::console::logins::Logins;
    use crate::console::site::{Site, Tls};
    use crate::failure::Failure;
    use crate::output::Format;
    use crate::output::Output;

    /// The tests' timeout. It is shorter than the server's body timeout and hyper's default header timeout.
    const TIMEOUT: Duration = Duration::from_secs(15);
    const SHORT: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(3_600);
    const FEW: Limits = Limits { connections: 4, per_address: 2, header_timeout: LONG, age: LONG };

    /// Runs a test against a console that has no director.
    async fn run(limits: Limits, tls: Option<Tls>, test: impl AsyncFnOnce(Rc<Console>)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let console = Rc::new(Console {
            client: Client::unusable(Failure::error("there is no director", "")),
            output: Output { format: Format::Json },
            site: Site {
                address: listener.local_addr().unwrap(),
                tls,
                public: None,
                proxies: Vec::new(),
            },
            logins: Logins::default(),
        });
        let tasks = LocalSet::new();
        tasks.spawn_local(serve(listener, console.clone(), limits));
        tasks.run_until(timeout(TIMEOUT, test(console))).await.expect("a connection stays open");
    }

    /// Connects from 127.0.0.`host`.
    async fn connect(console: &Console, host: u8) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, host], 0))).unwrap();
        socket.connect(console.site.address).await.unwrap()
    }

    /// Logs in, and returns the HTTP header lines that authenticate later requests.
    fn log_in(console: &Console) -> String {
        let [cookie, key] = console.logins.add(console.client.clone(), Identity::local());
        format!("cookie: {}={cookie}\r\nx-console-key: {key}\r\n", console.site.cookie_name())
    }

    /// Whether a request with these additional header lines succeeds.
    async fn is_served(stream: &mut TcpStream, headers: &str) -> bool {
        let request = format!("HEAD /status HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n");
        let _ = stream.write_all(request.as_bytes()).await;
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            let Ok(byte) = stream.read_u8().await else { return false };
            response.push(byte);
        }
        response.starts_with(b"HTTP/1.1 200 ")
    }

    /// Opens a connection, and makes one request.
    async fn served(console: &Console, host: u8, headers: &str) -> TcpStream {
        let mut stream = connect(console, host).await;
        assert!(is_served(&mut stream, headers).await, "127.0.0.{host} is locked out");
        stream
    }

    /// Waits until the console closes or resets the connection, and returns the received text.
    async fn closed(mut stream: TcpStream) -> String {
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received).await;
        String::from_utf8_lossy(&received).into_owned()
    }

    #[tokio::test]
    async fn full_address_loses_its_oldest_connection() {
        run(FEW, None, async |console: Rc<Console>| {
            let mut other_address = served(&console, 2, "").await;
            let oldest = served(&console, 1, "").await;
            let mut newer = served(&console, 1, "").await;
            let _newest = served(&console, 1, "").await;
            closed(oldest).await;
            assert!(is_served(&mut newer, "").await);
            assert!(is_served(&mut other_address, "").await);
        })
        .await;
    }

    #[tokio::test]
    async fn full_console_closes_oldest_unauthenticated_connection() {
        run(FEW, None, async |console: Rc<Console>| {
            let member = served(&console, 1, &log_in(&console)).await;
            let oldest = served(&console, 2, "").await;
            let mut kept = vec![member];
            for host in 3..=5 {
                kept.push(served(&console, host, "").await);
            }
            closed(oldest).await;
            for stream in &mut kept {
                assert!(is_served(stream, "").await);
            }
        })
        .await;
    }

    #[tokio::test]
    async fn authenticated_connections_are_limited_too() {
        run(FEW, None, async |console: Rc<Console>| {
            let login = log_in(&console);
            let oldest = served(&console, 1, &login).await;
            let mut newer = served(&console, 1, &login).await;
            let _newest = served(&console, 1, "").await;
            closed(oldest).await;
            assert!(is_served(&mut newer, &login).await);
        })
        .await;
    }

    #[tokio::test]
    async fn closed_connection_no_longer_counts() {
        run(FEW, None, async |console: Rc<Console>| {
            let mut oldest = served(&console, 1, "").await;
            closed(served(&console, 1, "connection: close\r\n").await).await;
            let _newest = served(&console, 1, "").await;
            assert!(is_served(&mut oldest, "").await);
        })
        .await;
    }

    #[tokio::test]
    async fn missing_header_or_handshake_times_out() {
        let made = Certified::self_signed("127.0.0.1");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("\u{feff}{}", made.pem_with_key())).unwrap();
        for tls in [None, Some(Tls::load(file.path(), None).unwrap())] {
            run(Limits { header_timeout: SHORT, ..FEW }, tls, async |console: Rc<Console>| {
                closed(connect(&console, 1).await).await;
            })
            .await;
        }
    }

    #[tokio::test]
    async fn old_connection_closes_despite_unfinished_request() {
        run(Limits { age: SHORT, ..FEW }, None, async |console: Rc<Console>| {
            let request = "POST /login HTTP/1.1\r\nhost: localhost\r\norigin: http://localhost\r\n\
                           content-length: 1\r\n\r\n";
            let mut stream = connect(&console, 1).await;
            let _ = stream.write_all(request.as_bytes()).await;
            assert_eq!(closed(stream).await, "");
        })
        .await;
    }

    #[tokio::test]
    async fn oversized_header_is_refused() {
        run(FEW, None, async |console: Rc<Console>| {
            // Send exactly `MAX_HEADER_BYTES`. The server would leave any further byte unread, so closing its socket
            // would send a reset that could discard the response.
            let mut header = b"GET / HTTP/1.1\r\nx-long: ".to_vec();
            header.resize(MAX_HEADER_BYTES, b'a');
            let mut stream = connect(&console, 1).await;
            stream.write_all(&header).await.unwrap();
            let response = closed(stream).await;
            assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
        })
        .await;
    }
}
