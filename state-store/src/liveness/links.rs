//! Finds the broken links between members, and the paths around them. This module does no I/O.
//!
//! A link is *broken* if datagrams are lost in either direction, because QUIC needs both. The two members exchange
//! probes until the link works again. Each heartbeat lists its sender's broken links. Heartbeats also pass through
//! relays, so each member learns of all links between the members that it can reach.
//!
//! Each member computes the shortest detours. Moving the leaders to well-connected directors instead would repair only
//! Raft, and in a chain of four directors no director reaches all the others. Forging the probes can only cause or
//! prevent a detour. A ring of one-way links counts as a partition, and a link that loses only some packets gets no
//! detour.

use std::collections::{BTreeMap, VecDeque};

use holdfast_schema::cluster::DirectorId;

/// A link counts as broken after this long without a datagram. The value equals three heartbeat intervals, and is
/// shorter than Raft's election timeout.
const BROKEN_MS: u64 = 300;

/// One member's broken links, keyed by peer. The value is true if the member receives nothing from the peer, and false
/// if only the datagrams to the peer are lost.
pub type Broken = BTreeMap<DirectorId, bool>;

#[derive(Debug, Default)]
struct Link {
    received_ms: Option<u64>,
    /// When the peer last reported that it receives nothing over this link.
    unreceived_ms: Option<u64>,
    report: Option<(u64, Broken)>,
}

/// One member's knowledge of the links.
#[derive(Debug, Default)]
pub struct Links(BTreeMap<DirectorId, Link>);

fn is_recent(at_ms: Option<u64>, now_ms: u64) -> bool {
    at_ms.is_some_and(|at_ms| now_ms < at_ms + BROKEN_MS)
}

impl Links {
    /// Sets the other members.
    pub fn set_peers(&mut self, peers: impl Iterator<Item = DirectorId>) {
        self.0 = peers.map(|id| (id, self.0.remove(&id).unwrap_or_default())).collect();
    }

    /// Records a datagram that has arrived without a relay. `receives_nothing` is true for a probe in which the peer
    /// reports that nothing arrives from this member.
    pub fn on_datagram(&mut self, from: DirectorId, receives_nothing: bool, now_ms: u64) {
        if let Some(link) = self.0.get_mut(&from) {
            link.received_ms = Some(now_ms);
            link.unreceived_ms = receives_nothing.then_some(now_ms).or(link.unreceived_ms);
        }
    }

    /// Records the broken links that a peer lists in its heartbeat.
    pub fn on_report(&mut self, from: DirectorId, broken: Broken, now_ms: u64) {
        if let Some(link) = self.0.get_mut(&from) {
            link.report = Some((now_ms, broken));
        }
    }

    /// This member's broken links.
    pub fn broken(&self, now_ms: u64) -> Broken {
        let state = |(id, link): (&DirectorId, &Link)| {
            let is_silent = !is_recent(link.received_ms, now_ms);
            (is_silent || is_recent(link.unreceived_ms, now_ms)).then_some((*id, is_silent))
        };
        self.0.iter().filter_map(state).collect()
    }

    fn report(&self, of: DirectorId, now_ms: u64) -> Option<&Broken> {
        let (at_ms, broken) = self.0.get(&of)?.report.as_ref()?;
        is_recent(Some(*at_ms), now_ms).then_some(broken)
    }

    /// For each peer whose direct link is broken, returns the first relay on the shortest working path. Peers without
    /// such a path are omitted.
    pub fn detours(&self, now_ms: u64) -> BTreeMap<DirectorId, DirectorId> {
        let (mut unreached, mut detours) = (self.broken(now_ms), BTreeMap::new());
        let neighbours = self.0.keys().filter(|id| !unreached.contains_key(id));
        let mut queue: VecDeque<_> = neighbours.map(|id| (*id, *id)).collect();
        while let Some((relay, first)) = queue.pop_front() {
            let Some(broken) = self.report(relay, now_ms) else { continue };
            unreached.retain(|id, _| {
                if !broken.contains_key(id) {
                    detours.insert(*id, first);
                    queue.push_back((*id, first));
                }
                broken.contains_key(id)
            });
        }
        detours
    }

