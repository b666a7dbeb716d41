//! Runs the web clients against the backend's services, and against servers that misbehave.

use std::net::Ipv4Addr;

use holdfast_test_support::certificates::Certified;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::LocalSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::server::WebServices;
use super::*;
use crate::services::HOST;
use crate::wait::until;

/// Runs a client of `kind` against a TLS server that passes each connection to `serve`, until `is_done` accepts the log.
async fn log_of<F: Future<Output = Result<()>> + 'static>(
    kind: WebKind,
    serve: impl Fn(TlsStream<TcpStream>) -> F + 'static,
    is_done: impl Fn(&WebLog) -> bool,
) -> WebLog {
    let dir = tempfile::tempdir().unwrap();
    let (ca, issued) = (dir.path().join("ca"), Certified::self_signed(HOST));
    std::fs::write(&ca, &issued.pem).unwrap();
    let chain = vec![issued.der.clone()];
    let key = issued.key_der();
    let config =
        holdfast_common::tls::server_builder().with_no_client_auth().with_single_cert(chain, key);
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let clients = Rc::new(WebClients::default());
    let work = async {
        let tls = tls_config(&ca).unwrap();
        clients.start_client(kind, listener.local_addr().unwrap(), tls, u64::MAX);
        spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                spawn_local(serve(acceptor.accept(stream).await.unwrap()));
            }
        });
        until("the log is complete", Duration::from_secs(60), async || {
            let log = clients.log();
            anyhow::ensure!(is_done(&log), "{log:?}");
            Ok(log)
        })
        .await
    };
    LocalSet::new().run_until(work).await.unwrap()
}

async fn relay_to_backend(mut stream: TlsStream<TcpStream>, is_http2: bool) -> Result<()> {
    let services = WebServices::bind(Ipv4Addr::LOCALHOST.into(), [0, 0]).await?;
    let address = if is_http2 { &services.grpc } else { &services.http }.local_addr()?;
    spawn_local(services.serve("b1"));
    tokio::io::copy_bidirectional(&mut stream, &mut TcpStream::connect(address).await?).await?;
    Ok(())
}

/// Answers HTTP/1.1 requests with `status` and their own body, or with other bytes if `corrupt` is set.
async fn serve_http1(stream: TlsStream<TcpStream>, status: u16, corrupt: bool) -> Result<()> {
    let service = hyper::service::service_fn(move |request: Request<Incoming>| async move {
        let body = request.into_body().collect().await?.to_bytes();
        let body = if corrupt { Bytes::new() } else { body };
        anyhow::Ok(Response::builder().status(status).body(Full::new(body))?)
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    Ok(builder.keep_alive(false).serve_connection(TokioIo::new(stream), service).await?)
}

fn has_failure(log: &WebLog) -> bool {
    !log.failures.is_empty()
}

#[tokio::test]
async fn backend_echoes_every_kind_of_traffic() {
    for kind in WebKind::ALL {
        let is_http2 = !matches!(kind, WebKind::Http1 | WebKind::Websocket);
        let serve = move |stream| relay_to_backend(stream, is_http2);
        let log = log_of(kind, serve, |log| log.exchanges.len() >= 3 || has_failure(log)).await;
        assert_eq!(log.failures, [], "{kind:?}");
        assert_eq!(log.exchanges[2].proxy, Some(Ipv4Addr::LOCALHOST.into()), "{kind:?}");
    }
}

#[tokio::test]
async fn announced_close_is_not_a_failure() {
    let serve = |stream| serve_http1(stream, 200, false);
    let log = log_of(WebKind::Http1, serve, |log| log.exchanges.len() >= 3).await;
    assert_eq!((log.failures, log.repeated), (vec![], vec![]));
}

#[tokio::test]
async fn error_status_and_wrong_echo_are_failures() {
    for (status, corrupt) in [(502, false), (200, true)] {
        let serve = move |stream| serve_http1(stream, status, corrupt);
        let log = log_of(WebKind::Http1, serve, has_failure).await;
        assert_eq!((log.failures[0].cause, log.exchanges.len()), (Cause::WrongAnswer, 0));
    }
}

#[tokio::test]
async fn closed_connection_is_a_failure_of_every_kind() {
    for kind in WebKind::ALL {
        let log = log_of(kind, async |_| Ok(()), has_failure).await;
        assert_eq!((log.failures[0].cause, log.repeated.len()), (Cause::Closed, 0), "{kind:?}");
    }
}

#[tokio::test]
async fn request_excluded_by_goaway_is_repeated() {
    let serve = async |stream| {
        let mut connection = h2::server::handshake(stream).await?;
        connection.abrupt_shutdown(h2::Reason::NO_ERROR);
        while connection.accept().await.is_some() {}
        // Keep the socket open, so that the client's request causes no reset.
        std::future::pending().await
    };
    let log = log_of(WebKind::Http2, serve, |log| log.repeated.len() >= 2 || has_failure(log));
    assert_eq!(log.await.failures, []);
}

#[tokio::test]
async fn request_accepted_before_goaway_is_not_repeated() {
    let serve = async |stream| {
        let mut connection = h2::server::handshake(stream).await?;
        let _request = connection.accept().await;
        connection.abrupt_shutdown(h2::Reason::NO_ERROR);
        while connection.accept().await.is_some() {}
        Ok(())
    };
    let log = log_of(WebKind::Http2, serve, |log| !log.repeated.is_empty() || has_failure(log));
    assert_eq!(log.await.repeated, []);
}
