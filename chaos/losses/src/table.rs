//! The rows of the table of losses. The rates were measured over 3,000 seeds, except those for SYN cookies (1,200
//! seeds) and lost shards (2,000 seeds). Rates of at most 20 losses are estimates, as are the rates of `CookieLost`,
//! `Unarbitrated`, `Unprotected` and `BothCopiesLost`.

use crate::Kind::{Inherent, KnownFault};
use crate::Loss::{Reset, Stalled, TimedOut};
use crate::{NOT_PERMITTED, Row};

macro_rules! table {
    ($($name:ident: $kind:expr, $harm:literal, $reason:literal $(, $limit:ident: $value:expr)*;)*) => {
        /// The reason why a loss is permitted.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Cause {
            $(#[doc = concat!($harm, ": ", $reason, ".")] $name,)*
        }

        impl Cause {
            /// All causes.
            pub const ALL: &[Cause] = &[$(Cause::$name),*];

            /// The cause's row.
            pub const fn row(self) -> Row {
                const UNLIMITED: Row = Row { kind: KnownFault, harm: "", reason: "", one_in: 1, rates: &[], scope: "" };
                match self {
                    $(#[allow(clippy::needless_update)] Cause::$name => Row { kind: $kind, harm: $harm, reason: $reason, $($limit: $value,)* ..UNLIMITED },)*
                }
            }
        }
    };
}

table! {
    // Crashes
    Unprotected: Inherent("A director without a usable peer can only refuse new connections, or serve them without a copy."),
        "Connections that were reported as unprotected", "only the failed or isolated director had the session",
        one_in: 50, rates: &[(TimedOut, 600, 12), (Reset, 130, 5), (Stalled, 5, 6)];
    BothCopiesLost: Inherent("Two copies survive only one failure."),
        "Unreplicated connections, when two directors fail together", "the director and its witness both failed",
        one_in: 500, rates: &[(TimedOut, 150, 5), (Reset, 120, 5)];
    AllKilled: KnownFault, "Unreplicated connections, also by a reset",
        "all daemons were killed, and their successors recover only the sessions left in memory", one_in: 100;
    Undetected: Inherent("Detecting a failure takes time, and only the sender can repeat a datagram."),
        "Datagrams and connection attempts, just after a director, router or link has failed", "the routes still led to the failure",
        scope: "until the routes have moved";
    Unserved: Inherent("No machine is left to forward the packets."),
        "Datagrams, connection attempts, and connections that time out", "no director was serving",
        rates: &[(TimedOut, 40, 12)];
    ShardLost: Inherent("A fixed number of copies survives only a fixed number of failures."),
        "Replicated connections, with more directors than session copies",
        "most voters of a shard failed together, and no other director or disk had the session",
        rates: &[(TimedOut, 60, 6), (Reset, 5, 2)];

    // Partitions
    LinksBlocked: KnownFault, "Unreplicated connections, while all links between directors are down",
        "isolated directors lower their route preference one after another, which moves connections to directors that \
         cannot query the directors that have the sessions", one_in: 10;
    ShardUnreachable: Inherent("With fewer copies than directors, a partition can separate a director from all of them."),
        "Connections that time out at a director outside their shard", "the director can reach no copy of the session",
        rates: &[(TimedOut, 0, 1)];
    SplitSyn: Inherent("Directors that cannot communicate can agree on a backend only by hashing the packet."),
        "Handshakes without full NAT and without a hash scheduler, whose SYN reaches both sides of a new partition",
        "one director has used the scheduler, and the other cannot learn its choice", scope: NOT_PERMITTED;
    ReusedPort: Inherent("A new connection looks like one that has advanced, and neither the backend nor a peer can report which it is."),
        "Connections with direct server return that reuse a port, get another backend, and move to a partitioned director",
        "that director still has the port's previous session", scope: NOT_PERMITTED;

    // UDP and persistence
    UdpWithoutCopy: Inherent("A flow's first datagram looks like its later ones, so the only alternative is to refuse all new flows."),
        "Replicated UDP flows, which change their local port or backend",
        "a director that can reach no copy of the session opens another", scope: "while the director is cut off from the shard";
    ReplyInPartition: KnownFault, "Replies to new UDP flows during a partition",
        "they can reach a director that cannot look up the session",
        scope: "until the isolated director's routes have moved, or until the repair if all links are down";
    ReplyInMove: KnownFault, "UDP flows that open during one second of any fault or planned change",
        "a datagram is dropped if its director does not find the session in time", one_in: 20;
    PersistenceLapsed: KnownFault, "Persistent clients that change their backend: new clients during a fault, all in a double fault",
        "directors choose alone if they cannot agree in time, and keep the entries only in memory",
        scope: "for entries that were made or renewed during a fault, or whose copies were all lost";

    // Floods and SYN cookies
    Flooded: KnownFault, "Handshakes without a cookie during a SYN flood, also by a reset",
        "the flood evicts the half-open sessions of real clients", rates: &[(TimedOut, 5, 6)];
    SilentInFlood: Inherent("Such a client has sent the same as a forger, and bounded memory cannot record every forged SYN."),
        "Clients that wait for a greeting, and whose ACK is lost in a heavy flood", "no director remembers the cookie",
        scope: NOT_PERMITTED;
    CookieLost: KnownFault, "Clients that wait for a greeting, and hang if their director dies before the cookie is claimed",
        "only the issuer of a cookie probes its client", rates: &[(Stalled, 40, 3)];
    Unregistered: KnownFault, "Handshakes with a cookie whose director dies or hangs, mostly in a pair or with a client that waits for a greeting",
        "no other director has the session, and the cookie is spent or its client does not present it again", rates: &[(TimedOut, 20, 3), (Reset, 20, 3), (Stalled, 15, 1)];
    Unarbitrated: Inherent("The cookie may have been used, and a second use would run the request twice."),
        "Handshakes with a cookie that are in progress when a partition or a second outage begins, or that move during it",
        "too many of the directors that record the cookie's use are unreachable, or have lost their records",
        rates: &[(Reset, 400, 26), (TimedOut, 300, 5), (Stalled, 20, 2)];

    // Proxies
    ProxyLost: Inherent("A connection cannot outlive its endpoint."),
        "The connections of a proxy that crashes or whose machine is lost", "the proxy terminates TCP and TLS",
        scope: "on the lost machine, until its repair";
    DrainDeadline: Inherent("A drain cannot both end in time and wait for an endless stream."),
        "WebSockets and other endless streams of a proxy that is drained or stopped", "the proxy exits",
        scope: "on that proxy";
}
