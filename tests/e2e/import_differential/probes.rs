//! Defines the probes, and sends them. The generated configurations and the probes take their addresses, ports, hosts
//! and paths from the same lists.

use std::fmt;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use holdfast_tests::prelude::*;
use socket2::{Domain, Socket, Type};

use super::dice::Dice;
use super::servers::{Arrival, MARK, Servers};
use super::site::Addresses;

/// The addresses from which probes are sent.
pub const CLIENTS: [Ipv4Addr; 3] =
    [Ipv4Addr::new(10, 1, 1, 1), Ipv4Addr::new(10, 1, 2, 1), Ipv4Addr::new(10, 2, 1, 1)];
/// Prefixes that contain some of the clients.
pub const NETWORKS: [&str; 5] =
    ["10.1.1.1", "10.1.2.0/24", "10.1.0.0/16", "10.2.0.0/16", "10.0.0.0/8"];
pub const PORTS: [u16; 4] = [80, 81, 82, 83];
pub const HOSTS: [&str; 5] = ["a.test", "www.a.test", "x.y.a.test", "b.test", "www.b.test"];
const UNUSUAL_HOSTS: [&str; 5] = ["c.example", "A.Test", "a.test.", "b.test:80", "xa.test"];
/// The paths that probes begin with.
pub const PATHS: [&str; 6] = ["/", "/api", "/api/v1", "/admin", "/admin/users", "/static"];
const ENDINGS: [&str; 10] = ["", "", "/", "/x", "/x", "x", ".php", "/x.php", "/.git", "?debug=1"];
/// The header that some probes have.
pub const HEADER: (&str, &str) = ("X-Role", "staff");

/// A password file for `alice:secret`, and the credentials that probes send: `alice:secret` and `alice:wrong`.
pub const USERS: &str = "alice:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n";
const CREDENTIALS: [&str; 2] = ["YWxpY2U6c2VjcmV0", "YWxpY2U6d3Jvbmc="];

/// A client and the address that it connects to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Endpoint {
    pub client: Ipv4Addr,
    pub front: SocketAddr,
}

impl Endpoint {
    pub fn all(addresses: &Addresses) -> impl Iterator<Item = Endpoint> {
        let fronts =
            addresses.vips.into_iter().flat_map(|vip| PORTS.map(|port| (vip, port).into()));
        fronts.flat_map(|front| CLIENTS.map(|client| Endpoint { client, front }))
    }

    /// Creates the client's socket in the current namespace.
    pub fn socket(&self) -> Result<Socket> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((self.client, 0)).into())?;
        Ok(socket)
    }
}

/// An HTTP request or a TLS handshake, on a connection of its own.
#[derive(Clone)]
pub struct Probe {
    endpoint: Endpoint,
    /// The client address to send in a PROXY header. The probe has no such header if this is `None`.
    claimed: Option<Ipv4Addr>,
    host: &'static str,
    /// `None` for a TLS handshake.
    request: Option<Request>,
}

#[derive(Clone)]
struct Request {
    method: &'static str,
    target: String,
    /// Further header lines.
    headers: String,
    body: &'static str,
}

impl Probe {
    pub fn random(dice: &mut Dice, endpoint: Endpoint) -> Probe {
        let claimed = dice.chance(12).then(|| dice.pick(&CLIENTS));
        let hosts = if dice.chance(25) { &UNUSUAL_HOSTS } else { &HOSTS };
        let host = dice.pick(hosts);
        let request = dice.chance(85).then(|| Request::random(dice));
        // For a TLS handshake, strip `:80` and the final dot, because a TLS server name has neither.
        let host =
            if request.is_some() { host } else { host.trim_end_matches([':', '8', '0', '.']) };
        Probe { endpoint, claimed, host, request }
    }

    /// Returns a copy of the probe. If `usual` is set, the copy's host and path are normalised.
    pub fn respelled(&self, usual: bool) -> Probe {
        let mut probe = self.clone();
        if usual {
            let name = self.host.trim_end_matches(":80").trim_end_matches('.');
            probe.host =
                HOSTS.into_iter().find(|host| host.eq_ignore_ascii_case(name)).unwrap_or(self.host);
            probe.request.iter_mut().for_each(|r| r.target = r.target.replace("%61", "a"));
        }
        probe
    }

    pub fn has_ambiguous_path(&self) -> bool {
        let has = |text: &str| self.request.as_ref().is_some_and(|r| r.target.contains(text));
        ["//", "/./", "/../", ";", "%2F", "%2e"].into_iter().any(has)
    }

