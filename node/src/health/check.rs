//! Runs one TCP or HTTP health check against one backend.
//!
//! A check has two *forms*: one with a PROXY protocol header and one without. For a backend that may expect the header,
//! a check that fails in one form is repeated in the other form.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use holdfast_schema::config::{CheckType, HealthCheck};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::proxy::{LOCAL_HEADER, ProxyHeader};
use super::response::{self, Status};

/// The maximum number of bytes that are read while waiting for the final HTTP status.
const MAX_HEAD_BYTES: usize = 16 * 1024;

/// The maximum number of bytes of a response body that are read and discarded in order to close the connection cleanly.
const MAX_PAGE_BYTES: usize = 256 * 1024;

/// The reason why a check did not succeed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Failure {
    /// The backend failed the check.
    Backend(String),
    /// A local error prevented the check, so the backend's state is unknown.
    Local(String),
    /// The backend failed an earlier reachability check, and that check cannot be repeated now. A reachability check
    /// tests the backend along the path that clients' packets take.
    Unverifiable,
}

/// The result of a check, together with the connection that the caller should pass to [`close`].
pub struct CheckOutcome {
    /// Whether the backend passed.
    pub result: Result<(), Failure>,
    /// The check's connection, if it is still open.
    pub connection: Option<TcpStream>,
}

/// The outcome of one connection to a backend.
struct Attempt {
    outcome: CheckOutcome,
    connected: bool,
    timed_out: bool,
}

/// Checks a backend, and records in `header` which form of the check the backend accepted.
pub async fn check(
    method: &HealthCheck,
    backend: SocketAddr,
    header: &mut ProxyHeader,
    timeout: Duration,
) -> CheckOutcome {
    let send = header.send();
    let first = attempt(method, backend, send, timeout).await;
    if first.outcome.result.is_ok() {
        header.confirm(send);
        return first.outcome;
    }
    // If no connection was established, the header cannot have caused the failure.
    if !first.connected || !header.retries(first.timed_out) {
        return first.outcome;
    }
    // Close the first connection before opening the second, because a check may use only one descriptor at a time.
    let CheckOutcome { result, connection } = first.outcome;
    drop(connection);
    let second = attempt(method, backend, !send, timeout).await.outcome;
    match second.result {
        Ok(()) => header.confirm(!send),
        Err(Failure::Backend(_)) => return CheckOutcome { result, ..second },
        Err(Failure::Local(_) | Failure::Unverifiable) => {}
    }
    second
}

async fn attempt(
    method: &HealthCheck,
    backend: SocketAddr,
    header: bool,
    timeout: Duration,
) -> Attempt {
    let header: &[u8] = if header { LOCAL_HEADER } else { &[] };
    let mut connection = None;
    let exchange = async {
        let HealthCheck { port, path, host, status, .. } = method;
        match method.kind {
            CheckType::None => Ok(()),
            CheckType::Tcp => {
                let stream = connection.insert(connect(backend, *port).await?);
                // The backend is healthy even if it has already closed the connection.
                let _ = stream.write_all(header).await;
                let _ = stream.shutdown().await;
                Ok(())
            }
            CheckType::Http => {
                let stream = connection.insert(connect(backend, *port).await?);
                let fallback = backend.to_string();
                let host = host.as_deref().unwrap_or(&fallback);
                http(stream, header, path, host, status.as_ref().map(|s| s.first())).await
            }
            _ => Err(Failure::Local("this type of check is not implemented".to_owned())),
        }
    };
    let timed_result = tokio::time::timeout(timeout, exchange).await;
    let (connected, timed_out) = (connection.is_some(), timed_result.is_err());
    let result = timed_result.unwrap_or_else(|_| {
        Err(Failure::Backend(format!("no answer within {} ms", timeout.as_millis())))
    });
    // A connection that timed out is dropped at once instead of being closed cleanly.
    let connection = connection.filter(|_| !timed_out);
    Attempt { outcome: CheckOutcome { result, connection }, connected, timed_out }
}

/// Reads the backend's remaining data, so that the backend sees an orderly close. Closing a connection with unread data
/// would reset the connection.
pub async fn close(mut connection: TcpStream, timeout: Duration) {
    let rest = async {
        let mut left = MAX_PAGE_BYTES;
        let mut chunk = [0u8; 4096];
        while let Ok(n @ 1..) = connection.read(&mut chunk).await {
            left = left.saturating_sub(n);
            if left == 0 {
                return;
            }
        }
    };
    // A timeout is harmless: a server that keeps the connection open has sent all its data by then.
    let _ = tokio::time::timeout(timeout, rest).await;
}

/// Connect errors that indicate a local shortage of descriptors, memory, ports or neighbour entries.
const LOCAL_ERRORS: [i32; 6] =
    [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::ENOBUFS, libc::EADDRNOTAVAIL, libc::EAGAIN];

