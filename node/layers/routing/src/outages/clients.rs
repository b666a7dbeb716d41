//! Collects what this director and the proxies have seen of their clients in one round. This module does no I/O.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashSet};

use holdfast_admin::{FindingKind, SynDefence};
use holdfast_director::tables::{ForwardingTables, ListenerEntry};
use holdfast_schema::cluster::{ClusterState, ListenerId};
use holdfast_schema::flow::Protocol;
use holdfast_schema::proxy::RequestOutcomes;
use holdfast_schema::session::ForwardingMode;

use super::attempts::{Cause, Change, NO_REPLY, OVERLOAD, SERVER_ERROR, Tally, UNTRUSTED, Visible};
use super::delivery::Traffic;
use super::report::{Fault, Report};
use super::syn_floods::Syns;
use super::verdict::Subject;

fn visible(listener: &ListenerEntry, syns: &Syns) -> Visible {
    // The stateless defence opens a session only after the backend has answered.
    let is_stateless = syns.get(&listener.id).is_some_and(|s| s.defence == SynDefence::Stateless);
    let has_range = listener.options.ports.is_some();
    match (listener.protocol, listener.mode.is_direct()) {
        _ if is_stateless => Visible::Refusals,
        (Protocol::Tcp, false) if has_range => Visible::Client,
        (Protocol::Tcp, false) => Visible::Handshake,
        (Protocol::Tcp, true) if !has_range => Visible::Client,
        (Protocol::Udp, false) => Visible::Replies,
        (_, true) => Visible::Refusals,
    }
}

/// Adds this round's attempts to the report, and returns the traffic that this director has received.
pub(super) fn record(
    tables: &ForwardingTables,
    changes: Vec<Change>,
    syns: &Syns,
    report: &mut Report,
) -> Traffic {
    let mut traffic = Traffic::default();
    for change in changes {
        let Some(listener) = tables.listener_by_id(change.listener) else { continue };
        if change.has_forwarded(false) {
            report.receiving.insert(listener.vip.to_ip());
        }
        if listener.mode == ForwardingMode::FullNat
            && change.has_forwarded(true)
            && let Some(backend) = change.backend.and_then(|id| tables.backend(id))
        {
            traffic.replies[usize::from(!backend.addr.is_v4())] = true;
        }
        let tally = change.tally(visible(listener, syns));
        if tally != Tally::default() {
            report.attempts.entry(listener.id).or_default().add(&tally);
        }
    }
    traffic.vips = report.receiving.clone();
    traffic
}

/// Divides the SYNs that were shed among the listeners, in proportion to their other attempts.
pub(super) fn share_out_overload(attempts: &mut BTreeMap<ListenerId, Tally>, shed: u64) {
    let all = attempts.values().map(|tally| tally.attempts).sum::<i64>().max(1);
    for tally in attempts.values_mut() {
        let share = shed as i64 * tally.attempts / all;
        tally.attempts += share;
        tally.count(Cause(OVERLOAD.into(), None), share);
    }
}

/// Adds the requests that proxies have reported.
pub(super) fn add_requests(
    attempts: &mut BTreeMap<Subject, Tally>,
    cluster: &ClusterState,
    outcomes: BTreeMap<String, RequestOutcomes>,
) {
    let sites =
        LazyCell::new(|| HashSet::<&str>::from_iter(cluster.spec.sites.iter().map(|s| &*s.name)));
    for (name, RequestOutcomes { all, errors, abandoned }) in outcomes {
        let subject = match name.rsplit_once('/') {
            // Without a rule, the proxy counts the handshakes in which the client rejected the certificate.
            Some((listener, "")) => {
                if let Some(listener) = cluster.listeners.get(listener) {
                    let tally = attempts.entry(Subject::Connections(listener.id)).or_default();
                    tally.count(Cause(UNTRUSTED.into(), None), errors as i64);
                }
                continue;
            }
            Some((_, site)) if sites.contains(site) => Subject::Site(site.to_owned()),
            Some((listener, _)) => Subject::Requests(listener.to_owned()),
            None => continue,
        };
        let tally = attempts.entry(subject).or_default();
        tally.attempts += all as i64;
        tally.count(Cause(SERVER_ERROR.into(), None), errors as i64);
        tally.count(Cause(NO_REPLY.into(), None), abandoned as i64);
    }
}

/// The attempts that the other directors have received since this director's last one.
#[derive(Default)]
pub(super) struct Unchosen {
    rounds: u32,
    attempts: i64,
}

impl Unchosen {
    /// The number of attempts for each director after which chance cannot explain that one of them got none.
    const ATTEMPTS_EACH: i64 = 100;
    /// The time in which a new route reaches all routers.
    const ROUNDS: u32 = 10;

    /// Records a round in which this director announced the VIPs, and had no attempt.
    pub(super) fn record(&mut self, attempts: i64, directors: usize) -> Option<Fault> {
        self.rounds = self.rounds.saturating_add(1);
        if self.rounds > Self::ROUNDS {
            self.attempts += attempts;
        }
        (self.attempts >= Self::ATTEMPTS_EACH * directors as i64).then(|| {
            Fault::new(
                FindingKind::NoTraffic,
                "announces the VIPs, but gets none of the new connections",
                "enable ECMP on the routers (`maximum-paths`), let them hash the ports too, and check the filters \
                 on this director's link",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn director_is_unchosen_only_beside_busy_ones() {
        let first_warning = |rate| {
            let mut unchosen = Unchosen::default();
            (1..=600).find(|_| unchosen.record(rate, 3).is_some())
        };
        assert_eq!([0, 20, 50_000].map(first_warning), [None, Some(25), Some(11)]);
    }
}
