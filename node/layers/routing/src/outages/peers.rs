//! In LAN mode, decides from probes which addresses each director can serve. This module does no I/O.
//!
//! A director sends an echo request for each VIP and LIP to the MAC address of each other director, whether or not that
//! director holds the address. The answer comes from a worker, and has the address as its source, like a client's reply.
//!
//! Directors also send a *control* to each other's own addresses. Where controls do not arrive, the network filters ICMP,
//! and a lost probe is no evidence.
//!
//! A director is *blocked* for an address if most of its peers get no answer for six seconds. A stateful firewall on a
//! director counts the answers as invalid.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use holdfast_admin::FindingKind;
use holdfast_node_cluster::text::list;
use holdfast_schema::cluster::DirectorId;

use super::delivery::{OUTAGE_LOSSES, family};
use super::packet::Kind;
use super::report::Fault;

/// The number of paths that get their regular probe in one round, and of those that are probed again after a loss.
const PATHS_PER_ROUND: usize = 50;

/// The number of probes in one round for a path that has lost a probe. A director under overload answers some of them.
const RETRIES: usize = 4;

/// The number of rounds without a peer's control that show a filter. It is below `OUTAGE_LOSSES`, so that the filter is
/// known before its losses count.
const MISSED_CONTROLS: u32 = 3;

/// The recent controls from one peer in one address family.
#[derive(Default)]
struct Controls {
    missed: u32,
    /// The number of rounds for which the peer's results may still be due to a filter.
    filtered_for: u32,
    /// The number of rounds, since the last echo reply without a request, in which the other probes have arrived.
    tracked: u32,
}

/// An address at a director.
pub type Path = (DirectorId, IpAddr);

/// The results of this director's probes.
#[derive(Default)]
pub struct PeerProbes {
    /// The number of consecutive rounds in which each path's probes were lost.
    losses: BTreeMap<Path, u32>,
    last_probed: Option<Path>,
    controls: BTreeMap<(DirectorId, usize), Controls>,
}

impl PeerProbes {
    /// Chooses the next round's probes among the paths that should work now.
    pub fn plan(&mut self, paths: impl Iterator<Item = Path> + Clone) -> Vec<Path> {
        let (before, after): (Vec<_>, Vec<_>) =
            paths.clone().partition(|path| Some(*path) <= self.last_probed);
        let mut planned = Vec::from_iter(after.into_iter().chain(before).take(PATHS_PER_ROUND));
        self.last_probed = planned.last().copied();
        let undecided =
            paths.filter(|path| self.losses.get(path).is_some_and(|n| *n < OUTAGE_LOSSES));
        planned.extend(undecided.take(PATHS_PER_ROUND).flat_map(|path| [path; RETRIES]));
        planned
    }

    /// Records whether each probe was answered. A path without a probe keeps its result, so that a director does not get
    /// its addresses back by restarting.
    pub fn record(&mut self, results: &[(Path, bool)], exists: impl Fn(&Path) -> bool) {
        let paths =
            |answered| BTreeSet::from_iter(results.iter().filter(|r| r.1 == answered).map(|r| r.0));
        for path in paths(false) {
            let losses = self.losses.entry(path).or_default();
            *losses = losses.saturating_add(1);
        }
        let answered = paths(true);
        let mut losses = std::mem::take(&mut self.losses);
        losses.retain(|path, _| exists(path) && !answered.contains(path) && self.passes_icmp(path));
        self.losses = losses;
    }

    /// Forgets the directors that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(&DirectorId) -> bool) {
        self.controls.retain(|(peer, _), _| is_member(peer));
    }

    /// Records which kinds of probes have arrived from a peer in an address family in this round.
    pub fn record_control(&mut self, sender: (DirectorId, usize), has: impl Fn(Kind) -> bool) {
        let Controls { missed, filtered_for, tracked } = self.controls.entry(sender).or_default();
        let has_arrived = has(Kind::Request) && (has(Kind::Answer) || has(Kind::Unrequested));
        *tracked =
            if has(Kind::Unrequested) { 0 } else { tracked.saturating_add(has_arrived.into()) };
        *missed = if has_arrived { 0 } else { missed.saturating_add(1) };
        *filtered_for =
            if *missed >= MISSED_CONTROLS { OUTAGE_LOSSES } else { filtered_for.saturating_sub(1) };
    }

    /// Whether a peer's ICMP in the family of an address arrives. A family without controls has the other one's result.
    fn passes_icmp(&self, (peer, address): &Path) -> bool {
        let of = |family| self.controls.get(&(*peer, family));
        of(family(*address))
            .or(of(1 - family(*address)))
            .is_none_or(|controls| controls.filtered_for == 0)
    }

    /// Whether a stateful filter lies between this director and a peer.
    pub fn has_stateful_path(&self) -> bool {
        self.controls.values().any(|controls| controls.tracked >= OUTAGE_LOSSES)
    }

    /// The paths that do not work.
    pub fn unanswered(&self) -> BTreeSet<Path> {
        self.losses.iter().filter(|(_, n)| **n >= OUTAGE_LOSSES).map(|(path, _)| *path).collect()
    }

    /// The addresses at which director `me` does not answer most of the directors that have reported these paths.
    pub fn blocked(
        &self,
        me: DirectorId,
        reports: &[(DirectorId, &BTreeSet<Path>)],
    ) -> BTreeSet<IpAddr> {
        let own =
            reports.iter().flat_map(|(_, paths)| *paths).filter(|(director, _)| *director == me);
        let is_agreed = |path: &&Path| {
            let agreeing = reports
                .iter()
                .filter(|(peer, paths)| paths.contains(path) && self.passes_icmp(&(*peer, path.1)));
            2 * agreeing.count() > reports.len()
        };
        own.filter(is_agreed).map(|(_, address)| *address).collect()
    }
}

