//! Implements the client of the admin API, which is JSON over HTTP/1.1 on a director's unix socket, or over TLS.
#![forbid(unsafe_code)]

pub mod failure;
mod remote;

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_admin::{ErrorBody, ErrorCode};
use holdfast_schema::access_token::{AccessToken, CLIENT_ADDRESS_HEADER, STALE_HEADER};
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use remote::Directors;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use crate::failure::Failure;

/// The time to wait for a response. It is longer than the one minute that the director allows itself for a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(65);

/// Maximum size of a response body. The largest response carries a backup.
const MAX_RESPONSE_BYTES: usize = holdfast_schema::config::limits::BACKUP_MESSAGE_BYTES;

/// A client of the admin API.
#[derive(Clone)]
pub struct Client {
    target: Target,
    /// The headers of every request, which include the token.
    headers: HeaderMap,
}

#[derive(Clone)]
enum Target {
    Socket(PathBuf),
    Remote(Arc<Directors>),
    /// Every request fails for this reason.
    Unusable(Failure),
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.target())
    }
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
        Client { target: Target::Socket(socket), headers: HeaderMap::new() }
    }

    /// Creates a client for the directors that a token names. `name` describes the token's origin in messages.
    pub fn remote(name: String, token: &AccessToken) -> Result<Client, Failure> {
        let target = Target::Remote(Arc::new(Directors::new(name, token)?));
        Client { target, headers: HeaderMap::new() }.with_token(&token.encode(), None)
    }

    /// Creates a client whose requests all fail with `failure`. The error is deferred until the first request, so
    /// commands that send no request still work if the saved context is damaged.
    pub fn unusable(failure: Failure) -> Client {
        Client { target: Target::Unusable(failure), headers: HeaderMap::new() }
    }

    /// Creates a client for the same directors, with the rights of another token. The addresses in that token are not
    /// used. The directors log `on_behalf_of` as the address of the token's holder.
    pub fn with_token(&self, token: &str, on_behalf_of: Option<IpAddr>) -> Result<Client, Failure> {
        let value = |text: String| {
            HeaderValue::try_from(text).map_err(|e| Failure::error(e.to_string(), ""))
        };
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, value(format!("Bearer {}", parse_token(token)?.encode()))?);
        if let Some(address) = on_behalf_of {
            headers.insert(CLIENT_ADDRESS_HEADER, value(address.to_string())?);
        }
        Ok(Client { target: self.target.clone(), headers })
    }

    /// The path of the admin socket, unless the client is remote.
    pub fn socket(&self) -> Option<&Path> {
        match &self.target {
            Target::Socket(path) => Some(path),
            _ => None,
        }
    }

    /// Describes where requests go: the path of the local socket, or the name of the remote context.
    pub fn target(&self) -> String {
        match &self.target {
            Target::Socket(path) => format!("socket {}", path.display()),
            Target::Remote(directors) => directors.name.clone(),
            Target::Unusable(failure) => failure.message().to_owned(),
        }
    }

    /// Tries each remote director. Returns each address, with an error message if that director cannot be used.
    pub async fn probe(&self) -> Vec<(String, Option<String>)> {
        let Target::Remote(directors) = &self.target else { return Vec::new() };
        let check = async |index| {
            let mut request = Request::new(Full::default());
            *request.uri_mut() = hyper::Uri::from_static("/v1/identity");
            *request.headers_mut() = self.headers.clone();
            let stream = directors.connect_to(index).await?;
            let response = exchange(stream, &directors.addresses[index], request).await;
            if response.map_err(|f| f.message().to_owned())?.headers().contains_key(STALE_HEADER) {
                Err("no contact with a leader; it gives every token the role viewer".to_owned())
            } else {
                Ok(())
            }
        };
        let errors =
            join_all((0..directors.addresses.len()).map(check)).await.into_iter().map(Result::err);
        directors.addresses.iter().cloned().zip(errors).collect()
    }

    /// Returns the certificate of the cluster's CA in DER form, as a remote director presents it.
    pub async fn authority(&self) -> Result<Vec<u8>, Failure> {
        match &self.target {
            Target::Remote(directors) => directors.authority().await,
            Target::Socket(_) => Err(Failure::usage(
                "the admin socket has no certificate",
                "give a context with --context, or a token in $HOLDFAST_TOKEN",
            )),
            Target::Unusable(failure) => Err(failure.clone()),
        }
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
        // Converting `json` instead would compile a second deserialiser for every type.
        let value = serde_json::from_slice(&body).map_err(malformed)?;
        Ok(Response { json, value })
    }

    /// Returns the body of a successful response.
    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, Failure> {
        let request_line = format!("{method} {path}");
        let timeout_hint = match method {
            Method::GET => "its daemon may hang; try another director",
            _ => "the request may still take effect; check with `holdfast status`",
        };
        let mut request = Request::builder().method(method).uri(path).header(HOST, "holdfast");
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let mut request = request
            .body(Full::new(body))
            .map_err(|e| Failure::error(format!("cannot build a request for `{path}`: {e}"), ""))?;
        request.headers_mut().extend(self.headers.clone());
        let response =
            tokio::time::timeout(RESPONSE_TIMEOUT, self.route(request)).await.map_err(|_| {
                let seconds = RESPONSE_TIMEOUT.as_secs();
                Failure::unreachable(
                    format!("the director did not respond to {request_line} within {seconds} s"),
                    timeout_hint,
                )
            })??;
        if !response.status().is_success() {
            return Err(error_response(response.status(), response.body(), &request_line));
        }
        Ok(response.into_body())
    }

    async fn route(
        &self,
        request: Request<Full<Bytes>>,
    ) -> Result<hyper::Response<Bytes>, Failure> {
        match &self.target {
            Target::Socket(path) => {
                let stream =
                    UnixStream::connect(path).await.map_err(|e| connect_failure(path, &e))?;
                exchange(stream, &path.display().to_string(), request).await
            }
            Target::Remote(directors) => fail_over(directors, request).await,
            Target::Unusable(failure) => Err(failure.clone()),
        }
    }
}