fn classify_error(operation: &str, error: &io::Error) -> Failure {
    let reason = format!("{operation}: {error}");
    match error.raw_os_error() {
        Some(code) if LOCAL_ERRORS.contains(&code) => Failure::Local(reason),
        _ => Failure::Backend(reason),
    }
}

async fn connect(mut backend: SocketAddr, port: Option<u16>) -> Result<TcpStream, Failure> {
    if let Some(port) = port {
        backend.set_port(port);
    }
    TcpStream::connect(backend)
        .await
        .map_err(|e| classify_error(&format!("connect to {backend}"), &e))
}

async fn http(
    stream: &mut TcpStream,
    header: &[u8],
    path: &str,
    host: &str,
    expected: Option<u16>,
) -> Result<(), Failure> {
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: holdfast-health\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    );
    stream
        .write_all(&[header, request.as_bytes()].concat())
        .await
        .map_err(|e| classify_error("send", &e))?;
    let not_http =
        || Failure::Backend("the response does not begin with an HTTP status line".to_owned());
    let mut head = Vec::with_capacity(1024);
    let status = loop {
        match response::status(&head, expected) {
            Status::Code(status) => break status,
            Status::Incomplete if head.len() < MAX_HEAD_BYTES => {}
            Status::Incomplete | Status::NotHttp => return Err(not_http()),
        }
        let n = stream.read_buf(&mut head).await.map_err(|e| classify_error("receive", &e))?;
        if n == 0 {
            let reason = "the connection was closed before a response arrived";
            return Err(Failure::Backend(reason.to_owned()));
        }
    };
    let good = match expected {
        Some(code) => status == code,
        None => (200..400).contains(&status),
    };
    if good { Ok(()) } else { Err(Failure::Backend(format!("HTTP status {status}"))) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Starts a server that reads a request, if there is one, sends `answer`, and reports how the connection ended.
    async fn server(answer: &'static [u8]) -> (SocketAddr, mpsc::UnboundedReceiver<&'static str>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (ends, ended) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0u8; 512];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(answer).await;
                let _ = stream.shutdown().await;
                let end = match stream.read(&mut request).await {
                    Ok(0) => "closed",
                    Ok(_) => "more was sent",
                    Err(_) => "reset",
                };
                let _ = ends.send(end);
            }
        });
        (address, ended)
    }

    async fn result(method: &HealthCheck, address: SocketAddr) -> Result<(), String> {
        let outcome = check(method, address, &mut ProxyHeader::new(false), TIMEOUT).await;
        if let Some(connection) = outcome.connection {
            close(connection, TIMEOUT).await;
        }
        outcome.result.map_err(|failure| match failure {
            Failure::Backend(reason) => reason,
            Failure::Local(reason) => panic!("unexpected local error: {reason}"),
            Failure::Unverifiable => panic!("unexpected reachability failure"),
        })
    }

    fn http(status: Option<u16>) -> HealthCheck {
        HealthCheck {
            path: "/up".to_owned(),
            status: status.map(holdfast_schema::config::NumberSet::single),
            ..HealthCheck::new(CheckType::Http)
        }
    }

    #[tokio::test]
    async fn tcp_check_requires_a_connection() {
        let tcp = HealthCheck::default();
        let (address, _ended) = server(b"").await;
        assert_eq!(result(&tcp, address).await, Ok(()));
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        assert!(result(&tcp, closed).await.unwrap_err().contains("refused"));
    }

    #[tokio::test]
    async fn http_check_requires_the_expected_status() {
        let (good, _ended) = server(b"HTTP/1.1 204 No Content\r\n\r\n").await;
        assert_eq!(result(&http(None), good).await, Ok(()));
        assert_eq!(result(&http(Some(200)), good).await.unwrap_err(), "HTTP status 204");
        let (bad, _ended) = server(b"HTTP/1.1 503 Busy\r\n\r\n").await;
        assert_eq!(result(&http(None), bad).await.unwrap_err(), "HTTP status 503");
        let (ssh_server, _ended) = server(b"SSH-2.0-OpenSSH\r\n").await;
        assert!(result(&http(None), ssh_server).await.unwrap_err().contains("status line"));
        let (closing_server, _ended) = server(b"").await;
        assert!(result(&http(None), closing_server).await.unwrap_err().contains("closed"));
    }

    #[tokio::test]
    async fn interim_response_is_skipped() {
        let early = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 200 OK\r\n\r\n";
        let (address, _ended) = server(early).await;
        assert_eq!(result(&http(None), address).await, Ok(()));
        let (busy, _ended) =
            server(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 503 Busy\r\n\r\n").await;
        assert_eq!(result(&http(None), busy).await.unwrap_err(), "HTTP status 503");
    }

    #[tokio::test]
    async fn check_closes_connection_without_reset() {
        static PAGE: std::sync::LazyLock<Vec<u8>> = std::sync::LazyLock::new(|| {
            let mut page = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n".to_vec();
            page.resize(100_000, b'x');
            page
        });
        let (address, mut ended) = server(&PAGE).await;
        assert_eq!(result(&http(None), address).await, Ok(()));
        assert_eq!(
            ended.recv().await,
            Some("closed"),
            "a check that read a large page must close cleanly"
        );
        assert!(result(&http(Some(404)), address).await.is_err());
        assert_eq!(
            ended.recv().await,
            Some("closed"),
            "a check that got the wrong status must close cleanly"
        );
        let (greeting_server, mut ended) = server(b"220 mail.example.com ESMTP\r\n").await;
        assert_eq!(result(&HealthCheck::default(), greeting_server).await, Ok(()));
        assert_eq!(
            ended.recv().await,
            Some("closed"),
            "a TCP check that got a greeting must close cleanly"
        );
    }

    #[tokio::test]
    async fn timeout_counts_as_backend_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut header = ProxyHeader::new(false);
        let outcome = check(&http(None), address, &mut header, Duration::from_millis(50)).await;
        assert_eq!(outcome.result, Err(Failure::Backend("no answer within 50 ms".to_owned())));
    }

    #[test]
    fn local_resource_errors_are_not_backend_failures() {
        let full = io::Error::from_raw_os_error(libc::EMFILE);
        assert!(matches!(classify_error("connect", &full), Failure::Local(_)));
        let refused = io::Error::from_raw_os_error(libc::ECONNREFUSED);
        assert!(matches!(classify_error("connect", &refused), Failure::Backend(_)));
    }

    const OK: Option<&str> = Some("HTTP/1.1 200 OK\r\n\r\n");
    const BAD_REQUEST: Option<&str> = Some("HTTP/1.1 400 Bad Request\r\n\r\n");

    /// Starts a server that sends `with` in response to requests with the PROXY header, and `without` in response to
    /// other requests. For `None` it sends nothing. The server reports for each connection whether the header was
    /// present.
    async fn selective_server(
        with: Option<&'static str>,
        without: Option<&'static str>,
    ) -> (SocketAddr, mpsc::UnboundedReceiver<bool>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (report, reports) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = Vec::with_capacity(512);
                stream.read_buf(&mut request).await.unwrap();
                let had_header = request.starts_with(b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0");
                report.send(had_header).unwrap();
                if let Some(response) = if had_header { with } else { without } {
                    let _ = stream.write_all(response.as_bytes()).await;
                }
                open.push(stream);
            }
        });
        (address, reports)
    }

    fn drain(reports: &mut mpsc::UnboundedReceiver<bool>) -> Vec<bool> {
        std::iter::from_fn(|| reports.try_recv().ok()).collect()
    }

    #[tokio::test]
    async fn check_sends_proxy_header_if_backend_expects_it() {
        let (address, mut reports) = selective_server(OK, BAD_REQUEST).await;
        for method in [HealthCheck::default(), http(None)] {
            let outcome = check(&method, address, &mut ProxyHeader::new(true), TIMEOUT).await;
            assert_eq!((outcome.result, reports.recv().await), (Ok(()), Some(true)));
        }
        assert_eq!(result(&http(None), address).await.unwrap_err(), "HTTP status 400");
        assert_eq!(
            drain(&mut reports),
            [false],
            "the header is sent only if the backend may expect it"
        );
    }

    #[tokio::test]
    async fn server_that_rejects_proxy_header_stays_healthy() {
        for (rejection, timeout) in [(BAD_REQUEST, TIMEOUT), (None, Duration::from_secs(1))] {
            let (address, mut reports) = selective_server(rejection, OK).await;
            let mut header = ProxyHeader::new(true);
            for _ in 0..2 {
                assert_eq!(check(&http(None), address, &mut header, timeout).await.result, Ok(()));
            }
            assert_eq!(drain(&mut reports), [true, false, false], "the header is tried once");
        }
    }

    #[tokio::test]
    async fn first_error_is_reported_if_retry_also_fails() {
        let busy = Some("HTTP/1.1 503 Busy\r\n\r\n");
        let (address, _reports) = selective_server(busy, BAD_REQUEST).await;
        let outcome = check(&http(None), address, &mut ProxyHeader::new(true), TIMEOUT).await;
        assert_eq!(outcome.result, Err(Failure::Backend("HTTP status 503".to_owned())));
    }

    #[tokio::test]
    async fn timeout_with_proxy_header_is_not_retried_if_header_worked_before() {
        let (address, _reports) = selective_server(None, OK).await;
        let (mut header, timeout) = (ProxyHeader::new(true), Duration::from_secs(1));
        header.confirm(true);
        assert!(check(&http(None), address, &mut header, timeout).await.result.is_err());
        header.unconfirm();
        assert_eq!(check(&http(None), address, &mut header, timeout).await.result, Ok(()));
    }
}
