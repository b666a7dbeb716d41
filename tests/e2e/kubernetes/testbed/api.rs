//! An administrator's client of the Kubernetes API.

use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};

use holdfast_tests::prelude::*;
use quinn::rustls::pki_types::CertificateDer;
use quinn::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

type Connection = StreamOwned<ClientConnection, TcpStream>;

pub struct Api {
    pub address: SocketAddr,
    pub token: String,
    netns: String,
    tls: Arc<ClientConfig>,
    idle: Mutex<Vec<Connection>>,
}

impl Api {
    pub fn new(netns: &str, address: SocketAddr, certificate: CertificateDer) -> Result<Api> {
        let mut roots = RootCertStore::empty();
        roots.add(certificate)?;
        let tls = holdfast_common::tls::client_builder()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let token = format!("{:032x}", rand::random::<u128>());
        Ok(Api { address, token, netns: netns.into(), tls: tls.into(), idle: Mutex::default() })
    }

    pub fn get(&self, path: &str) -> Result<Value> {
        self.json("GET", path, Value::Null)
    }

    pub fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.get(path)?["items"].take())?)
    }

    pub fn create(&self, path: &str, object: Value) -> Result<Value> {
        self.json("POST", path, object)
    }

    /// Applies a JSON merge patch.
    pub fn patch(&self, path: &str, patch: Value) -> Result<()> {
        self.json("PATCH", path, patch).map(drop)
    }

    pub fn delete(&self, path: &str) -> Result<()> {
        self.json("DELETE", path, Value::Null).map(drop)
    }

    /// Fails unless a `GET` request receives this status.
    pub fn expect_status(&self, path: &str, expected: u16) -> Result<()> {
        let http::Response { status, body, .. } = self.send("GET", path, Value::Null)?;
        ensure!(status == expected, "{path}: {status} {body}");
        Ok(())
    }

    fn json(&self, method: &str, path: &str, body: Value) -> Result<Value> {
        let http::Response { status, body: text, .. } = self.send(method, path, body)?;
        ensure!(status < 300, "{method} {path}: {status} {text}");
        Ok(serde_json::from_str(&text)?)
    }

    fn send(&self, method: &str, path: &str, body: Value) -> Result<http::Response> {
        let format = if method == "PATCH" { "merge-patch+json" } else { "json" };
        let (mut connection, line) = (self.connection()?, format!("{method} {path}"));
        let response = http::json(&mut connection, &line, Some(&self.token), format, body)?;
        self.idle.lock().unwrap().push(connection);
        Ok(response)
    }

    fn connection(&self) -> Result<Connection> {
        while let Some(connection) = self.idle.lock().unwrap().pop() {
            // Reuse the connection only if a read would block. An idle connection that is readable has been closed by
            // the server.
            let flags = rustix::net::RecvFlags::DONTWAIT;
            if rustix::net::recv(&connection.sock, &mut [0], flags) == Err(rustix::io::Errno::AGAIN)
            {
                return Ok(connection);
            }
        }
        let socket = net::connect(&self.netns, self.address, TIMEOUT)?;
        socket.set_nodelay(true)?;
        Ok(StreamOwned::new(
            ClientConnection::new(self.tls.clone(), self.address.ip().into())?,
            socket,
        ))
    }
}
