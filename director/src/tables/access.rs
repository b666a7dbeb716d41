//! Compiles the listeners' `allow` and `deny` lists, and decides which clients they deny.
//!
//! An *access list* is both lists of one listener. A *filter* maps the ports of one VIP to their access lists. Both are
//! immutable and have an ID that is unique in the process, by which the XDP program's maps refer to them. A rebuild of
//! the tables reuses the lists and filters that have not changed.
//!
//! Only prefixes of the VIP's address family match, so an `allow` list without such a prefix admits no client. Each
//! director switches lists atomically, and enforces them from its first packet after a restart. A denied client's
//! packets are dropped, while the backend's packets still reach it. `holdfast_listener_denied_packets_total` omits
//! non-initial fragments, which have no port.
//!
//! Each change rewrites the whole list in the kernel. It also scans the sessions, and removes those of denied clients
//! from the fast lane.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use ahash::RandomState;
use holdfast_schema::cluster::{ClusterState, Listener, ListenerId};
use holdfast_schema::flow::{Addr, FlowKey, Protocol};
use holdfast_schema::prefix::{Prefix, PrefixList};

/// Returns an ID that is not 0 and has not been returned before.
fn next_id() -> u32 {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A prefix of an access list. An IPv4 prefix is in its IPv4-mapped form, which is 96 bits longer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Rule {
    pub(crate) address: Addr,
    pub(crate) length: u8,
    pub(crate) admits: bool,
}

impl Rule {
    fn new(prefix: &Prefix, admits: bool) -> Rule {
        let length = prefix.length() + if prefix.address().is_ipv4() { 96 } else { 0 };
        Rule { address: prefix.address().into(), length, admits }
    }

    fn addresses(&self) -> RangeInclusive<u128> {
        let first = u128::from_be_bytes(self.address.0);
        first..=first | u128::MAX.checked_shr(self.length.into()).unwrap_or(0)
    }
}

/// The `allow` and `deny` lists of one listener.
#[derive(Debug)]
pub(crate) struct AccessList {
    pub(crate) id: u32,
    pub(crate) listener: ListenerId,
    /// Distinct prefixes, sorted. The longest match decides, and a client without a match is admitted.
    pub(crate) rules: Vec<Rule>,
    /// The addresses at which the decision changes, in ascending order. The first one begins a denied range.
    boundaries: Vec<u128>,
    /// The number of packets that workers have dropped. The listener's next list takes over this counter.
    dropped: Arc<AtomicU64>,
}

impl AccessList {
    fn new(listener: &Listener, dropped: Arc<AtomicU64>) -> AccessList {
        let (options, is_v4) = (&listener.spec.options, listener.spec.vip.is_ipv4());
        let mut rules = Vec::new();
        for (list, admits) in [(&options.allow, true), (&options.deny, false)] {
            let of_family = list.iter().filter(|prefix| prefix.address().is_ipv4() == is_v4);
            rules.extend(of_family.map(|prefix| Rule::new(prefix, admits)));
        }
        if !options.allow.is_empty() && rules.iter().all(|rule| rule.length > 0) {
            rules.push(Rule { address: Addr([0; 16]), length: 0, admits: false });
        }
        rules.sort_unstable();
        rules.dedup_by_key(|rule| (rule.address, rule.length));
        let boundaries = boundaries(&rules);
        AccessList { id: next_id(), listener: listener.id, rules, boundaries, dropped }
    }

    fn denies(&self, client: &Addr) -> bool {
        let client = u128::from_be_bytes(client.0);
        self.boundaries.partition_point(|boundary| *boundary <= client) % 2 == 1
    }

    /// Counts a packet that a worker has dropped because of this list.
    pub(crate) fn count_drop(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }
}

/// Flattens sorted rules into the addresses at which the decision changes.
fn boundaries(rules: &[Rule]) -> Vec<u128> {
    let mut boundaries = Vec::new();
    let mut decide_from = |address: u128, admits: bool| {
        boundaries.pop_if(|last| *last == address);
        if admits == (boundaries.len() % 2 == 1) {
            boundaries.push(address);
        }
    };
    // The rules that contain the current address, the longest last.
    let mut enclosing: Vec<&Rule> = Vec::new();
    for next in rules.iter().map(Some).chain([None]) {
        let ends_before = |rule: &mut &Rule| {
            next.is_none_or(|next| rule.addresses().end() < next.addresses().start())
        };
        while let Some(ended) = enclosing.pop_if(ends_before) {
            if let Some(after) = ended.addresses().end().checked_add(1) {
                decide_from(after, enclosing.last().is_none_or(|rule| rule.admits));
            }
        }
        if let Some(rule) = next {
            decide_from(*rule.addresses().start(), rule.admits);
            enclosing.push(rule);
        }
    }
    boundaries
}

/// Consecutive ports of a VIP that have the same access list.
#[derive(Debug)]
pub(crate) struct FilteredPorts {
    pub(crate) protocol: Protocol,
    pub(crate) ports: RangeInclusive<u16>,
    pub(crate) list: Arc<AccessList>,
}

impl PartialEq for FilteredPorts {
    fn eq(&self, other: &FilteredPorts) -> bool {
        (self.protocol, &self.ports, self.list.id) == (other.protocol, &other.ports, other.list.id)
    }
}

/// The access lists of one VIP.
#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) id: u32,
    /// Sorted by protocol and port. The ranges do not overlap.
    pub(crate) ranges: Vec<FilteredPorts>,
}

/// An access list, and the `allow` and `deny` lists that it was compiled from.
#[derive(Debug)]
struct Compiled {
    source: [PrefixList; 2],
    list: Arc<AccessList>,
}

