//! Follows the connections that begin with a SYN cookie. Checks that each of them gets at most one backend connection,
//! and decides when such a connection may be lost.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_schema::config::SynCookies;

use super::World;
use super::coverage::CoveragePoint;
use super::losses::Cause;
use super::oracle::{Fingerprint, fingerprint};
use super::paths::key_of;
use super::rules::Rule;
use super::trace::FlowId;
use super::trace_event::TraceEvent;
use crate::director::process::{ClaimEvent, ClaimStep};
use crate::director::{Director, frame};
use crate::endpoint::segment::{Flags, Segment};
use crate::plan::forwarding;

/// The time for which the issuer of a cookie probes a silent client, in microseconds.
const PROBING_US: u64 = 15_000_000;

/// How long directors may keep using their private cookie keys once they can agree with each other again, in
/// microseconds. If two directors have lost their ledgers of claimed cookies, the cluster's shared keys are used again
/// only after the lost claims have expired.
const RECOVERY_US: u64 = 5_000_000;

/// The history of all cookies that clients have accepted.
#[derive(Default)]
pub(super) struct Cookies {
    /// The cookie for each client socket and initial sequence number.
    accepted: BTreeMap<(FlowId, u32), u32>,
    /// For each client socket and cookie, the time of issue in microseconds and the issuing director.
    issued: BTreeMap<(FlowId, u32), (u64, u32)>,
    /// For each client socket, the directors that have claimed its latest cookie. Refused claims are excluded.
    claimants: BTreeSet<(FlowId, u32)>,
    /// The fingerprint and the director of each undecided claim.
    undecided: BTreeSet<(u64, u32)>,
}

impl Cookies {
    pub(super) fn is_used(&self) -> bool {
        !self.accepted.is_empty()
    }

    /// The cookie that a client has accepted for its SYN with the sequence number `isn`.
    pub(super) fn of(&self, flow: FlowId, isn: u32) -> Option<u32> {
        self.accepted.get(&(flow, isn)).copied()
    }
}

impl World {
    /// Records that a client has accepted a SYN cookie. A SYN-ACK counts as a cookie if no backend has sent it.
    pub(super) fn note_cookie(&mut self, flow: FlowId, isn: u32, cookie: u32) {
        self.cookies.accepted.insert((flow, isn), cookie);
        self.cookies.claimants.retain(|(other, _)| *other != flow);
        let is_auto = self.plan.syn_cookies == SynCookies::Auto;
        self.coverage.reach(CoveragePoint::CookieInFlood, u64::from(is_auto));
    }

    /// Records the cookie if director `id` has replied to the SYN `before` with `reply`.
    pub(super) fn note_issued(&mut self, id: u32, flow: FlowId, before: &[u8], reply: &[u8]) {
        if frame::is_syn(before)
            && !frame::is_syn(reply)
            && let Fingerprint::Segment(cookie, ..) = fingerprint(reply)
        {
            self.cookies.issued.insert((flow, cookie), (self.queue.now_us(), id));
        }
    }

    /// Checks whether director `id` can verify the cookie in the client's first segment. If not, `permit_unarbitrated`
    /// decides whether the handshake may be lost.
    ///
    /// Verification fails if the cookie's issuer used its own keys instead of the cluster's shared keys. It also fails
    /// if the shared keys were lost or replaced when the directors lost their ledgers of claimed cookies.
    pub(super) fn note_unverified(&mut self, id: u32, flow: FlowId, packet: &[u8]) {
        let Fingerprint::Segment(seq, ack, ..) = fingerprint(packet) else { return };
        let issued = self.cookies.issued.get(&(flow, ack.wrapping_sub(1)));
        let Some((&(at_us, _), process)) = issued.zip(self.process(id)) else { return };
        let (ring, Some(key)) = (&process.table.cookie_keys, key_of(packet)) else { return };
        let mut keys = [ring.get(), ring.own()].into_iter().flatten();
        if self.oracle.latest(flow) == Some(seq.wrapping_sub(1))
            && keys.all(|keys| keys.verify(&key, seq, ack).is_none())
            && self.cookies.claimants.iter().all(|(other, _)| *other != flow)
        {
            self.permit_unarbitrated(flow, at_us);
        }
    }

