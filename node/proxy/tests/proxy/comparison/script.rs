//! Defines rows and routes. A *row* is one scripted scenario of the comparison, and a *route* is a combination of
//! client and backend protocols along which it runs.

use std::fmt;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    Client,
    Backend,
}

impl Side {
    pub fn other(self) -> Side {
        if self == Side::Client { Side::Backend } else { Side::Client }
    }
}

/// The framing of a message's body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Body {
    /// The message ends with its header.
    Absent,
    Sized(usize),
    /// The body is chunked in HTTP/1.1, and has no `Content-Length` in HTTP/2.
    Streamed,
    UntilClose,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Closes the connection, with a closure alert in TLS.
    Close,
    /// Closes a TLS connection without a closure alert.
    Exit,
    /// Closes only the sending direction.
    HalfClose,
    /// Resets the TCP connection.
    Reset,
    /// Stops reading and writing, while the kernel still acknowledges packets.
    Stall,
    /// Drops all packets.
    Vanish,
    /// Resets the HTTP/2 stream.
    Cancel(h2::Reason),
    /// Sends GOAWAY with an error, and closes the connection.
    GoAway,
}

/// How much of a message has reached its receiver.
#[derive(Clone, Copy, Debug)]
pub enum Stage {
    /// A header has arrived, either informational (1xx) or final.
    Interim,
    Header,
    Bytes(usize),
    Whole,
}

pub type Fields = &'static [(&'static str, &'static str)];

/// An action of the client or the backend in the selected exchange. Consecutive parts of a message are sent together.
/// A step has no effect on an exchange that has already ended.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Begins a new exchange, to which the following steps apply.
    Request(&'static str, Body, Fields),
    /// Sends a response header, either informational (1xx) or final.
    Respond(u16, Body, Fields),
    Data(Side, usize),
    Trailers(Side),
    End(Side),
    /// Sends raw HTTP/1 bytes.
    Raw(Side, &'static str),
    /// Sends the beginning of a header. The client thereby begins an exchange.
    PartialHeader(Side),
    Await(Side, Stage),
    /// Waits for this number of milliseconds.
    Delay(u64),
    /// Gives the proxy a few seconds in which it may end the exchanges by itself.
    Settle,
    Fail(Side, Fault),
    /// Stops reading the message. In HTTP/2, the connection's other streams continue.
    Pause(Side),
    Resume(Side),
    /// Makes the backend begin a graceful shutdown of its HTTP/2 connection.
    Shutdown,
    /// Makes the backend fail for each new connection. `Reset` refuses the connection.
    Unavailable(Fault),
    /// Makes the client use a new connection for the next request.
    Connect,
    Select(usize),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Version {
    Http10,
    Http11,
    Http2,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Protocol {
    pub version: Version,
    pub tls: bool,
}

impl Protocol {
    pub fn all(side: Side) -> Vec<Protocol> {
        let versions = [Version::Http10, Version::Http11, Version::Http2];
        let versions = &versions[usize::from(side == Side::Backend)..];
        versions
            .iter()
            .flat_map(|&version| [false, true].map(|tls| Protocol { version, tls }))
            .collect()
    }

    pub fn is_http2(self) -> bool {
        self.version == Version::Http2
    }

    pub fn alpn(self) -> &'static str {
        if self.is_http2() { "h2" } else { "http/1.1" }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let version = ["1.0", "1.1", "2"][self.version as usize];
        write!(f, "{version}{}", if self.tls { "s" } else { "" })
    }
}

/// The protocols on the two sides of the proxy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Route {
    pub client: Protocol,
    pub backend: Protocol,
}

impl Route {
    pub fn all() -> impl Iterator<Item = Route> {
        Protocol::all(Side::Client).into_iter().flat_map(|client| {
            Protocol::all(Side::Backend).into_iter().map(move |backend| Route { client, backend })
        })
    }

    pub fn of(self, side: Side) -> Protocol {
        if side == Side::Client { self.client } else { self.backend }
    }

    /// Whether the protocols can express the step.
    fn supports(self, step: &Step) -> bool {
        match *step {
            Step::Request(_, body, fields) => {
                let is_modern =
                    body == Body::Streamed || fields.iter().any(|(name, _)| *name == "expect");
                !is_modern || self.client.version != Version::Http10
            }
            Step::Respond(_, Body::UntilClose, _) => !self.backend.is_http2(),
            Step::Raw(side, _) | Step::Fail(side, Fault::HalfClose) => !self.of(side).is_http2(),
            Step::Fail(side, Fault::Cancel(_) | Fault::GoAway) => self.of(side).is_http2(),
            Step::Fail(side, Fault::Exit) => self.of(side).tls,
            Step::Shutdown => self.backend.is_http2(),
            _ => true,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Validity {
    Valid,
    Expired,
    Future,
}

/// The name that the client requests.
pub const HOST: &str = "www.site.test";

pub struct Row {
    pub name: String,
    pub steps: Vec<Step>,
    pub routes: Vec<Route>,
    /// Whether the proxy's timeouts are short. If false, no timeout expires during the test. A proxy that misses an
    /// event then hangs, so a timeout cannot hide the fault.
    pub times_out: bool,
    /// The header fields whose values are recorded in the outcome.
    pub shown: &'static [&'static str],
    /// The listener's certificates, in the order of its configuration.
    pub certificates: Vec<(&'static str, Validity)>,
}

impl Row {
    /// Creates a row, which is one test case. It runs with every combination of protocols that supports all of `steps`.
    pub fn new(name: impl Into<String>, steps: &[&[Step]]) -> Row {
        let steps = steps.concat();
        let times_out = steps.iter().any(|step| {
            use Fault::{Stall, Vanish};
            matches!(step, Step::Fail(_, Stall | Vanish) | Step::Unavailable(Stall | Vanish))
        });
        Row {
            name: name.into(),
            routes: Route::all()
                .filter(|route| steps.iter().all(|step| route.supports(step)))
                .collect(),
            steps,
            times_out,
            shown: &[],
            certificates: vec![(HOST, Validity::Valid)],
        }
    }

    pub fn only(mut self, condition: impl Fn(&Route) -> bool) -> Row {
        self.routes.retain(condition);
        self
    }

    pub fn timing_out(self) -> Row {
        Row { times_out: true, ..self }
    }

    pub fn showing(self, shown: &'static [&'static str]) -> Row {
        Row { shown, ..self }
    }
}
