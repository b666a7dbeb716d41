//! Opens the TLS connection of a web client, and performs and validates its exchanges.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use futures_util::{SinkExt, StreamExt};
use h2::{Reason, RecvStream, SendStream};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rand::Rng;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{self, Message};

use super::log::WebKind;
use super::{DELAY_HEADER, GENERATION_HEADER, GRPC_SERVICE, PEER_HEADER};
use crate::services::HOST;

/// The longest time for which a backend delays a response, in milliseconds.
const MAX_DELAY_MS: u64 = 200;
/// The largest payload, in bytes. It spans several TCP segments.
const MAX_PAYLOAD: usize = 4_000;

/// An answer that arrived but is not the expected one.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct WrongAnswer(String);

/// The information in a connection's latest response.
#[derive(Clone, Copy, Debug, Default)]
pub struct Observed {
    /// The address from which the proxy connected to the backend.
    pub proxy: Option<IpAddr>,
    /// The generation of the listener's configuration.
    pub generation: Option<u32>,
}

impl Observed {
    /// Reads a response's headers. Fails unless the response has the status `expected`.
    fn read<B>(&mut self, response: &Response<B>, expected: StatusCode) -> Result<()> {
        fn header<T: FromStr, B>(response: &Response<B>, name: &str) -> Option<T> {
            response.headers().get(name)?.to_str().ok()?.parse().ok()
        }
        let status = response.status();
        ensure!(status == expected, WrongAnswer(format!("the status is {status}")));
        self.proxy = header(response, PEER_HEADER);
        self.generation = header(response, GENERATION_HEADER);
        Ok(())
    }
}

/// The result of an exchange that did not fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The answer was correct.
    Answered,
    /// The answer was correct, and has `Connection: close`.
    Last,
    /// A GOAWAY frame without an error excludes the request, so the server has not processed it.
    NotProcessed,
}

/// An open connection.
pub enum Connection {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(h2::client::SendRequest<Bytes>, WebKind),
    GrpcStream(SendStream<Bytes>, RecvStream),
    Websocket(Box<WebSocketStream<TlsStream<TcpStream>>>),
}

/// Makes a TLS configuration offer the protocol of `kind`.
pub fn with_alpn(mut tls: ClientConfig, kind: WebKind) -> ClientConfig {
    let is_http1 = matches!(kind, WebKind::Http1 | WebKind::Websocket);
    tls.alpn_protocols = vec![if is_http1 { "http/1.1" } else { "h2" }.into()];
    tls
}

impl Connection {
    /// Opens a connection, and the stream if `kind` has one. Returns `None` if a GOAWAY frame excludes the stream.
    pub async fn open(
        kind: WebKind,
        target: SocketAddr,
        tls: Arc<ClientConfig>,
        observed: &mut Observed,
    ) -> Result<Option<Connection>> {
        let tcp = TcpStream::connect(target).await?;
        tcp.set_nodelay(true)?;
        let stream = TlsConnector::from(tls).connect(HOST.try_into()?, tcp).await?;
        match kind {
            WebKind::Http1 => {
                let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
                spawn_local(driver);
                Ok(Some(Connection::Http1(sender)))
            }
            WebKind::Websocket => {
                let opened = tokio_tungstenite::client_async(format!("wss://{HOST}/ws"), stream);
                let (socket, response) = match opened.await {
                    Err(error @ tungstenite::Error::Http(_)) => {
                        bail!(WrongAnswer(error.to_string()))
                    }
                    other => other?,
                };
                observed.read(&response, StatusCode::SWITCHING_PROTOCOLS)?;
                Ok(Some(Connection::Websocket(Box::new(socket))))
            }
            WebKind::Http2 | WebKind::GrpcUnary | WebKind::GrpcStream => {
                let (sender, driver) = h2::client::handshake(stream).await?;
                spawn_local(driver);
                if kind != WebKind::GrpcStream {
                    return Ok(Some(Connection::Http2(sender, kind)));
                }
                let Some((output, response)) = send_http2(&sender, kind, None).await? else {
                    return Ok(None);
                };
                observed.read(&response, StatusCode::OK)?;
                Ok(Some(Connection::GrpcStream(output, response.into_body())))
            }
        }
    }