/// Describes a director's blocked addresses.
pub fn finding(blocked: &BTreeSet<IpAddr>) -> Option<Fault> {
    (!blocked.is_empty()).then(|| {
        Fault::new(
            FindingKind::Lan,
            format!(
                "cannot serve {}: the other directors receive its heartbeats, but no answer from these addresses",
                list(&Vec::from_iter(blocked))
            ),
            "let its switch port or hypervisor pass the VIPs and LIPs (port security, IP source \
             guard, allowed address pairs); other directors are preferred meanwhile",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(director: u32, host: u8) -> Path {
        (DirectorId(director), [192, 0, 2, host].into())
    }

    /// Runs rounds for 120 addresses of one director.
    fn run(probes: &mut PeerProbes, rounds: u32, mut answers: impl FnMut(Path) -> bool) {
        for _ in 0..rounds {
            let planned = probes.plan((0..120).map(|host| path(2, host)));
            probes.record(
                &Vec::from_iter(planned.into_iter().map(|path| (path, answers(path)))),
                |_| true,
            );
        }
    }

    #[test]
    fn only_lasting_silence_counts() {
        let (mut probes, mut sent) = (PeerProbes::default(), 0);
        run(&mut probes, 60, |probed| {
            sent += usize::from(probed == path(2, 7));
            probed != path(2, 119) && (probed != path(2, 7) || sent % RETRIES == 0)
        });
        assert_eq!(probes.unanswered(), [path(2, 119)].into());
        probes.record(&[], |_| true);
        assert_eq!(probes.unanswered().len(), 1, "the director restarts");
        run(&mut probes, 3, |_| true);
        assert!(probes.unanswered().is_empty());
    }

    #[test]
    fn one_director_cannot_outvote_another() {
        let (accusing, content) = ([path(1, 1), path(3, 2)].into(), BTreeSet::new());
        let reports = [(DirectorId(2), &accusing), (DirectorId(3), &content)];
        let blocked = |reports| PeerProbes::default().blocked(DirectorId(1), reports);
        assert_eq!(blocked(&reports[..1]), [path(1, 1).1].into());
        assert!(blocked(&reports).is_empty());
    }

    #[test]
    fn losses_are_no_evidence_while_icmp_is_filtered() {
        let (mut probes, accusing) = (PeerProbes::default(), [path(1, 1)].into());
        let mut after = |rounds, has_control| {
            for _ in 0..rounds {
                probes.record_control((DirectorId(2), 0), |_| has_control);
                run(&mut probes, 1, |_| false);
            }
            let blocked = probes.blocked(DirectorId(1), &[(DirectorId(2), &accusing)]);
            (!probes.unanswered().is_empty(), !blocked.is_empty())
        };
        assert_eq!(after(20, false), (false, false));
        assert_eq!(
            after(2, true),
            (false, false),
            "the peer's report may be older than its control"
        );
        assert_eq!(after(20, true), (true, true));
    }

    #[test]
    fn only_the_loss_of_unrequested_replies_shows_a_stateful_filter() {
        use Kind::{Answer, Request, Unrequested};
        let mut probes = PeerProbes::default();
        let mut after = |arriving: &[Kind]| {
            for _ in 0..OUTAGE_LOSSES {
                probes.record_control((DirectorId(2), 0), |kind| arriving.contains(&kind));
            }
            probes.has_stateful_path()
        };
        assert!(!after(&[]) && !after(&[Request]) && !after(&[Request, Answer, Unrequested]));
        assert!(after(&[Request, Answer]));
        assert!(after(&[]), "a silent peer refutes nothing");
        assert!(!after(&[Request, Answer, Unrequested]));
    }
}