    fn bytes(&self, number: u32) -> Vec<u8> {
        let front = self.endpoint.front;
        let header =
            |client| format!("PROXY TCP4 {client} {} 1024 {}\r\n", front.ip(), front.port());
        let mut bytes = self.claimed.map(header).unwrap_or_default().into_bytes();
        let (host, mark) = (self.host, format!("{MARK}{number:08}"));
        bytes.extend(match &self.request {
            Some(Request { method, target, headers, body }) => format!(
                "{method} {target} HTTP/1.1\r\nHost: {host}\r\n{headers}X-Probe: {mark}\r\n\
                 Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            )
            .into_bytes(),
            None => client_hello(host, &mark),
        });
        bytes
    }
}

impl Request {
    fn random(dice: &mut Dice) -> Request {
        let path = dice.pick(&PATHS).trim_end_matches('/').to_owned() + dice.pick(&ENDINGS);
        let path = if path.starts_with('/') { path } else { format!("/{path}") };
        let other = dice.pick(&PATHS[1..]);
        let target = match dice.below(28) {
            0 => path.replacen('a', "%61", 1),
            1 => path.replacen('a', "A", 1),
            2 => format!("/{path}"),
            3 => format!("/.{path}"),
            4 => format!("{other}/..{path}"),
            5 => format!("{other}/%2e%2e{path}"),
            6 => format!("{other}/..;{path}"),
            7 => format!("{other}%2F..{path}"),
            8 => format!("{other};v=1{path}"),
            9 => format!("{other}/{path}"),
            _ => path,
        };
        let mut headers = String::new();
        if dice.chance(25) {
            headers += &format!("{}: {}\r\n", HEADER.0, HEADER.1);
        }
        if dice.chance(15) {
            headers += &format!("X-Forwarded-For: {}\r\n", dice.pick(&CLIENTS));
        }
        headers += dice.pick(&["", "", "Cookie: a=1; tier=gold\r\n", "Cookie: tier=golden\r\n"]);
        if dice.chance(60) {
            headers += &format!("Authorization: Basic {}\r\n", dice.pick(&CREDENTIALS));
        }
        let method = dice.pick(&["GET", "GET", "GET", "POST"]);
        // The generated files limit bodies to ten bytes, so send either ten or eleven bytes.
        let body = if method == "POST" { dice.pick(&["0123456789", "0123456789a"]) } else { "" };
        Request { method, target, headers, body }
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}, host {}: ", self.endpoint.client, self.endpoint.front, self.host)?;
        if let Some(client) = self.claimed {
            write!(f, "PROXY header for {client}, ")?;
        }
        match &self.request {
            Some(Request { method, target, headers, body }) => {
                write!(f, "{method} {target} {headers:?} {body:?}")
            }
            None => write!(f, "TLS handshake"),
        }
    }
}

/// A TLS 1.2 ClientHello that carries `mark` in its `random` field, so that a server can identify the probe.
fn client_hello(host: &str, mark: &str) -> Vec<u8> {
    let sized =
        |head: &[u8], body: &[u8]| [head, &(body.len() as u16).to_be_bytes(), body].concat();
    let server_name = sized(&[0, 0], &sized(&[], &sized(&[0], host.as_bytes())));
    let signature_algorithms = sized(&[0, 13], &sized(&[], &[4, 3]));
    let extensions = sized(&[], &[server_name, signature_algorithms].concat());
    // No session ID, one cipher suite, and no compression.
    let choices = [0, 0, 2, 0xc0, 0x2b, 1, 0];
    let hello = [&[3, 3], format!("{mark:32}").as_bytes(), &choices, &extensions].concat();
    sized(&[22, 3, 1], &sized(&[1, 0], &hello))
}

/// The result of a probe.
#[derive(Clone, Default)]
pub struct Reply {
    pub arrival: Option<Arrival>,
    pub status: Option<u16>,
    /// Whether the connection stayed open without a response.
    pub is_silent: bool,
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.arrival, self.status) {
            (Some(Arrival { pool, path, seen }), _) => {
                write!(f, "reached pool {pool} with the path {path:?} and X-Seen {seen:?}")
            }
            (None, Some(status)) => write!(f, "status {status}"),
            (None, None) => write!(f, "no response"),
        }
    }
}

/// Sends all probes from a namespace, and waits for the responses. `patience` limits the total wait.
pub fn send(
    netns: &str,
    servers: &Servers,
    probes: &[Probe],
    patience: Duration,
) -> Result<Vec<Reply>> {
    static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
    let open = |probe: &Probe| {
        let (number, socket) =
            (NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), probe.endpoint.socket()?);
        match socket.connect_timeout(&probe.endpoint.front.into(), TIMEOUT) {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                Err(error).with_context(|| format!("cannot connect {probe}"))
            }
            Err(_) => Ok((number, None)),
            Ok(()) => {
                let mut stream = TcpStream::from(socket);
                Ok((number, stream.write_all(&probe.bytes(number)).ok().map(|()| stream)))
            }
        }
    };
    let connections = in_netns(netns, || probes.iter().map(open).collect::<Result<Vec<_>>>())?;
    let deadline = Instant::now() + patience;
    let reply = |(number, stream): (u32, Option<TcpStream>)| {
        let (mut start, mut is_silent) = ([0; 12], false);
        if let Some(mut stream) = stream {
            let left = deadline.saturating_duration_since(Instant::now());
            stream.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
            is_silent =
                stream.read_exact(&mut start).is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
        }
        let status = String::from_utf8_lossy(&start[9..]).parse().ok();
        Ok(Reply { arrival: servers.take(number), status, is_silent })
    };
    connections.into_iter().map(reply).collect()
}