/// The access lists of all listeners.
#[derive(Debug, Default)]
pub struct AccessLists {
    lists: BTreeMap<ListenerId, Compiled>,
    filters: HashMap<Addr, Arc<Filter>, RandomState>,
    /// The lists of each VIP whose listeners all have a list.
    fully_filtered: HashMap<Addr, Vec<Arc<AccessList>>, RandomState>,
}

impl AccessLists {
    /// Compiles the lists that differ from those in `previous`. An unchanged list shares its memory with the previous
    /// one, so comparing the two takes constant time.
    pub fn new(cluster: &ClusterState, previous: Option<&AccessLists>) -> AccessLists {
        let mut access = AccessLists::default();
        let mut by_vip: BTreeMap<Addr, Vec<&Listener>> = BTreeMap::new();
        for listener in cluster.listeners.values() {
            let options = &listener.spec.options;
            if options.allow.is_empty() && options.deny.is_empty() {
                continue;
            }
            let source = [options.allow.clone(), options.deny.clone()];
            let list = match previous.and_then(|previous| previous.lists.get(&listener.id)) {
                Some(old) if old.source == source => old.list.clone(),
                old => {
                    let dropped = old.map(|old| old.list.dropped.clone()).unwrap_or_default();
                    Arc::new(AccessList::new(listener, dropped))
                }
            };
            access.lists.insert(listener.id, Compiled { source, list });
            by_vip.entry(listener.spec.vip.into()).or_default();
        }
        for listener in cluster.listeners.values() {
            by_vip.entry(listener.spec.vip.into()).and_modify(|all| all.push(listener));
        }
        for (vip, listeners) in by_vip {
            let ranges = access.filtered_ports(&listeners);
            let old = previous.and_then(|previous| previous.filters.get(&vip));
            let same = old.filter(|old| old.ranges == ranges).cloned();
            let filter = same.unwrap_or_else(|| Arc::new(Filter { id: next_id(), ranges }));
            access.filters.insert(vip, filter);
            let lists = listeners.iter().map(|l| Some(access.lists.get(&l.id)?.list.clone()));
            if let Some(lists) = lists.collect() {
                access.fully_filtered.insert(vip, lists);
            }
        }
        access
    }

    /// Assigns lists to the ports of one VIP's listeners. A listener with a single port takes that port from a listener
    /// with several ports, even if it has no list itself.
    fn filtered_ports(&self, listeners: &[&Listener]) -> Vec<FilteredPorts> {
        let single = listeners.iter().map(|l| &l.spec).filter(|spec| spec.options.ports.is_none());
        let single: BTreeSet<_> = single.map(|spec| (spec.transport(), spec.port)).collect();
        let mut all = Vec::new();
        for Listener { id, spec } in listeners {
            let Some(Compiled { list, .. }) = self.lists.get(id) else { continue };
            let protocol = spec.transport();
            let mut add = |ports| all.push(FilteredPorts { protocol, ports, list: list.clone() });
            let Some(ports) = &spec.options.ports else {
                add(spec.port..=spec.port);
                continue;
            };
            for range in ports.ranges() {
                let (mut next, last) = (Some(*range.start()), *range.end());
                for (_, taken) in single.range((protocol, *range.start())..=(protocol, last)) {
                    if let Some(first) = next.filter(|first| first < taken) {
                        add(first..=taken - 1);
                    }
                    next = taken.checked_add(1);
                }
                if let Some(first) = next.filter(|first| *first <= last) {
                    add(first..=last);
                }
            }
        }
        all.sort_by_key(|range| (range.protocol, *range.ports.start()));
        all
    }

    /// Whether no listener has a list.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }

    /// The list that denies the sender of a packet with this key, if any.
    pub(crate) fn denying(&self, key: &FlowKey) -> Option<&AccessList> {
        let ranges = &self.filters.get(&key.dst)?.ranges;
        let target = (key.protocol, key.dst_port);
        let range =
            ranges.get(ranges.partition_point(|r| (r.protocol, *r.ports.end()) < target))?;
        let applies = range.protocol == key.protocol && range.ports.contains(&key.dst_port);
        (applies && range.list.denies(&key.src)).then_some(&range.list)
    }

    /// Whether every listener of a VIP denies this client. This decides about a fragment whose port is unknown.
    pub(crate) fn denies_on_all_ports(&self, vip: &Addr, client: &Addr) -> bool {
        let lists = self.fully_filtered.get(vip);
        lists.is_some_and(|lists| lists.iter().all(|list| list.denies(client)))
    }

    /// Whether these lists may deny a packet that `previous` admitted.
    pub(super) fn may_deny_more_than(&self, previous: &AccessLists) -> bool {
        let old_id = |vip| previous.filters.get(vip).map(|old| old.id);
        self.filters.iter().any(|(vip, filter)| old_id(vip) != Some(filter.id))
    }

    /// The VIPs that have a listener with a list, and their filters.
    pub(crate) fn filters(&self) -> impl Iterator<Item = (&Addr, &Arc<Filter>)> {
        self.filters.iter()
    }

    /// The ID of a VIP's filter, if it has one.
    pub(crate) fn filter_id(&self, vip: &Addr) -> Option<u32> {
        self.filters.get(vip).map(|filter| filter.id)
    }

    /// The listeners that have a list, and the number of packets that workers have dropped for each.
    pub fn dropped_by_workers(&self) -> impl Iterator<Item = (ListenerId, u64)> {
        self.lists
            .iter()
            .map(|(id, Compiled { list, .. })| (*id, list.dropped.load(Ordering::Relaxed)))
    }
}
