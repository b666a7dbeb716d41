//! Provides mock backends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicUsize};

use bytes::Bytes;
use holdfast_schema::cluster::BackendId;
use holdfast_schema::proxy::ProxyBackend;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::wire::Stream;
use super::{Wire, soon};

fn spec(name: &str, address: SocketAddr) -> ProxyBackend {
    static NEXT_ID: AtomicU32 = AtomicU32::new(1);
    let id = BackendId(NEXT_ID.fetch_add(1, Relaxed));
    ProxyBackend {
        id,
        name: name.to_owned(),
        address,
        weight: 100,
        keeps_clients: true,
        reserve: None,
        max_requests: None,
    }
}

/// Answers each request with its text, and with the backend's name in `X-Backend`. A request field `Reply-NAME`
/// becomes the response field `NAME`. The backend runs until the test's runtime ends.
pub struct Echo {
    spec: ProxyBackend,
    requests: Arc<AtomicUsize>,
    connections: Arc<AtomicUsize>,
}

impl Echo {
    pub async fn start(name: &'static str) -> Echo {
        Echo::start_with(name, false, None).await
    }

    pub async fn start_with(name: &'static str, http2: bool, tls: Option<TlsAcceptor>) -> Echo {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let spec = spec(name, listener.local_addr().unwrap());
        let echo = Echo { spec, requests: Arc::default(), connections: Arc::default() };
        let (requests, connections) = (echo.requests.clone(), echo.connections.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                connections.fetch_add(1, Relaxed);
                stream.set_nodelay(true).unwrap();
                let (requests, tls) = (requests.clone(), tls.clone());
                tokio::spawn(async move {
                    let stream: Box<dyn Stream> = match tls {
                        Some(tls) => Box::new(tls.accept(stream).await.ok()?),
                        None => Box::new(stream),
                    };
                    let service = service_fn(move |request| {
                        requests.fetch_add(1, Relaxed);
                        answer(name, request)
                    });
                    let stream = TokioIo::new(stream);
                    if http2 {
                        let mut builder = http2::Builder::new(TokioExecutor::new());
                        builder
                            .max_header_list_size(1 << 20)
                            .serve_connection(stream, service)
                            .await
                            .ok()
                    } else {
                        http1::Builder::new().serve_connection(stream, service).await.ok()
                    }
                });
            }
        });
        echo
    }

    pub fn spec(&self) -> ProxyBackend {
        self.spec.clone()
    }

    pub fn requests(&self) -> usize {
        self.requests.load(Relaxed)
    }

    pub fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }
}

async fn answer(
    name: &'static str,
    request: Request<Incoming>,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let mut response = Response::builder().header("x-backend", name);
    let mut text = format!("{} {} {:?}\n", head.method, head.uri, head.version).into_bytes();
    for (name, value) in &head.headers {
        text.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\n"].concat());
        if let Some(name) = name.as_str().strip_prefix("reply-") {
            response = response.header(name, value);
        }
    }
    text.push(b'\n');
    text.extend(body.collect().await?.to_bytes());
    Ok(response.body(Full::from(text)).unwrap())
}

/// A backend whose connections the test serves itself.
pub struct Scripted {
    spec: ProxyBackend,
    listener: TcpListener,
}

impl Scripted {
    pub async fn start() -> Scripted {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Scripted { spec: spec("scripted", listener.local_addr().unwrap()), listener }
    }

    pub fn spec(&self) -> ProxyBackend {
        self.spec.clone()
    }

    pub async fn accept_stream(&self) -> TcpStream {
        let (stream, _) = soon(self.listener.accept()).await.unwrap();
        stream.set_nodelay(true).unwrap();
        stream
    }

    pub async fn accept(&self) -> Wire {
        Wire::new(self.accept_stream().await)
    }
}

/// A backend that refuses connections. It holds its port, so that no other test can listen there.
pub struct Unreachable {
    spec: ProxyBackend,
    socket: TcpSocket,
}

impl Unreachable {
    pub fn reserve() -> Unreachable {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        Unreachable { spec: spec("unreachable", socket.local_addr().unwrap()), socket }
    }

    /// Begins to accept connections.
    pub fn listen(self) -> TcpListener {
        self.socket.listen(16).unwrap()
    }

    pub fn spec(&self) -> ProxyBackend {
        self.spec.clone()
    }
}