    /// Sends random bytes, and verifies that they are echoed.
    pub async fn exchange(&mut self, observed: &mut Observed) -> Result<Outcome> {
        let mut outcome = Outcome::Answered;
        let sent = self.payload();
        let received = match self {
            Connection::Http1(sender) => {
                sender.ready().await.context("the idle connection was closed without notice")?;
                let request = delayed_post("/echo").header("host", HOST).body(sent.clone().into());
                let response = sender.send_request(request?).await?;
                observed.read(&response, StatusCode::OK)?;
                if response.headers().get("connection").is_some_and(|value| value == "close") {
                    outcome = Outcome::Last;
                }
                response.into_body().collect().await?.to_bytes()
            }
            Connection::Http2(sender, kind) => {
                let Some((_, response)) = send_http2(sender, *kind, Some(sent.clone())).await?
                else {
                    return Ok(Outcome::NotProcessed);
                };
                observed.read(&response, StatusCode::OK)?;
                let mut input = response.into_body();
                let received = read_http2(&mut input, usize::MAX).await?;
                if *kind == WebKind::GrpcUnary {
                    let trailers = input.trailers().await?.unwrap_or_default();
                    let is_ok = trailers.get("grpc-status").is_some_and(|status| status == "0");
                    ensure!(is_ok, WrongAnswer(format!("the trailers are {trailers:?}")));
                }
                received
            }
            Connection::GrpcStream(output, input) => {
                output.send_data(sent.clone(), false)?;
                let received = read_http2(input, sent.len()).await?;
                ensure!(received.len() >= sent.len(), "the stream has ended");
                received
            }
            Connection::Websocket(socket) => {
                socket.send(Message::Binary(sent.clone())).await?;
                match socket.next().await.transpose()? {
                    None | Some(Message::Close(_)) => bail!("the WebSocket was closed"),
                    Some(message) => message.into_data(),
                }
            }
        };
        ensure!(received == sent, WrongAnswer("the echo differs from the request".into()));
        Ok(outcome)
    }

    /// Returns random bytes. For gRPC, they follow the prefix of an uncompressed message.
    fn payload(&self) -> Bytes {
        let mut bytes = vec![0; rand::random_range(1..=MAX_PAYLOAD)];
        rand::rng().fill_bytes(&mut bytes);
        if matches!(self, Connection::GrpcStream(..) | Connection::Http2(_, WebKind::GrpcUnary)) {
            bytes = [&[0][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat();
        }
        bytes.into()
    }
}

fn delayed_post(uri: &str) -> hyper::http::request::Builder {
    Request::post(uri).header(DELAY_HEADER, rand::random_range(0..=MAX_DELAY_MS))
}

/// Sends a request, and receives the response's head. Without a `body`, the request stays open. Returns `None` if a
/// GOAWAY frame excludes the request.
async fn send_http2(
    sender: &h2::client::SendRequest<Bytes>,
    kind: WebKind,
    body: Option<Bytes>,
) -> Result<Option<(SendStream<Bytes>, Response<RecvStream>)>> {
    let request = match kind {
        WebKind::Http2 => delayed_post(&format!("https://{HOST}/echo")),
        _ => delayed_post(&format!("https://{HOST}{GRPC_SERVICE}/Echo"))
            .header("content-type", "application/grpc")
            .header("te", "trailers"),
    };
    let request = request.body(())?;
    let exchange = async {
        let (response, mut output) = sender.clone().ready().await?.send_request(request, false)?;
        if let Some(body) = body {
            output.send_data(body, true)?;
        }
        Ok::<_, h2::Error>((output, response.await?))
    };
    match exchange.await {
        Ok(answer) => Ok(Some(answer)),
        // The library reports GOAWAY only for the streams above the frame's last stream ID.
        Err(e) if e.is_go_away() && e.is_remote() && e.reason() == Some(Reason::NO_ERROR) => {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

/// Reads until `wanted` bytes have arrived or the stream has ended.
async fn read_http2(input: &mut RecvStream, wanted: usize) -> Result<Bytes> {
    let mut received = Vec::new();
    while received.len() < wanted
        && let Some(bytes) = input.data().await.transpose()?
    {
        input.flow_control().release_capacity(bytes.len())?;
        received.extend_from_slice(&bytes);
    }
    Ok(received.into())
}
