//! Tests the check of type `grpc` against the gRPC project's own server library.

use super::*;

/// Serves one call at a time, with TLS on port 50052. The service `private` demands a token, and echoes a wrong token
/// in its reply. A call for `slow` occupies the server for as long as the file `busy` exists. SIGTERM begins a graceful
/// shutdown.
const SERVER: &str = r#"
import grpc, os, signal, time
from concurrent.futures import ThreadPoolExecutor

def check(request, context):
    token = dict(context.invocation_metadata()).get("authorization", "")
    if b"private" in request and token != "Bearer hunter2":
        context.abort(grpc.StatusCode.PERMISSION_DENIED if token else grpc.StatusCode.UNAUTHENTICATED, token)
    while b"slow" in request and os.path.exists("busy"):
        time.sleep(0.01)
    return b"\x08\x01" if os.path.exists("started") else b"\x08\x02"

methods = {"Check": grpc.unary_unary_rpc_method_handler(check)}
handler = grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)
server = grpc.server(ThreadPoolExecutor(1), [handler], maximum_concurrent_rpcs=1)
identity = (open("key.pem", "rb").read(), open("cert.pem", "rb").read())
server.add_insecure_port("0.0.0.0:50051")
server.add_secure_port("0.0.0.0:50052", grpc.ssl_server_credentials([identity]))
signal.signal(signal.SIGTERM, lambda *_: server.stop(60))
server.start()
server.wait_for_termination()
"#;

#[test]
fn grpc_server_passes_only_while_it_serves() {
    with_site("grpc", 50051, &["/usr/lib/python3/dist-packages/grpc"], async |site| {
        site.write("server.py", SERVER);
        let server = site.start("/usr/bin/python3 server.py");
        site.expect("", "NOT_SERVING").await;
        site.write("started", "");
        site.write("token", "hunter2\n");
        for (keys, expected) in [
            ("", ""),
            ("port = 50052, tls = true", ""),
            ("port = 50052", "HTTP/2"),
            ("service = 'private'", "gRPC status 16"),
            (
                "service = 'private', password-file = 'token'",
                "unknown: the server needs the password",
            ),
            (
                "service = 'private', password-file = 'wrong', unverified-password = true",
                "unknown: gRPC status 7",
            ),
            ("service = 'private', password-file = 'token', unverified-password = true", ""),
        ] {
            site.expect(keys, expected).await;
        }

        site.write("busy", "");
        let occupy = async {
            loop {
                site.expect("service = 'slow'", "").await;
            }
        };
        let observe = async {
            site.expect("", "gRPC status 8").await;
            server.signal(Signal::SIGTERM);
            site.expect("", "Connection refused").await;
        };
        tokio::select! {
            _ = occupy => {}
            () = observe => {}
        }
    });
}
