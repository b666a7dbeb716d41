//! Tests the program's warnings about backends.

use holdfast_schema::config::BackendProtocol;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use super::director::Cluster;
use super::machine::Machine;
use crate::support::{self, CLIENT, Echo, Parts, VIP, Wire};

#[test]
fn misconfigured_backend_is_logged_once_with_the_cause() {
    let runtime = Runtime::new().unwrap();
    for (tls, protocol, cause) in [
        (true, BackendProtocol::Http1, "TLS handshake"),
        (false, BackendProtocol::Http2, "backend-protocol"),
    ] {
        let mut config = support::config([runtime.block_on(Echo::start("plain")).spec()]);
        (config.revision, config.app().tls, config.app().protocol) = (1, tls, protocol);
        let cluster = Cluster::start(1).unwrap();
        cluster.configure(&config);
        let machine = Machine::enrolled(&cluster);
        let proxy = machine.run(&[]);
        super::eventually("the proxy is ready", || machine.status_of("/healthz") == 200);
        runtime.block_on(async {
            let mut client = Wire::new(TcpStream::connect(machine.address).await.unwrap());
            client.send(support::proxy_header((CLIENT, 1).into(), (VIP, 80).into())).await;
            for _ in 0..3 {
                assert_eq!(client.get("/", &[]).await.status(), 502);
            }
        });
        super::eventually("the cause is logged", || proxy.log().contains(cause));
        assert_eq!(proxy.log().matches(r#"group="app" backend="plain""#).count(), 1);
    }
}
