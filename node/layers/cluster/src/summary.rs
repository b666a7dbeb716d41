//! Defines the *summary*, the status that each director broadcasts, and keeps each director's latest summary.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use arc_swap::ArcSwap;
use holdfast_admin::{Announcement, Finding};
use holdfast_node_os::clock::{mono_ms, unix_ms};
use holdfast_schema::cluster::{ClusterState, DirectorId, Member};
use holdfast_schema::format::Format;
use holdfast_schema::prefix::Prefix;
use holdfast_schema::protection::Protection;
use holdfast_state_store::life::roster::PeerList;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A director's `Summary` is ignored once it is older than this many milliseconds.
pub const SUMMARY_LIFETIME_MS: u64 = 3_000;

/// The broadcast of a summary.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Message {
    /// The sender's status.
    Summary(Summary),
}

/// A director's self-reported status.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The director's incarnation.
    pub incarnation: u64,
    /// Whether the director is ready.
    pub ready: bool,
    /// The reasons why the director is not ready.
    #[serde(default)]
    pub not_ready: Vec<String>,
    /// The state of the director's VIPs in BIRD. `None` if the state is unknown or announcements are not configured.
    pub announcement: Option<Announcement>,
    /// Whether the director is configured to announce routes at all.
    pub announces: bool,
    /// In LAN mode, whether the other directors' probes show that the director cannot serve some address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_blocked: bool,
    /// The number of sessions that the director owns.
    pub owned: u64,
    /// The protection of the director's new sessions.
    #[serde(default, deserialize_with = "holdfast_admin::known_protection")]
    pub protection: Option<Protection>,
    /// The last membership epoch in which the director has confirmed its copies of all sessions. Release 0.6.0 does not
    /// send this field.
    #[serde(default)]
    pub copies_epoch: Option<u64>,
    /// The number of open sessions that began without a second copy, and are not replicated yet.
    #[serde(default)]
    pub unprotected_sessions: u64,
    /// The number of the director's open sessions whose listeners disable replication. Release 0.6.0 does not send this
    /// field.
    #[serde(default)]
    pub never_replicated: Option<u64>,
    /// The VIPs that have a healthy backend according to the director's own checks.
    #[serde(default)]
    pub healthy_vips: BTreeSet<IpAddr>,
    /// The VIPs with a healthy backend that clients cannot reach through the director.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub impaired_vips: BTreeSet<IpAddr>,
    /// The VIPs that the director has withdrawn by `no-backend = "withdraw"`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub withdrawn_vips: BTreeSet<IpAddr>,
    /// The configuration revision of the director's forwarding tables.
    pub revision: u64,
    /// The health version of the director's forwarding tables.
    pub health_version: u64,
    /// The version of the discovered backends in the director's forwarding tables.
    #[serde(default)]
    pub discovery_version: u64,
    /// The hash of the director's forwarding tables.
    pub table_hash: u64,
    /// Whether the director's Raft replicas have caught up.
    pub caught_up: bool,
    /// The newest data format that the director can read.
    #[serde(default)]
    pub reads: Format,
    /// The director's key level, which determines the configuration keys that it supports.
    #[serde(default)]
    pub key_level: Option<u16>,
    /// Whether an operator has configured this director to keep the cluster at its current data format.
    #[serde(default)]
    pub holds_format: bool,
    /// The expiry time of the director's certificate, in seconds since the Unix epoch.
    #[serde(default)]
    pub certificate_ends_s: Option<i64>,
    /// Whether the director lacks a key that encrypts secrets in the replicated state.
    #[serde(default)]
    pub lacks_storage_key: bool,
    /// Whether the director is in LAN mode.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lan: bool,
    /// In LAN mode, the director's current subnets and addresses. The member list has only those that the director had
    /// when it started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connected: Vec<Prefix>,
    /// The length of a stall that the director has just recovered from, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_ms: Option<u64>,
    /// The clock that selects the keys of SYN cookies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cookie_clock: Option<CookieClock>,
    /// Whether the director's record of used SYN cookies may be missing cookies that are still valid.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_claims: bool,
    /// The flooded listeners for which the director handles SYNs without creating sessions.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub defending_listeners: BTreeSet<holdfast_schema::cluster::ListenerId>,
    /// The director's list of peers, if it has a readable one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_list: Option<PeerList>,
    /// Release 0.6.0 does not send this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<Diagnosis>,
}

