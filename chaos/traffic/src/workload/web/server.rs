//! Implements a backend's web services. Every response names the backend and the address that the request came from.
//!
//! | request | response |
//! |---|---|
//! | `POST /echo` | the request's body |
//! | `GET /ws` | a WebSocket that echoes each message |
//! | any other HTTP/1.1 request | the backend's name and the request's headers, as text |
//! | any gRPC call | each of the call's messages |
//!
//! HTTP/1.1 uses port 8081, and gRPC port 8082, without TLS. Responses name the backend in `X-Backend` and the proxy in
//! `X-Peer`. The request header `X-Delay-Ms` delays the response.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::{SinkExt, StreamExt};
use h2::RecvStream;
use h2::server::SendResponse;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::{BACKEND_HEADER, DELAY_HEADER, PEER_HEADER};
use crate::workload::server::accept;

const MAX_BODY: usize = 16 << 20;

/// The sockets of a backend's web services.
pub struct WebServices {
    /// The listener for HTTP/1.1 and WebSocket.
    pub http: TcpListener,
    /// The listener for gRPC without TLS.
    pub grpc: TcpListener,
}

impl WebServices {
    /// Binds the sockets. Port 0 selects any free port.
    pub async fn bind(address: IpAddr, [http, grpc]: [u16; 2]) -> Result<WebServices> {
        let bind = async |port| {
            let at = SocketAddr::new(address, port);
            TcpListener::bind(at).await.with_context(|| format!("listening on {at}"))
        };
        Ok(WebServices { http: bind(http).await?, grpc: bind(grpc).await? })
    }

    /// Serves until the process ends. Runs in a `LocalSet`.
    pub async fn serve(self, name: &str) -> Result<()> {
        let name: Rc<str> = name.into();
        tokio::try_join!(
            accept(self.http, |stream| serve_http(stream, name.clone())),
            accept(self.grpc, |stream| serve_grpc(stream, name.clone())),
        )?;
        Ok(())
    }
}

/// The headers that identify the backend and its peer.
fn identity(stream: &TcpStream, name: &str) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    headers.insert(BACKEND_HEADER, name.parse()?);
    headers.insert(PEER_HEADER, stream.peer_addr()?.ip().to_string().parse()?);
    Ok(headers)
}

/// Waits for the time that the request asks for, so that requests are in progress when a fault occurs.
async fn delay(headers: &HeaderMap) {
    if let Some(ms) = headers.get(DELAY_HEADER).and_then(|v| v.to_str().ok()?.parse().ok()) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

async fn serve_http(stream: TcpStream, name: Rc<str>) -> Result<()> {
    let identity = identity(&stream, &name)?;
    let service = service_fn(|request| async {
        let mut response = respond(request, &name).await?;
        response.headers_mut().extend(identity.clone());
        anyhow::Ok(response)
    });
    let builder = hyper::server::conn::http1::Builder::new();
    Ok(builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await?)
}

async fn respond(request: Request<Incoming>, name: &str) -> Result<Response<Full<Bytes>>> {
    delay(request.headers()).await;
    match request.uri().path() {
        "/ws" => {
            let response = create_response_with_body(&request, Full::default)?;
            spawn_local(echo_messages(request));
            Ok(response)
        }
        "/echo" => {
            let body = Limited::new(request.into_body(), MAX_BODY).collect().await;
            Ok(Response::new(body.map_err(anyhow::Error::from_boxed)?.to_bytes().into()))
        }
        _ => {
            let mut text = format!("backend: {name}\n");
            for (header, value) in request.headers() {
                writeln!(text, "{header}: {}", String::from_utf8_lossy(value.as_bytes()))?;
            }
            let response = Response::builder().header(CACHE_CONTROL, "no-store");
            Ok(response.header(CONTENT_TYPE, "text/plain; charset=utf-8").body(text.into())?)
        }
    }
}

async fn echo_messages(request: Request<Incoming>) -> Result<()> {
    let stream = TokioIo::new(hyper::upgrade::on(request).await?);
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, None).await;
    while let Some(message) = socket.next().await.transpose()? {
        if message.is_text() || message.is_binary() {
            socket.send(message).await?;
        }
    }
    Ok(())
}

async fn serve_grpc(stream: TcpStream, name: Rc<str>) -> Result<()> {
    let identity = identity(&stream, &name)?;
    let mut connection = h2::server::handshake(stream).await?;
    while let Some((request, respond)) = connection.accept().await.transpose()? {
        spawn_local(echo_call(request, respond, identity.clone()));
    }
    Ok(())
}

async fn echo_call(
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    identity: HeaderMap,
) -> Result<()> {
    delay(request.headers()).await;
    let mut response = Response::builder().header(CONTENT_TYPE, "application/grpc").body(())?;
    response.headers_mut().extend(identity);
    let mut output = respond.send_response(response, false)?;
    let mut input = request.into_body();
    while let Some(bytes) = input.data().await.transpose()? {
        input.flow_control().release_capacity(bytes.len())?;
        output.send_data(bytes, false)?;
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    Ok(output.send_trailers(trailers)?)
}
