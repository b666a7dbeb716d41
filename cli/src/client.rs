//! Implements the client of a director's admin API, which is JSON over HTTP/1.1 on a unix socket.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::admin::{ErrorBody, ErrorCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;

use crate::failure::Failure;

/// The time to wait for a response. It is longer than the one minute that the director allows itself for a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(65);

/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A client of a director's admin API.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
}

/// A response, both as raw JSON and parsed.
#[derive(Debug)]
pub struct Response<T> {
    /// The raw JSON, which `--output json` prints.
    pub json: Value,
    /// The parsed value.
    pub value: T,
}

impl Client {
    /// Creates a client for the admin API that listens on `socket`.
    pub fn new(socket: PathBuf) -> Client {
        Client { socket }
    }

    /// The path of the admin socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a `GET` request.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Response<T>, Failure> {
        self.request_json(Method::GET, path, Bytes::new()).await
    }

    /// Like [`Client::get`], but without the raw JSON, which is slow to build for a large response.
    pub async fn get_parsed<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let body = self.request(Method::GET, path, Bytes::new()).await?;
        serde_json::from_slice(&body).map_err(|e| malformed_response(&format!("GET {path}"), &e))
    }

    /// Sends a `GET` request whose response is text.
    pub async fn get_text(&self, path: &str) -> Result<String, Failure> {
        let body = self.request(Method::GET, path, Bytes::new()).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Sends a request with a JSON body.
    pub async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Response<T>, Failure> {
        let body = serde_json::to_vec(body)
            .map_err(|e| Failure::error(format!("cannot serialize the request: {e}"), ""))?;
        self.request_json(method, path, body.into()).await
    }

    async fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<T>, Failure> {
        let request_line = format!("{method} {path}");
        let body = self.request(method, path, body).await?;
        let malformed = |e| malformed_response(&request_line, &e);
        let json: Value = serde_json::from_slice(&body).map_err(malformed)?;
        let value = T::deserialize(&json).map_err(malformed)?;
        Ok(Response { json, value })
    }

    /// Returns the body of a successful response.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, Failure> {
        let request_line = format!("{method} {path}");
        let exchange = self.exchange(method, path, body);
        let (status, body) =
            tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|_| {
                let seconds = RESPONSE_TIMEOUT.as_secs();
                Failure::unreachable(
                    format!("the director did not respond to {request_line} within {seconds} s"),
                    "the request may still take effect; check with `holdfast status`",
                )
            })??;
        if !status.is_success() {
            return Err(error_response(status, &body, &request_line));
        }
        Ok(body)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), Failure> {
        let stream = UnixStream::connect(&self.socket)
            .await
            .map_err(|e| connect_failure(&self.socket, &e))?;
        let connection_lost = |e: hyper::Error| {
            Failure::unreachable(
                format!("lost the connection to the director at {}: {e}", self.socket.display()),
                "holdfastd may have exited, and the request may have taken effect; check with `holdfast status`",
            )
        };
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(connection_lost)?;
        tokio::spawn(connection);
        let mut request = Request::builder().method(method).uri(path).header("host", "holdfast");
        if !body.is_empty() {
            request = request.header("content-type", "application/json");
        }
        let request = request
            .body(Full::new(body))
            .map_err(|e| Failure::error(format!("cannot build a request for `{path}`: {e}"), ""))?;
        let response = sender.send_request(request).await.map_err(connection_lost)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await.map_err(
            |e| {
                Failure::unreachable(
                    format!("the director's response is incomplete: {e}"),
                    "try again",
                )
            },
        )?;
        Ok((status, body.to_bytes()))
    }
}

/// Converts an error response into a failure. The body is either the API's error object or arbitrary text.
fn error_response(status: StatusCode, body: &[u8], request_line: &str) -> Failure {
    if let Ok(body) = serde_json::from_slice::<ErrorBody>(body) {
        return Failure::refused(body);
    }
    let text = String::from_utf8_lossy(body);
    let text: String = text.chars().filter(|c| !c.is_control()).take(200).collect();
    match status {
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Failure::refused(ErrorBody {
            code: ErrorCode::Unsupported,
            message: format!("the director does not support {request_line}"),
            hint: "holdfastd may be older than this client".to_owned(),
        }),
        _ => Failure::error(
            format!("the director answered {request_line} with {status}: {text}"),
            "",
        ),
    }
}

fn malformed_response(request_line: &str, error: &serde_json::Error) -> Failure {
    Failure::error(
        format!("the director's response to {request_line} is malformed: {error}"),
        "check that the socket belongs to holdfastd, and that it has the same version as this client",
    )
}

/// Explains why the socket cannot be opened, and suggests a remedy.
fn connect_failure(path: &Path, error: &std::io::Error) -> Failure {
    let shown = path.display();
    let socket_hint = "specify the director's `admin-socket` with --socket or $HOLDFAST_SOCKET";
    match error.kind() {
        ErrorKind::PermissionDenied => Failure::not_allowed(
            format!("no permission to open {shown}{}", owner(path)),
            "run it as root, or as a member of the socket's group",
        ),
        ErrorKind::NotFound => Failure::unreachable(
            format!("there is no socket {shown}"),
            format!(
                "is holdfastd running here? start it (`systemctl start holdfastd`), or {socket_hint}"
            ),
        ),
        _ if is_non_socket(path) => {
            Failure::unreachable(format!("{shown} exists, but it is not a socket"), socket_hint)
        }
        ErrorKind::ConnectionRefused => Failure::unreachable(
            format!("the socket {shown} exists, but no process is listening on it"),
            format!(
                "holdfastd has exited; start it (`systemctl start holdfastd`), or {socket_hint}"
            ),
        ),
        _ => Failure::unreachable(format!("cannot open {shown}: {error}"), socket_hint),
    }
}

fn is_non_socket(path: &Path) -> bool {
    use std::os::unix::fs::FileTypeExt;
    std::fs::metadata(path).is_ok_and(|meta| !meta.file_type().is_socket())
}

fn owner(path: &Path) -> String {
    use std::os::unix::fs::MetadataExt;
    match std::fs::metadata(path) {
        Ok(meta) => {
            let (user, group, mode) = (meta.uid(), meta.gid(), meta.mode() & 0o7777);
            format!(" (owner {user}, group {group}, mode {mode:04o})")
        }
        Err(_) => String::new(),
    }
}
