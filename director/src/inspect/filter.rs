//! Decides which packets a capture includes.
//!
//! A packet of a session is matched against the addresses and ports of the whole session. A filter that names only the
//! client therefore also selects the packets between the LIP and the backend.

use std::ops::RangeInclusive;
use std::sync::Arc;

use holdfast_schema::cluster::ListenerId;
use holdfast_schema::flow::{Addr, FlowKey};
use holdfast_schema::prefix::Prefix;

use super::headers::{Headers, SessionFacts};
use crate::session::Session;
use crate::tables::ForwardingTables;
use crate::wire::{ipv4, ipv6};

/// A condition on packets. The parser limits its size and depth.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    Net(Prefix),
    Ports(RangeInclusive<u16>),
    Protocol(u8),
    Icmp,
    Listener(ListenerId),
    Dropped,
    Not(Box<Condition>),
    All(Vec<Condition>),
    Any(Vec<Condition>),
}

/// The filter of a capture. Cloning it does not allocate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Filter(pub(super) Arc<Condition>);

/// The properties of a packet that a filter examines.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Subject {
    /// The flows on the client's side and on the backend's side.
    flows: [Option<FlowKey>; 2],
    /// The packet's own addresses, and the backend's address, which a direct-server-return session's keys lack.
    addresses: [Option<Addr>; 3],
    protocol: Option<u8>,
    listener: Option<ListenerId>,
    dropped: bool,
}

impl Subject {
    /// Describes a packet by its headers before and after translation, and by its session.
    pub(crate) fn new(
        tables: &ForwardingTables,
        [received, sent]: [Option<&Headers>; 2],
        session: Option<&SessionFacts>,
        dropped: bool,
    ) -> Subject {
        let own = received.or(sent);
        let flows = match session {
            Some(session) => [Some(session.key), Some(session.reply)],
            None => [received.and_then(|h| h.flow), sent.and_then(|h| Some(h.flow?.reversed()))],
        };
        let listener_of =
            |key: &FlowKey| Some(tables.listener(&key.dst, key.dst_port, key.protocol)?.id);
        let backend = session.and_then(|session| tables.backend(session.backend));
        Subject {
            flows,
            addresses: [own.map(|h| h.src), own.map(|h| h.dst), backend.map(|b| b.addr)],
            protocol: own.map(|h| h.protocol).or(session.map(|s| s.key.protocol.number())),
            listener: match session {
                Some(session) => Some(session.listener),
                None => flows.iter().flatten().find_map(listener_of),
            },
            dropped,
        }
    }
}

impl Condition {
    fn holds(&self, subject: &Subject) -> bool {
        let flows = || subject.flows.iter().flatten();
        match self {
            Condition::Net(prefix) => flows()
                .flat_map(|key| [key.src, key.dst])
                .chain(subject.addresses.into_iter().flatten())
                .any(|addr| prefix.contains(addr.to_ip())),
            Condition::Ports(ports) => {
                flows().any(|key| ports.contains(&key.src_port) || ports.contains(&key.dst_port))
            }
            Condition::Protocol(number) => subject.protocol == Some(*number),
            Condition::Icmp => matches!(subject.protocol, Some(ipv4::PROTOCOL_ICMP | ipv6::ICMP)),
            Condition::Listener(id) => subject.listener == Some(*id),
            Condition::Dropped => subject.dropped,
            Condition::Not(condition) => !condition.holds(subject),
            Condition::All(conditions) => conditions.iter().all(|c| c.holds(subject)),
            Condition::Any(conditions) => conditions.iter().any(|c| c.holds(subject)),
        }
    }

    /// The result for a listener's forwarded datagrams, or `None` if it depends on their addresses and ports.
    fn holds_for_datagrams(&self, listener: ListenerId) -> Option<bool> {
        let combine = |conditions: &[Condition], decisive: bool| {
            let results = || conditions.iter().map(|c| c.holds_for_datagrams(listener));
            if results().any(|result| result == Some(decisive)) {
                return Some(decisive);
            }
            results().all(|result| result.is_some()).then_some(!decisive)
        };
        match self {
            Condition::Net(_) | Condition::Ports(_) => None,
            Condition::Protocol(number) => Some(*number == ipv4::PROTOCOL_UDP),
            Condition::Icmp | Condition::Dropped => Some(false),
            Condition::Listener(id) => Some(*id == listener),
            Condition::Not(condition) => {
                condition.holds_for_datagrams(listener).map(|holds| !holds)
            }
            Condition::All(conditions) => combine(conditions, false),
            Condition::Any(conditions) => combine(conditions, true),
        }
    }
}

impl Filter {
    /// Whether the filter may select any datagram that is forwarded for a listener.
    pub(crate) fn may_match_datagrams(&self, listener: ListenerId) -> bool {
        self.0.holds_for_datagrams(listener) != Some(false)
    }

    pub(crate) fn matches(&self, subject: &Subject) -> bool {
        self.0.holds(subject)
    }

    /// Whether the filter selects the packets that the fast lane would forward for a session.
    #[inline(never)]
    pub(crate) fn matches_session(&self, tables: &ForwardingTables, session: &Session<'_>) -> bool {
        self.matches(&Subject::new(tables, [None; 2], Some(&SessionFacts::of(session)), false))
    }
}
