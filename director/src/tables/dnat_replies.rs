//! Finds the VIP and port to which a `dnat` backend's TCP segment belongs, without using a session.
//!
//! A listener is *ambiguous* if one backend address and port serve several of the listener's ports, or also serve
//! another `dnat` listener.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use ahash::RandomState;
use holdfast_schema::cluster::{BackendId, GroupId, ListenerId};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::session::ForwardingMode;

use super::{BackendEntry, ForwardingTables, ListenerEntry};

/// The range of source ports that a backend address uses for one listener's replies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Service {
    first: u16,
    last: u16,
    listener: ListenerId,
    /// An index into the address's backends.
    backend: usize,
}

struct Server {
    backends: Vec<BackendId>,
    /// The address's services, sorted by port. Their port ranges do not overlap. Addresses with the same groups and
    /// ports share the list.
    services: Arc<[Service]>,
}

#[derive(Default)]
pub(super) struct DnatReplies {
    servers: HashMap<Addr, Server, RandomState>,
    ambiguous: BTreeSet<ListenerId>,
}

type ListenersByGroup<'t> = BTreeMap<GroupId, Vec<&'t ListenerEntry>>;

impl DnatReplies {
    pub(super) fn new<'t>(
        listeners: &[ListenerEntry],
        backends: impl Iterator<Item = &'t BackendEntry>,
    ) -> DnatReplies {
        let mut users = ListenersByGroup::new();
        for listener in listeners {
            if let (ForwardingMode::Dnat, Protocol::Tcp, Some(group)) =
                (listener.mode, listener.protocol, listener.group)
            {
                users.entry(group).or_default().push(listener);
            }
        }
        let mut backends: Vec<_> = backends.filter(|b| users.contains_key(&b.group)).collect();
        backends.sort_unstable_by_key(|b| (b.addr, b.group, b.port));
        let (mut replies, mut lists) = (DnatReplies::default(), BTreeMap::new());
        for same in backends.chunk_by(|one, other| one.addr == other.addr) {
            let roles: Vec<_> = same.iter().map(|b| (b.group, b.port)).collect();
            let services = lists.entry(roles).or_insert_with(|| replies.services(same, &users));
            let backends = same.iter().map(|b| b.id).collect();
            replies.servers.insert(same[0].addr, Server { backends, services: services.clone() });
        }
        replies
    }

    /// Lists the port ranges on which the backends at one address serve each listener. Also records the listeners whose
    /// replies from that address are ambiguous.
    fn services(
        &mut self,
        backends: &[&BackendEntry],
        users: &ListenersByGroup<'_>,
    ) -> Arc<[Service]> {
        let mut all = Vec::new();
        for (index, backend) in backends.iter().enumerate() {
            for listener in &users[&backend.group] {
                for range in listener.ports.ranges() {
                    let [first, last] = [range.start(), range.end()]
                        .map(|port| listener.backend_port(backend, *port));
                    if first == last && range.start() != range.end() {
                        self.ambiguous.insert(listener.id);
                    }
                    all.push(Service { first, last, listener: listener.id, backend: index });
                }
            }
        }
        all.sort_unstable();
        let mut highest: Option<&Service> = None;
        for service in &all {
            if let Some(other) = highest.filter(|other| other.last >= service.first) {
                self.ambiguous.extend([other.listener, service.listener]);
            }
            highest = highest.filter(|other| other.last >= service.last).or(Some(service));
        }
        all.into_iter().filter(|service| !self.is_ambiguous(service.listener)).collect()
    }

    pub(super) fn is_ambiguous(&self, listener: ListenerId) -> bool {
        self.ambiguous.contains(&listener)
    }
}

impl ForwardingTables {
    /// Infers the connection to which a `dnat` backend's reply belongs, and returns its listener, backend and client
    /// key. Returns `None` unless exactly one connection is possible.
    pub(crate) fn dnat_request(
        &self,
        reply: &FlowKey,
    ) -> Option<(&ListenerEntry, BackendId, FlowKey)> {
        let Server { backends, services } = self.dnat_replies.servers.get(&reply.src)?;
        let service = services.get(services.partition_point(|s| s.last < reply.src_port))?;
        let listener = self.listener_by_id(service.listener)?;
        let backend = self.backend(*backends.get(service.backend)?)?;
        let keeps_port = listener.backend_port(backend, 0) == 0;
        let dst_port = if keeps_port { reply.src_port } else { listener.port };
        let request = FlowKey { dst: listener.vip, dst_port, ..reply.reversed() };
        (reply.protocol == Protocol::Tcp && service.first <= reply.src_port)
            .then_some((listener, backend.id, request))
    }
}