/// The part of a summary that only operators read. Its changes wait for the next regular broadcast.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    /// The version of the director's `holdfastd`.
    pub version: String,
    /// The director's wall clock, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// Whether the director has lacked the leader of a Raft group for longer than an election takes.
    pub lacks_leader: bool,
    /// The faults that only this director can detect.
    pub findings: Vec<Finding>,
}

/// The clock by which all directors rotate their SYN cookie keys. It is not a secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CookieClock {
    /// Identifies this clock. A restart of the whole cluster starts a new clock with a different value.
    pub origin: u64,
    /// The clock's age.
    pub elapsed_ms: u64,
}

impl Summary {
    /// Whether two summaries differ in more than the numbers of sessions, the clock and the diagnosis, which change all
    /// the time.
    pub fn differs_from(&self, other: &Summary) -> bool {
        let Summary { owned, unprotected_sessions, never_replicated, cookie_clock, .. } = *self;
        let diagnosis = self.diagnosis.clone();
        *self
            != Summary {
                owned,
                unprotected_sessions,
                never_replicated,
                cookie_clock,
                diagnosis,
                ..other.clone()
            }
    }

    /// The version of the director's `holdfastd`.
    pub fn version(&self) -> &str {
        self.diagnosis.as_ref().map_or(self.reads.oldest_release(), |d| &d.version)
    }

    /// Whether this boot of a member has confirmed its copies of all sessions in the current membership epoch.
    pub fn has_copies(&self, member: &Member, epoch: u64) -> bool {
        self.incarnation == member.incarnation
            && self.copies_epoch.map_or(self.caught_up, |confirmed| confirmed >= epoch)
    }

    /// Whether this director could take traffic, but has lowered its routes after an isolation.
    pub fn stands_by(&self) -> bool {
        self.ready
            && self.announcement == Some(Announcement::Worse)
            && self.protection.is_some_and(|protection| protection.is_isolated)
    }

    /// Returns the reason why this director cannot take traffic, or `None` if it is ready and BIRD announces its VIPs.
    pub fn unavailable_reason(&self) -> Option<String> {
        if !self.ready {
            return Some(format!("not ready ({})", self.not_ready.join(", ")));
        }
        match self.announcement {
            _ if self.is_blocked => Some(
                "it does not answer probes for a VIP or LIP (see `holdfast status`)".to_owned(),
            ),
            Some(Announcement::Announced) => None,
            Some(other) => Some(announcement_problem(Some(other), self.lan).to_owned()),
            None if self.announces => Some(announcement_problem(None, self.lan).to_owned()),
            None => Some("it announces nothing (no `[announce]` in its node file)".to_owned()),
        }
    }
}

/// Explains, for the operator, a value of `Summary::announcement` other than `announced`.
pub fn announcement_problem(announcement: Option<Announcement>, lan: bool) -> &'static str {
    match announcement {
        Some(Announcement::Worse) if lan => {
            "it holds VIPs only as a last resort (it is draining or has lost contact with the cluster)"
        }
        _ if lan => "it does not offer to hold VIPs",
        Some(Announcement::Withdrawn) => "BIRD announces none of its VIPs",
        Some(_) => {
            "BIRD does not announce all its VIPs at normal preference (a VIP was just added, or the director is \
             draining or has lost contact with the cluster)"
        }
        None => "the state of its BIRD announcements is unknown",
    }
}

