//! Tests the schemes that authenticate a whole connection, such as NTLM.

use holdfast_schema::config::{BackendProtocol, Scheduler};
use tokio::task::JoinHandle;

use crate::support::*;

/// Imitates NTLM on a Windows server. Once the client has answered a challenge, all further requests on that connection
/// are authenticated as the user `alice`.
fn windows_server(backend: Scripted) -> JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            let mut server = backend.accept().await;
            tokio::spawn(async move {
                let (mut is_challenged, mut user) = (false, "");
                while server.has_more().await {
                    let request = server.message().await;
                    let credentials =
                        request.field("authorization").or(request.field("proxy-authorization"));
                    match credentials.and_then(|text| text.rsplit(' ').next()) {
                        Some("hello") => is_challenged = true,
                        Some("proof") if is_challenged => user = "alice",
                        _ => {}
                    }
                    server.respond(&[], user).await;
                }
            });
        }
    })
}

#[tokio::test]
async fn authenticated_backend_connection_is_not_shared() {
    for (field, scheme) in [
        ("Authorization", "NTLM"),
        ("Authorization", "negotiate"),
        ("Authorization", "Kerberos"),
        ("Proxy-Authorization", "NTLM"),
    ] {
        for keep_alive_ms in [None, Some(0)] {
            let backends = [Scripted::start().await, Scripted::start().await];
            let mut config = config(backends.each_ref().map(Scripted::spec));
            config.web().options.scheduler = Scheduler::RoundRobin;
            config.app().keep_alive_ms = keep_alive_ms;
            let _servers = backends.map(windows_server);
            let mut proxy = Proxy::start(config);
            let mut alice = proxy.connect().await;
            for (token, user) in [("hello", ""), ("proof", "alice")] {
                let credentials = format!("{field}: {scheme} {token}");
                assert_eq!(alice.get("/", &[&credentials]).await.text(), user, "{credentials}");
                for _ in 0..2 {
                    assert_eq!(proxy.get("/", &[]).await.text(), "", "{credentials}");
                }
                proxy.change(|_| {});
            }
            for _ in 0..3 {
                assert_eq!(alice.get("/", &[]).await.text(), "alice");
            }
            drop(alice);
            for _ in 0..4 {
                assert_eq!(proxy.get("/", &[]).await.text(), "");
            }
        }
    }
}

#[tokio::test]
async fn challenged_backend_connection_closes_with_its_client() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let mut client = proxy.connect().await;
    client.send_get("/", &[]).await;
    let mut server = backend.accept().await;
    server.head().await;
    let challenge = "WWW-Authenticate: Basic realm=a, Negotiate\r\nContent-Length: 0";
    server.send(format!("HTTP/1.1 401 Unauthorized\r\n{challenge}\r\n\r\n")).await;
    assert_eq!(client.message().await.status(), 401);

    let mut stranger = proxy.connect().await;
    stranger.send_get("/stranger", &[]).await;
    assert_eq!(backend.accept().await.head().await.line, "GET /stranger HTTP/1.1");
    drop(client);
    assert_eq!(server.rest().await, "");
}

#[tokio::test]
async fn only_connection_based_authentication_gets_private_http2_connection() {
    let echo = Echo::start_with("a", true, None).await;
    let mut config = config([echo.spec()]);
    config.app().protocol = BackendProtocol::Http2;
    let proxy = Proxy::start(config);
    for (credentials, connections) in
        [("Negotiate a", 1), ("Bearer a", 2), ("Basic a", 2), ("NTLM a", 3)]
    {
        proxy.http2().await.get("http://a/", &[("authorization", credentials)]).await.backend();
        assert_eq!(echo.connections(), connections, "{credentials}");
    }
}

#[tokio::test]
async fn authenticated_connection_is_preferred_after_concurrent_requests() {
    let backend = Scripted::start().await;
    let proxy = Proxy::start(config([backend.spec()]));
    let client = proxy.http2().await;
    let mut servers = Vec::new();
    for fields in [&[("authorization", "NTLM proof")][..], &[]] {
        let (response, _) = client.open("GET", "http://a/", fields, true).await;
        let mut server = backend.accept().await;
        server.head().await;
        servers.push((response, server));
    }
    let mut idle = Vec::new();
    for (response, mut server) in servers {
        server.respond(&[], "").await;
        Http2::finish(response).await;
        idle.push(server);
    }
    let _next = client.open("GET", "http://a/next", &[], true).await;
    assert_eq!(idle[0].head().await.line, "GET /next HTTP/1.1");
}