    /// The links that lose datagrams, as pairs of sender and receiver. A link is listed only if this member has current
    /// reports from both ends.
    pub fn failing(&self, me: DirectorId, now_ms: u64) -> Vec<(DirectorId, DirectorId)> {
        let own = self.broken(now_ms);
        let others = self.0.keys().filter_map(|id| Some((*id, self.report(*id, now_ms)?)));
        let reports: BTreeMap<_, _> = others.chain([(me, &own)]).collect();
        let pairs = reports.keys().flat_map(|from| reports.keys().map(move |to| (*from, *to)));
        // Require both ends to report the link as broken, because the reports disagree for a while after a member
        // starts or dies.
        let fails = |(from, to): &(DirectorId, DirectorId)| {
            reports[to].get(from) == Some(&true) && reports[from].contains_key(to)
        };
        pairs.filter(fails).collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn id(index: usize) -> DirectorId {
        DirectorId(index as u32)
    }

    fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
        (0..count).flat_map(move |a| (0..count).map(move |b| (a, b))).filter(|(a, b)| a != b)
    }

    /// Runs the members for two seconds with the links that the bits of `graph` select, and checks their paths.
    fn check(members: &mut [Links], now_ms: &mut u64, graph: u32) {
        let count = members.len();
        let cut = pairs(count).enumerate().filter(|(bit, _)| graph >> bit & 1 == 1);
        let cut: Vec<_> = cut.map(|(_, link)| link).collect();
        let mut connected = Vec::new();
        for _ in 0..20 {
            *now_ms += 100;
            let broken = Vec::from_iter(members.iter().map(|m| m.broken(*now_ms)));
            let detours = Vec::from_iter(members.iter().map(|m| m.detours(*now_ms)));
            let arrives = |from: usize, to: usize| {
                let next = |at: &usize| {
                    let next = detours[*at].get(&id(to)).map_or(to, |relay| relay.0 as usize);
                    (!cut.contains(&(*at, next))).then_some(next)
                };
                std::iter::successors(Some(from), next).take(count).any(|at| at == to)
            };
            connected = pairs(count).filter(|&(a, b)| arrives(a, b) && arrives(b, a)).collect();
            for (a, b) in pairs(count).filter(|link| !cut.contains(link)) {
                members[b].on_datagram(id(a), broken[a].get(&id(b)) == Some(&true), *now_ms);
            }
            for &(a, b) in connected.iter() {
                members[b].on_report(id(a), broken[a].clone(), *now_ms);
            }
        }
        let mut part = Vec::from_iter(0..count);
        for (a, b) in (0..count).flat_map(|_| pairs(count)) {
            if !cut.contains(&(a, b)) && !cut.contains(&(b, a)) {
                part[a] = part[a].min(part[b]);
            }
        }
        assert_eq!(
            connected,
            Vec::from_iter(pairs(count).filter(|&(a, b)| part[a] == part[b])),
            "{cut:?}"
        );
        for (me, member) in members.iter().enumerate() {
            let visible = cut.iter().filter(|&&(a, b)| [part[a], part[b]] == [part[me]; 2]);
            assert_eq!(
                member.failing(id(me), *now_ms),
                Vec::from_iter(visible.map(|&(a, b)| (id(a), id(b))))
            );
        }
    }

    #[test]
    fn members_with_any_path_are_connected_and_name_the_failing_links() {
        let mut rng = rand::rngs::StdRng::seed_from_u64(1);
        let samples = Vec::from_iter((0..300).map(|_| rng.random::<u32>() & rng.random::<u32>()));
        for (count, graphs) in [(2, Vec::from_iter(0..4)), (3, Vec::from_iter(0..64)), (5, samples)]
        {
            let (mut members, mut now_ms) =
                (Vec::from_iter((0..count).map(|_| Links::default())), 0);
            for (me, member) in members.iter_mut().enumerate() {
                member.set_peers((0..count).filter(|other| *other != me).map(id));
            }
            graphs.into_iter().chain([0]).for_each(|graph| check(&mut members, &mut now_ms, graph));
            assert!(members.iter().all(|member| member.detours(now_ms).is_empty()));
        }
    }
}
