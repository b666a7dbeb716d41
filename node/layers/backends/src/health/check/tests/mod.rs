//! Tests the checks against scripted servers on the loopback interface. The crate's integration tests and
//! the lab tests use real servers.

mod dialogue;
mod grpc;
mod http;
mod lists;
mod mysql;
mod passwords;
mod protocols;
mod proxy_header;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_schema::config::{CheckType, HealthCheck, HealthSpec};
use holdfast_test_support::certificates::Certified;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use super::{Checker, LocalSettings};
use crate::health::failure::Failure;
use crate::health::proxy::ProxyHeader;
use crate::health::target::Target;

const TIMEOUT_MS: u32 = 20_000;

/// The file in which [`converse`] provides the password `hunter2`.
const PASSWORD_FILE: &str = "password";

fn target(check: &HealthCheck, address: SocketAddr, timeout_ms: u32) -> Target {
    Target::new(address, HealthSpec { check: check.clone(), timeout_ms, ..Default::default() })
}

/// Runs a check, closes its connection, and returns the reason for a failure of the backend.
async fn result_of(target: &Target, header: &mut ProxyHeader) -> Result<(), String> {
    result_with(target, header, &LocalSettings::default()).await
}

async fn result_with(
    target: &Target,
    header: &mut ProxyHeader,
    settings: &LocalSettings,
) -> Result<(), String> {
    let mut checker = Checker::new(target, settings);
    checker.header = *header;
    let outcome = checker.check().await;
    checker.finish().await;
    *header = checker.header;
    outcome.result.map_err(|failure| match failure {
        Failure::Backend(reason) => reason,
        Failure::Refused(reason) => format!("refused: {reason}"),
        Failure::Standby => "standby".to_owned(),
        other => panic!("unexpected local failure: {other:?}"),
    })
}

async fn result(check: &HealthCheck, address: SocketAddr) -> Result<(), String> {
    result_within(check, address, TIMEOUT_MS).await
}

async fn result_within(check: &HealthCheck, address: SocketAddr, ms: u32) -> Result<(), String> {
    let target = target(check, address, ms);
    result_of(&target, &mut ProxyHeader::new(target.header)).await
}

/// Starts a server that handles one connection with `serve`.
async fn serve_once<F: Future<Output: Send> + Send + 'static>(
    serve: impl FnOnce(TcpStream) -> F + Send + 'static,
) -> (SocketAddr, JoinHandle<F::Output>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (address, tokio::spawn(async move { serve(listener.accept().await.unwrap().0).await }))
}

/// Runs a check against a server that sends `greeting` at once, and each of the `replies` after it has received data.
/// Returns the result and all that the server received, which is `None` if the connection was reset.
async fn converse(
    check: &HealthCheck,
    greeting: &[u8],
    replies: &[&[u8]],
) -> (Result<(), String>, Option<Vec<u8>>) {
    let greeting = greeting.to_vec();
    let replies: Vec<Vec<u8>> = replies.iter().map(|reply| reply.to_vec()).collect();
    let (address, server) = serve_once(async move |mut stream| {
        let mut received = Vec::with_capacity(8192);
        stream.write_all(&greeting).await.ok()?;
        for reply in replies {
            stream.read_buf(&mut received).await.ok()?;
            stream.write_all(&reply).await.ok()?;
        }
        stream.shutdown().await.ok()?;
        stream.read_to_end(&mut received).await.ok()?;
        Some(received)
    })
    .await;
    let (target, folder) = (target(check, address, TIMEOUT_MS), tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join(PASSWORD_FILE), "hunter2\n").unwrap();
    let settings = LocalSettings { passwords: folder.path().into(), ..Default::default() };
    let result = result_with(&target, &mut ProxyHeader::new(target.header), &settings).await;
    (result, server.await.unwrap())
}

/// Starts a server that answers a request with `start`, and then repeats `repeated` without end.
async fn endless_server(start: &'static [u8], repeated: &'static [u8]) -> SocketAddr {
    let serve = async move |mut stream: TcpStream| {
        let _ = stream.read(&mut [0; 1024]).await;
        let _ = stream.write_all(start).await;
        while stream.write_all(&repeated.repeat(100)).await.is_ok() {}
    };
    serve_once(serve).await.0
}

/// A TLS server's configuration with a self-signed certificate for an unrelated name.
fn acceptor(alpn_protocols: &[&[u8]]) -> TlsAcceptor {
    acceptor_with(&Certified::self_signed("other.invalid"), alpn_protocols)
}

fn acceptor_with(identity: &Certified, alpn_protocols: &[&[u8]]) -> TlsAcceptor {
    let mut config = holdfast_common::tls::server_builder()
        .with_no_client_auth()
        .with_single_cert(vec![identity.der.clone()], identity.key_der())
        .unwrap();
    config.alpn_protocols = alpn_protocols.iter().map(|name| name.to_vec()).collect();
    Arc::new(config).into()
}

/// Asserts that a check passed if `expected` is empty, and otherwise that its reason contains `expected`.
#[track_caller]
fn assert_result(result: &Result<(), String>, expected: &str) {
    match result {
        Ok(()) => assert_eq!(expected, "", "the check passed"),
        Err(reason) => assert!(!expected.is_empty() && reason.contains(expected), "{reason}"),
    }
}

#[tokio::test]
async fn timeout_counts_as_backend_failure() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (check, address) = (HealthCheck::new(CheckType::Http), listener.local_addr().unwrap());
    assert_eq!(result_within(&check, address, 50).await.unwrap_err(), "no answer within 50 ms");
}

#[tokio::test]
async fn backend_without_any_port_cannot_be_checked() {
    let target = target(&HealthCheck::default(), "127.0.0.1:0".parse().unwrap(), TIMEOUT_MS);
    let outcome = Checker::new(&target, &LocalSettings::default()).check().await;
    assert!(matches!(outcome.result, Err(Failure::Setup(reason)) if reason.contains("no port")));
}

#[tokio::test]
async fn close_does_not_wait_for_server_beyond_timeout() {
    let (address, _server) = serve_once(async |stream| {
        tokio::time::sleep(Duration::from_secs(3_600)).await;
        drop(stream);
    })
    .await;
    assert_eq!(result_within(&HealthCheck::default(), address, 1_000).await, Ok(()));
}
