//! Defines the protocol between the test scenario and the client processes that generate its traffic. Each message is
//! one line of JSON.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::queries::QueryLog;
use super::record::{Cohort, Record, Transport};
use super::web::log::{ClientState, WebLog};

/// A command to a client, with a sequence number that the response repeats.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The command's sequence number.
    pub number: u64,
    /// The command.
    #[serde(flatten)]
    pub command: Command,
}

/// A command to a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "command")]
pub enum Command {
    /// Open connections at random times within a period.
    Open {
        /// The traffic pattern of the connections.
        cohort: Cohort,
        /// The number of connections.
        count: u32,
        /// The destinations, used round-robin.
        targets: Vec<SocketAddr>,
        /// The period over which the connections are opened, in milliseconds.
        #[serde(rename = "over_ms")]
        spread_ms: u64,
        /// For downloads, the file with the expected content.
        file: Option<String>,
    },
    /// Set the number of young connections to open per second. With zero, no more are opened.
    Young {
        /// The rate per second.
        per_second: u32,
        /// The destinations, used round-robin.
        targets: Vec<SocketAddr>,
    },
    /// Set the number of DNS-like UDP queries to send per second. With zero, no more are sent.
    Queries {
        /// The rate per second.
        per_second: u32,
        /// The destinations, used round-robin.
        targets: Vec<SocketAddr>,
    },
    /// Return the log of DNS-like queries.
    QueryLog,
    /// Start the clients that send traffic through proxies.
    Web {
        /// The addresses of HTTPS listeners, used round-robin.
        targets: Vec<SocketAddr>,
        /// The PEM file of the CA to trust.
        ca: PathBuf,
    },
    /// Set the time after which an exchange of a web client fails.
    WebTimeout {
        /// The time in milliseconds.
        ms: u64,
    },
    /// Return the state of each web client.
    WebStates,
    /// Return the log of the web clients.
    WebLog,
    /// Bind sockets for a later `Burst` command and return their addresses. Sockets of an earlier reservation are
    /// closed.
    Reserve {
        /// The number of connections.
        count: u32,
        /// The destinations, used round-robin.
        targets: Vec<SocketAddr>,
    },
    /// Open short connections from reserved sockets, spread evenly over a period. The other reserved sockets are
    /// closed.
    Burst {
        /// The addresses of the sockets.
        locals: Vec<SocketAddr>,
        /// The period over which the connections are opened, in milliseconds.
        #[serde(rename = "over_ms")]
        spread_ms: u64,
    },
    /// Trigger an exchange on each idle connection that has exchanged no data since `since_ms`. The exchanges are
    /// spread over a period.
    #[serde(rename = "speak")]
    WakeIdle {
        /// Connections that have exchanged data since this time are skipped.
        since_ms: u64,
        /// The period over which the exchanges are spread, in milliseconds.
        #[serde(rename = "over_ms")]
        spread_ms: u64,
    },
    /// Return the current connection counts.
    #[serde(rename = "look")]
    Counts {
        /// A connection counts as pending if it has exchanged nothing since this time.
        since_ms: u64,
        /// Only connections established before this time can be pending.
        connected_before_ms: u64,
        /// The time for which a connection's data may be overdue before the connection counts as lost.
        #[serde(rename = "patience_ms")]
        silence_limit_ms: u64,
    },
    /// List the connections that are open or have ended since `since_ms`.
    Flows {
        /// Connections that ended before this time are omitted.
        since_ms: u64,
    },
    /// Return all connection records.
    Records,
}

/// A client's response to a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Response {
    /// The sequence number of the command.
    pub number: u64,
    /// The content of the response.
    #[serde(flatten)]
    pub reply: Reply,
}

impl Response {
    /// Parses a line, which may list thousands of connections just before a fault.
    // Inlining would compile the parser in the caller's crate.
    #[inline(never)]
    pub fn parse(line: &str) -> serde_json::Result<Response> {
        serde_json::from_str(line)
    }
}

/// The content of a client's reply.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "said")]
pub enum Reply {
    /// The command has been completed or started.
    Done,
    /// The current connection counts.
    #[serde(rename = "look")]
    Counts(ConnectionCounts),
    /// The log of DNS-like queries.
    QueryLog(QueryLog),
    /// The states of the web clients.
    WebStates {
        /// One state for each client.
        states: Vec<ClientState>,
    },
    /// The log of the web clients.
    WebLog(WebLog),
    /// The sockets that were bound.
    Reserved {
        /// The local address and destination of each socket.
        #[serde(rename = "ways")]
        address_pairs: Vec<(SocketAddr, SocketAddr)>,
    },
    /// The connections that a `Flows` command requested.
    Flows {
        /// The connections.
        flows: Vec<Flow>,
    },
    /// All connection records.
    Records {
        /// The time of the snapshot.
        now_ms: u64,
        /// The records.
        records: Vec<Record>,
    },
}

/// A snapshot of a client's connection counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionCounts {
    /// The number of established connections, excluding young ones.
    pub open: u64,
    /// The number of connections in each cohort that have not exchanged data since the requested time.
    pub pending: Vec<(Cohort, u64)>,
    /// The number of connections lost so far, excluding young ones.
    pub lost: u64,
    /// The number of open connections that are expected to end by themselves.
    #[serde(rename = "passing")]
    pub short_lived: u64,
    /// The number of young connections lost so far.
    pub young_lost: u64,
    /// The longest time by which the data of any open connection is currently overdue, in milliseconds.
    pub overdue_ms: u64,
}

/// An open connection as the router sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The ID of the connection's record.
    pub id: u64,
    /// TCP or UDP.
    pub transport: Transport,
    /// The client's address and port.
    pub local: SocketAddr,
    /// The virtual IP address and port that the client connects to.
    pub remote: SocketAddr,
}