/// The latest summaries.
#[derive(Default)]
pub struct Summaries {
    /// The summary that this director has broadcast last.
    pub own: ArcSwap<Summary>,
    /// Whether this director is isolated, and has offered its LIPs to the others.
    pub offers_lips: AtomicBool,
    /// The value of [`Summary::copies_epoch`] for this director.
    pub copies_epoch: AtomicU64,
    /// The directors whose heartbeats on the LAN have ceased.
    pub lost_on_lan: ArcSwap<Vec<DirectorId>>,
    /// This director's latest diagnosis.
    pub diagnosis: ArcSwap<Diagnosis>,
    /// The faults that tasks contribute to the diagnosis, by the name of the task.
    pub reported: Mutex<BTreeMap<&'static str, Vec<Finding>>>,
    received: Mutex<BTreeMap<DirectorId, (Arc<Summary>, u64)>>,
}

impl Summaries {
    /// Stores another director's summary. Returns whether it [differs](Summary::differs_from) from the previous one.
    pub fn put(&self, from: DirectorId, summary: Summary) -> bool {
        let changed = self.get(from).is_none_or(|previous| previous.differs_from(&summary));
        self.received.lock().insert(from, (Arc::new(summary), mono_ms()));
        changed
    }

    /// Another director's latest summary, unless it is stale.
    pub fn get(&self, director: DirectorId) -> Option<Arc<Summary>> {
        let received = self.received.lock();
        let (summary, at_ms) = received.get(&director)?;
        (mono_ms() < at_ms + SUMMARY_LIFETIME_MS).then(|| summary.clone())
    }

    /// For each director with a fresh summary, the milliseconds by which its clock is ahead of this director's clock. A
    /// delay of the summary lowers the result.
    pub fn clock_offsets(&self) -> Vec<(DirectorId, i64)> {
        let (now_ms, now_unix_ms) = (mono_ms(), unix_ms());
        let offset = |(id, (summary, at_ms)): (&DirectorId, &(Arc<Summary>, u64))| {
            let age_ms =
                Some(now_ms.saturating_sub(*at_ms)).filter(|ms| *ms < SUMMARY_LIFETIME_MS)?;
            let their_ms = summary.diagnosis.as_ref()?.unix_ms.wrapping_add(age_ms);
            Some((*id, their_ms.wrapping_sub(now_unix_ms).cast_signed()))
        };
        self.received.lock().iter().filter_map(offset).collect()
    }

    /// Returns true if it is certain that no other director took over traffic while this director was stalled. This
    /// needs a newer summary from each director that was running at `since_ms`. Each summary must show that its
    /// director announces no routes, or also stalled for at least `length_ms`.
    pub fn all_stalled(&self, since_ms: u64, length_ms: u64) -> bool {
        let received = self.received.lock();
        let mut running =
            received.values().filter(|(_, at_ms)| since_ms < at_ms + SUMMARY_LIFETIME_MS);
        running.all(|(summary, at_ms)| {
            let has_no_routes =
                !summary.lan && summary.announcement == Some(Announcement::Withdrawn);
            *at_ms > since_ms && (has_no_routes || summary.stalled_ms >= Some(length_ms))
        })
    }

    /// The VIPs that this director has not withdrawn. Probes for the other VIPs would be lost, or reach another site.
    pub fn offered_vips(&self, cluster: &ClusterState) -> Vec<IpAddr> {
        let own = self.own.load();
        cluster.vips().into_iter().filter(|vip| !own.withdrawn_vips.contains(vip)).collect()
    }

    /// The VIPs that every announcing director has withdrawn by `no-backend = "withdraw"`.
    pub fn withdrawn_vips(&self) -> BTreeSet<IpAddr> {
        let now_ms = mono_ms();
        let own = self.own.load_full();
        let received = self.received.lock();
        let fresh = received.values().filter(|(_, at_ms)| now_ms < at_ms + SUMMARY_LIFETIME_MS);
        let all = fresh.map(|(summary, _)| summary).chain([&own]);
        let announcing =
            all.filter(|s| s.announcement.is_some_and(|a| a != Announcement::Withdrawn));
        announcing.map(|s| s.withdrawn_vips.clone()).reduce(|a, b| &a & &b).unwrap_or_default()
    }

