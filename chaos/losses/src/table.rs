//! The rows of the table of losses. The rates were measured over 3,000 seeds, except those for SYN cookies (1,200
//! seeds) and lost shards (2,000 seeds). Rates of at most 20 losses are estimates, as are the rates of `CookieLost` and
//! `Unarbitrated`.

use crate::Kind::{Inherent, KnownFault};
use crate::Loss::{Reset, Stalled, TimedOut};
use crate::Row;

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
                const UNLIMITED: Row = Row { kind: KnownFault, harm: "", reason: "", one_in: 1, rates: &[] };
                match self {
                    $(#[allow(clippy::needless_update)] Cause::$name => Row { kind: $kind, harm: $harm, reason: $reason, $($limit: $value,)* ..UNLIMITED },)*
                }
            }
        }
    };
}

table! {
    // Crashes
    Newborn: KnownFault, "Connections that are under 50 ms old when their director fails",
        "their sessions may not have reached the other directors yet", one_in: 5;
    OpenedInFailure: KnownFault, "Connections that a director accepts while it fails",
        "their sessions may not have reached the other directors yet", one_in: 50;
    Young: KnownFault, "Young connections that move when a director fails",
        "forwarding does not wait until a witness has the session", one_in: 1_000;
    YoungInDoubleCrash: KnownFault, "Young connections that move when two directors fail",
        "the session may have reached only the witness that failed too", one_in: 500;
    Orphaned: KnownFault, "Connections whose session only failed directors had",
        "a director also forwards sessions that it cannot register or replicate",
        rates: &[(TimedOut, 790, 12), (Reset, 160, 5), (Stalled, 5, 6)];
    AllKilled: KnownFault, "Unreplicated connections, also by a reset",
        "all daemons were killed, and their successors recover only the sessions left in memory", one_in: 100;
    Saturated: KnownFault, "New connections while the directors lack CPU time, also by a reset",
        "registrations fall behind, and a backend with SYN cookies resets a connection whose first segments were dropped";
    OpeningFailed: KnownFault, "Connection attempts around a crash, which end with an error instead of being retransmitted",
        "the router still sent them to a failed director";
    Undetected: Inherent("Detecting a failure takes time, and only the sender can repeat a datagram."),
        "Datagrams between the failure of a director, router or link and the move of its routes", "the routes still led to the failure";
    Unserved: Inherent("No machine is left to forward the packets."),
        "Datagrams, connection attempts, and connections that time out", "no director was serving",
        rates: &[(TimedOut, 40, 12)];
    ShardLost: Inherent("A fixed number of copies survives only a fixed number of failures."),
        "Replicated connections, with more directors than session copies",
        "most voters of a shard failed together, and no other director or disk had the session",
        rates: &[(TimedOut, 60, 6), (Reset, 5, 2)];

    // Partitions
    Stranded: KnownFault, "Connections that a director accepts in its first 4 s of isolation, or just before it hangs",
        "only the isolated director has the sessions that it opened, and the directors that take over its traffic cannot \
         query it", one_in: 3, rates: &[(TimedOut, 150, 5), (Reset, 120, 5)];
    StrandedOnHolder: KnownFault, "On a LAN, all connections that an isolated holder accepts",
        "only the isolated holder has the sessions that it opened before its VIPs moved";
    LinksBlocked: KnownFault, "Unreplicated connections, while all links between directors are down",
        "isolated directors lower their route preference one after another, which moves connections to directors that \
         cannot query the directors that have the sessions", one_in: 10;
    ShardUnreachable: Inherent("With fewer copies than directors, a partition can separate a director from all of them."),
        "Connections that time out at a director outside their shard", "the director can reach no copy of the session";
    SplitSyn: Inherent("Directors that cannot communicate can agree on a backend only by hashing the packet."),
        "Handshakes without full NAT and without a hash scheduler, whose SYN reaches both sides of a new partition",
        "one director has used the scheduler, and the other cannot learn its choice";
    ReusedPort: Inherent("A new connection looks like one that has advanced, and neither the backend nor a peer can report which it is."),
        "Connections with direct server return that reuse a port, get another backend, and move to a partitioned director",
        "that director still has the port's previous session";

    // UDP and persistence
    UdpWithoutCopy: Inherent("A flow's first datagram looks like its later ones, so the only alternative is to refuse all new flows."),
        "Replicated UDP flows, which change their local port or backend",
        "a director that can reach no copy of the session opens another";
    UdpRescheduled: KnownFault, "UDP flows that change their backend during faults, or in their first 100 ms",
        "a director that does not find the session in time schedules the flow again";
    ReplyInPartition: KnownFault, "Replies to new UDP flows during a partition",
        "they can reach a director that cannot look up the session";
    ReplyInMove: KnownFault, "UDP flows that open during one second of any fault or planned change",
        "a datagram is dropped if its director does not find the session in time", one_in: 20;
    PersistenceLapsed: KnownFault, "Persistent clients that change their backend: new clients during a fault, all in a double fault",
        "directors choose alone if they cannot agree in time, and keep the entries only in memory";

    // Floods and SYN cookies
    Flooded: KnownFault, "Handshakes without a cookie during a SYN flood, also by a reset",
        "the flood evicts the half-open sessions of real clients", rates: &[(TimedOut, 5, 6)];
    Unflushed: KnownFault, "Handshakes during both a flood and a planned change",
        "a flooded director does not replicate its half-open sessions before the traffic moves";
    SilentInFlood: Inherent("Such a client has sent the same as a forger, and bounded memory cannot record every forged SYN."),
        "Clients that wait for a greeting, and whose ACK is lost in a heavy flood", "no director remembers the cookie";
    CookieLost: KnownFault, "Clients that wait for a greeting, and hang if their director dies before the cookie is claimed",
        "only the issuer of a cookie probes its client", rates: &[(Stalled, 100, 3)];
    Unregistered: KnownFault, "Handshakes with a cookie whose director dies or hangs, mostly in a pair or with a client that waits for a greeting",
        "no other director has the session, and the cookie is spent or its client does not present it again", rates: &[(TimedOut, 20, 3), (Reset, 20, 3)];
    Unarbitrated: Inherent("The cookie may have been used, and a second use would run the request twice."),
        "Handshakes with a cookie that are in progress when a partition or a second outage begins, or that move during it",
        "too many of the directors that record the cookie's use are unreachable, or have lost their records",
        rates: &[(Reset, 400, 26), (TimedOut, 300, 5), (Stalled, 20, 2)];

    // Proxies
    ProxyLost: Inherent("A connection cannot outlive its endpoint."),
        "The connections of a proxy that crashes or whose machine is lost", "the proxy terminates TCP and TLS";
    DrainDeadline: Inherent("A drain cannot both end in time and wait for an endless stream."),
        "WebSockets and other streams at the deadline of a proxy's drain or upgrade", "the proxy exits";
}