/// Parses a token that a user has given.
pub fn parse_token(text: &str) -> Result<AccessToken, Failure> {
    let hint = "copy the whole token that `holdfast token add` prints";
    match text.trim().trim_matches(['"', '\'']) {
        "" => Err(Failure::usage("the token is empty", hint)),
        text => text.parse::<AccessToken>().map_err(|e| Failure::usage(e.to_string(), hint)),
    }
}

/// Sends a request to each director in turn, until a director that is in contact with the cluster responds. If the
/// connection fails during a request, only a GET is retried, because a change may already have taken effect.
async fn fail_over(
    directors: &Directors,
    request: Request<Full<Bytes>>,
) -> Result<hyper::Response<Bytes>, Failure> {
    let (mut tried, mut fallback) = (Vec::new(), None);
    loop {
        let (index, stream) = match directors.connect(&tried).await {
            Ok(connected) => connected,
            Err(failure) => return fallback.unwrap_or(Err(failure)),
        };
        tried.push(index);
        match exchange(stream, &directors.addresses[index], request.clone()).await {
            Ok(response) if response.headers().contains_key(STALE_HEADER) => {
                fallback = Some(Ok(response));
            }
            Err(failure) if request.method() == Method::GET => {
                fallback.get_or_insert(Err(failure));
            }
            result => return result.inspect(|_| directors.prefer(index)),
        }
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: &str,
    request: Request<Full<Bytes>>,
) -> Result<hyper::Response<Bytes>, Failure> {
    let connection_lost = |e: hyper::Error| {
        Failure::unreachable(
            format!("lost the connection to the director at {address}: {e}"),
            "holdfastd may have exited, and the request may have taken effect; check with `holdfast status`",
        )
    };
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(connection_lost)?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(connection_lost)?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|e| {
        Failure::unreachable(format!("the director's response is incomplete: {e}"), "try again")
    })?;
    Ok(hyper::Response::from_parts(head, body.to_bytes()))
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
                "is holdfastd running here? start it (`systemctl start holdfastd`), or {socket_hint}; on another \
                 machine, use `holdfast context add`"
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