    /// Whether a client will never receive the server's greeting. This happens if no director has claimed the client's
    /// cookie, and the issuing director died while it was still probing the client.
    pub(super) fn is_cookie_lost(&self, flow: FlowId) -> bool {
        let cookie = self.oracle.latest(flow).and_then(|isn| self.cookies.of(flow, isn));
        let issued = cookie.and_then(|cookie| self.cookies.issued.get(&(flow, cookie)));
        let Some(&(at_us, issuer)) = issued else { return false };
        let mut deaths = self.directors[issuer as usize - 1].ended_us.values();
        self.plan.greetings
            && deaths.any(|death_us| (at_us..at_us + PROBING_US).contains(death_us))
            && self.cookies.claimants.iter().all(|(other, _)| *other != flow)
    }

    /// Reconstructs the client's original SYN, if `packet` is the SYN that a director generated for the backend after
    /// the client had accepted a cookie.
    pub(super) fn syn_of_cookie(&self, packet: &[u8], client: Option<FlowId>) -> Option<Vec<u8>> {
        let Fingerprint::Segment(seq, ..) = fingerprint(packet) else { return None };
        let flow = client.filter(|_| frame::is_syn(packet))?;
        self.cookies.of(flow, seq)?;
        let forwarding = &self.plan.forwarding;
        let syn = Segment::bare(forwarding.client_socket(flow), forwarding.tcp(), Flags::SYN);
        Some(Segment { seq, ..syn }.encode(&[]))
    }

    /// Records the progress of director `id` in claiming a SYN cookie.
    pub(super) fn note_claim(&mut self, id: u32, (key, cookie, step): ClaimEvent) {
        let flow = forwarding::encode_socket(key.source());
        self.record_event(Some(flow), TraceEvent::Claim(id, format!("{step:?}")));
        match step {
            ClaimStep::Sent => {
                self.cookies.claimants.insert((flow, id));
                self.cookies.undecided.insert((cookie, id));
            }
            ClaimStep::Refused => {
                // Ignore the refusal unless a claim was sent. A director can also refuse a replayed cookie locally,
                // without sending a claim.
                let was_sent = self.cookies.undecided.remove(&(cookie, id));
                if was_sent {
                    self.cookies.claimants.remove(&(flow, id));
                }
                self.coverage.reach(CoveragePoint::CookieRefused, u64::from(was_sent));
            }
            ClaimStep::Granted(voters) => {
                self.cookies.undecided.remove(&(cookie, id));
                self.coverage
                    .reach(CoveragePoint::CookieGrantedAlone, u64::from(voters.len() == 1));
            }
            ClaimStep::Undecided => {
                self.cookies.undecided.remove(&(cookie, id));
                self.cookies.claimants.remove(&(flow, id));
                self.permit_unarbitrated(flow, self.queue.now_us());
            }
        }
    }

    /// Permits the loss of a handshake that began at `since_us`. The loss is not permitted if all directors are running
    /// and have been able to agree with each other since `since_us - RECOVERY_US`.
    fn permit_unarbitrated(&mut self, flow: FlowId, since_us: u64) {
        if self.calm.calm_until(since_us.saturating_sub(RECOVERY_US)) <= self.queue.now_us()
            || !self.directors.iter().all(Director::is_running)
        {
            self.losses.permit_if_first(flow, Cause::Unarbitrated);
        }
    }

    /// Checks that a client's connection has only one backend connection. `packet` is the segment that completed the
    /// handshake at `backend`.
    pub(super) fn check_backend_connection(&mut self, backend: u32, packet: &[u8]) {
        let (Fingerprint::Segment(seq, ..), Some(flow), Some((peer, ..))) =
            (fingerprint(packet), self.flow_of(packet), frame::sockets(packet))
        else {
            return;
        };
        if self.oracle.connected(flow, seq, (backend, forwarding::encode_socket(peer))) > 1 {
            let description = format!("backend {backend} has accepted another one from {peer}");
            self.violate(Rule::OneConnection, description, Some(flow));
        }
    }

    /// Permits the loss of the connections whose cookies were claimed by director `id`. Skips a connection if another
    /// director has its session. Call this when director `id` dies, freezes or is cut off.
    pub(super) fn permit_claimed(&mut self, id: u32, cause: Cause) {
        let open: BTreeSet<_> =
            self.hosts.sockets().into_iter().map(forwarding::encode_socket).collect();
        for (flow, _) in self.cookies.claimants.iter().filter(|(_, by)| *by == id) {
            let has_session = |d: &Director| d.id != id && self.is_known_at(d, *flow, |_| true);
            if open.contains(flow) && !self.directors.iter().any(has_session) {
                self.losses.permit_if_first(*flow, cause);
            }
        }
    }
}
