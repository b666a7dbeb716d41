//! The protocol between the scenario and its client processes: one JSON object per line.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::queries::QueryLog;
use super::record::{Cohort, Record, Transport};

/// A command to a client, with a number that its answer repeats.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The number.
    pub number: u64,
    /// The command.
    #[serde(flatten)]
    pub command: Command,
}

/// A command to a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "command")]
pub enum Command {
    /// Open connections, spread over a time.
    Open {
        /// Their kind.
        cohort: Cohort,
        /// How many.
        count: u32,
        /// The destinations, used round-robin.
        targets: Vec<SocketAddr>,
        /// Over how long (ms).
        over_ms: u64,
        /// For downloads, the file with the expected content.
        file: Option<String>,
    },
    /// From now on open this many young connections a second; 0 stops.
    Young {
        /// How many a second.
        per_second: u32,
        /// The destinations, used round-robin.
        targets: Vec<SocketAddr>,
    },
    /// From now on send this many DNS-like queries a second; 0 stops.
    Queries {
        /// How many a second.
        per_second: u32,
        /// The addresses that they go to in turn.
        targets: Vec<SocketAddr>,
    },
    /// Return the log of those queries.
    QueryLog,
    /// Bind sockets for a burst and return their addresses. Sockets of an earlier reservation are closed.
    Reserve {
        /// How many.
        count: u32,
        /// The destinations, used round-robin.
        targets: Vec<SocketAddr>,
    },
    /// Open short connections from reserved sockets, spread evenly over a period. The other reserved sockets are
    /// closed.
    Burst {
        /// The addresses of the sockets.
        locals: Vec<SocketAddr>,
        /// Over how long (ms).
        over_ms: u64,
    },
    /// Trigger an exchange on the idle connections that have had none since `since_ms`, spread over a period.
    #[serde(rename = "speak")]
    WakeIdle {
        /// Since when.
        since_ms: u64,
        /// Over how long (ms).
        over_ms: u64,
    },
    /// Return the current connection counts.
    #[serde(rename = "look")]
    Counts {
        /// A connection counts as pending if it has exchanged nothing since this time.
        since_ms: u64,
        /// Only connections established before this time can be pending.
        connected_before_ms: u64,
        /// The silence beyond the expected gap after which a connection counts as lost.
        patience_ms: u64,
    },
    /// List the connections that are open, or have ended since then.
    Flows {
        /// Since when.
        since_ms: u64,
    },
    /// Return all connection records.
    Records,
}

/// A client's answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Response {
    /// The number of the command.
    pub number: u64,
    /// The answer.
    #[serde(flatten)]
    pub reply: Reply,
}

/// The content of a client's reply.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "said")]
pub enum Reply {
    /// It is done, or under way.
    Done,
    /// The current connection counts.
    #[serde(rename = "look")]
    Counts(ConnectionCounts),
    /// The log of DNS-like queries.
    QueryLog(QueryLog),
    /// The sockets that were bound.
    Reserved {
        /// The local address and destination of each socket.
        #[serde(rename = "ways")]
        address_pairs: Vec<(SocketAddr, SocketAddr)>,
    },
    /// The connections that were asked for.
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
    /// Connections that are open and connected, young ones left out.
    pub open: u64,
    /// Connections of the kinds asked for that have yet to exchange something; by kind.
    pub pending: Vec<(Cohort, u64)>,
    /// Connections that were lost so far, young ones left out.
    pub lost: u64,
    /// Open connections that are expected to end by themselves.
    #[serde(rename = "passing")]
    pub short_lived: u64,
    /// Young connections that were lost so far.
    pub young_lost: u64,
    /// The longest that an open connection is overdue now (ms).
    pub overdue_ms: u64,
}

/// An open connection as the router sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// Number of its record.
    pub id: u64,
    /// TCP or UDP.
    pub transport: Transport,
    /// The client's side.
    pub local: SocketAddr,
    /// The VIP and port.
    pub remote: SocketAddr,
}
