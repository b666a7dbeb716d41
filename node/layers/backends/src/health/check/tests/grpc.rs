//! Tests gRPC checks.

use ::http::{HeaderMap, Response};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::*;

/// Answers a call for the service `db` with `message` and the gRPC status `code`.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, message: Vec<u8>, code: &'static str) {
    let mut connection = h2::server::handshake(stream).await.unwrap();
    let (request, mut respond) = connection.accept().await.unwrap().unwrap();
    let answer = async {
        assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
        let received = request.into_body().data().await.unwrap().unwrap();
        assert_eq!(received, &b"\0\0\0\0\x04\x0a\x02db"[..]);
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", code.parse().unwrap());
        trailers.insert("grpc-message", "no entry".parse().unwrap());
        let mut response = Response::new(());
        if message.is_empty() {
            *response.headers_mut() = trailers;
            respond.send_response(response, true).unwrap();
        } else {
            let mut body = respond.send_response(response, false).unwrap();
            body.send_data(Bytes::from(message), false).unwrap();
            body.send_trailers(trailers).unwrap();
        }
    };
    tokio::join!(answer, connection.accept());
}

#[tokio::test]
async fn only_serving_status_passes() {
    let serving = b"\0\0\0\0\x02\x08\x01";
    for (message, code, expected) in [
        (&serving[..], "0", ""),
        (b"\0\0\0\0\x02\x08\x02", "0", "reports NOT_SERVING"),
        (serving, "16", "gRPC status 16: \"no entry\""),
        (serving, "none", "no gRPC status"),
        (b"", "12", "does not implement grpc.health.v1"),
        (b"<html>", "0", "invalid gRPC message"),
        (&[0; 40_000], "0", "too long"),
    ] {
        for tls in [false, true] {
            let message = message.to_vec();
            let (address, _server) = serve_once(async move |stream| {
                if !tls {
                    return serve(stream, message, code).await;
                }
                let stream = acceptor(&[b"h2"]).accept(stream).await.unwrap();
                assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
                serve(stream, message, code).await
            })
            .await;
            let service = Some("db".to_owned());
            let check = HealthCheck { tls, service, ..HealthCheck::new(CheckType::Grpc) };
            assert_result(&result(&check, address).await, expected);
        }
    }
}

#[tokio::test]
async fn http1_server_fails_grpc_check() {
    let check = HealthCheck::new(CheckType::Grpc);
    assert_result(&converse(&check, b"", &[b"HTTP/1.1 400 Bad\r\n\r\n"]).await.0, "HTTP/2: ");
}