    /// Whether another director is ready, announces its routes, and has healthy backends for this VIP.
    pub fn any_serves(&self, vip: IpAddr) -> bool {
        let now_ms = mono_ms();
        let received = self.received.lock();
        let fresh = received.values().filter(|(_, at_ms)| now_ms < at_ms + SUMMARY_LIFETIME_MS);
        fresh.into_iter().any(|(s, _)| {
            s.unavailable_reason().is_none()
                && s.healthy_vips.contains(&vip)
                && !s.impaired_vips.contains(&vip)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether one director with this announcement counts as serving the VIP.
    fn serves(ready: bool, announcement: Option<Announcement>) -> bool {
        let vip: IpAddr = "203.0.113.10".parse().unwrap();
        let summaries = Summaries::default();
        let summary = Summary {
            ready,
            announces: true,
            announcement,
            healthy_vips: [vip].into(),
            ..Summary::default()
        };
        summaries.put(DirectorId(2), summary);
        assert!(!summaries.any_serves("203.0.113.11".parse().unwrap()));
        summaries.any_serves(vip)
    }

    #[test]
    fn director_serves_vip_only_when_ready_and_announcing() {
        assert!(serves(true, Some(Announcement::Announced)));
        assert!(!serves(false, Some(Announcement::Announced)));
        // The three cases are a draining director, a director whose BGP sessions are down, and a director whose BIRD
        // does not respond.
        for announcement in [Some(Announcement::Worse), Some(Announcement::Withdrawn), None] {
            assert!(!serves(true, announcement), "{announcement:?}");
        }
    }

    #[test]
    fn vip_is_withdrawn_once_no_director_announces_it() {
        let vips = BTreeSet::from([IpAddr::from([203, 0, 113, 10])]);
        let announcing =
            Summary { announcement: Some(Announcement::Announced), ..Summary::default() };
        let summaries = Summaries::default();
        summaries
            .own
            .store(Arc::new(Summary { withdrawn_vips: vips.clone(), ..announcing.clone() }));
        summaries.put(DirectorId(2), announcing);
        assert!(summaries.withdrawn_vips().is_empty());
        let drained = Summary { announcement: Some(Announcement::Withdrawn), ..Summary::default() };
        summaries.put(DirectorId(2), drained);
        assert_eq!(summaries.withdrawn_vips(), vips);
    }

    #[test]
    fn director_without_routes_has_not_taken_over() {
        for (announcement, keeps_routes) in [
            (Some(Announcement::Withdrawn), true),
            (Some(Announcement::Worse), false),
            (Some(Announcement::Announced), false),
            (None, false),
        ] {
            let summaries = Summaries::default();
            let stalled = Summary { stalled_ms: Some(400), ..Summary::default() };
            let ran = Summary { announcement, ..Summary::default() };
            let received =
                [(2, stalled), (3, ran)].map(|(id, s)| (DirectorId(id), (Arc::new(s), 1_500)));
            summaries.received.lock().extend(received);
            assert_eq!(summaries.all_stalled(1_000, 300), keeps_routes, "{announcement:?}");
        }
    }

    #[test]
    fn only_known_protection_is_a_change() {
        for (shortfall, is_known) in [("silent", true), ("from_a_later_release", false)] {
            let mut json = serde_json::to_value(Summary::default()).unwrap();
            json["protection"] = serde_json::json!({ "coverage": "nothing", "shortfall": shortfall, "is_isolated": false });
            let summary: Summary = serde_json::from_value(json).unwrap();
            assert_eq!(summary.differs_from(&Summary::default()), is_known);
        }
    }

    #[test]
    fn session_count_alone_is_no_change() {
        let (summaries, director) = (Summaries::default(), DirectorId(2));
        assert!(summaries.put(director, Summary::default()));
        assert!(
            !summaries
                .put(director, Summary { owned: 7, unprotected_sessions: 3, ..Summary::default() })
        );
        assert_eq!(summaries.get(director).unwrap().owned, 7);
        assert!(summaries.put(director, Summary { ready: true, ..Summary::default() }));
    }
}
