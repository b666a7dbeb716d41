//! Establishes which listed nodes run a director.
//!
//! The controller beside a director marks the entries of the directors that it misses, and clears the mark of its own
//! entry. A mark therefore lasts only if its node lacks a director or the API server, and a healthy cluster writes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::selection::Candidates;
use super::{MemberList, State};
use crate::core::scope::shorten;

/// How long a ready node may lack its director. This outlasts the replacement of a pod.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// The same time before a cluster exists, when the other directors wait and nothing can be lost.
const START_TIME: Duration = Duration::from_secs(20);

/// How long a node may be unready. Kubernetes has already waited for 40 s or more.
const UNREADY_TIME: Duration = Duration::from_secs(10);

/// How long a ready node that has lost its place is passed over. The pause doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const LONGEST_PAUSE: Duration = Duration::from_secs(3_600);

/// What the local director reports.
pub struct Report {
    pub name: String,
    pub leader: Option<String>,
    /// Whether each member is up. A director without a cluster has no members.
    pub members: BTreeMap<String, bool>,
}

impl MemberList {
    /// Records a director's report. `mark` is a random number.
    pub fn record(&mut self, report: &Report, mark: u64) {
        let leads = report.leader.as_ref() == Some(&report.name);
        let is_member = !report.members.is_empty();
        let judges = leads || is_member && report.leader.is_none();
        self.has_cluster |= is_member;
        if judges {
            self.lacks_majority = !leads;
        }
        self.nodes.retain(|node, entry| {
            let name = shorten(node);
            let is_up = report.members.get(&name);
            if name == report.name {
                entry.is_member = is_member;
                // A director that has lost its data cannot restore the majority, and cannot join without one.
                entry.missed.take_if(|_| is_member || !self.lacks_majority);
            } else if judges && is_up != Some(&true) {
                entry.missed.get_or_insert(mark);
            }
            !(leads && entry.state == State::Leaving && is_up.is_none())
        });
    }
}

/// The nodes that lack their director, or have lacked it.
#[derive(Default)]
pub struct Absences {
    /// For each listed node that is missed or unready, its mark and the time at which that was first seen.
    current: BTreeMap<String, (Option<u64>, Duration)>,
    /// The ready nodes that have been overdue, and have not joined since.
    failed: BTreeMap<String, Failure>,
}

struct Failure {
    /// When the node was last listed and overdue.
    at: Duration,
    pause: Duration,
    /// The data directory of the failed entry, which identifies the attempt.
    folder: String,
}

impl Absences {
    /// The listed nodes that have been without a director for too long, and the nodes that recently lost their place so.
    pub fn overdue(
        &mut self,
        list: &MemberList,
        nodes: &Candidates,
        now: Duration,
    ) -> BTreeSet<String> {
        let is_ready = |name: &String| nodes.get(name).is_some_and(|node| node.is_ready);
        self.failed.retain(|name, _| {
            let entry = list.nodes.get(name);
            is_ready(name) && !entry.is_some_and(|entry| entry.is_member && entry.missed.is_none())
        });
        let paused = self.failed.iter().filter(|(name, failure)| {
            !list.nodes.contains_key(*name) && now < failure.at + failure.pause
        });
        let mut overdue = BTreeSet::from_iter(paused.map(|(name, _)| name.clone()));
        let earlier = std::mem::take(&mut self.current);
        for (name, entry) in &list.nodes {
            let (mark, limit) = match entry.missed {
                _ if !is_ready(name) => (None, UNREADY_TIME),
                Some(mark) if list.has_cluster => (Some(mark), RESTART_TIME),
                Some(mark) => (Some(mark), START_TIME),
                None => continue,
            };
            let since = earlier.get(name).filter(|(old, _)| *old == mark).map_or(now, |old| old.1);
            self.current.insert(name.clone(), (mark, since));
            if now >= since + limit {
                overdue.insert(name.clone());
                let pause = match self.failed.get(name) {
                    Some(old) if old.folder == entry.folder => old.pause,
                    Some(old) => LONGEST_PAUSE.min(2 * old.pause),
                    None => FIRST_PAUSE,
                };
                let folder = entry.folder.clone();
                self.failed.insert(name.clone(), Failure { at: now, pause, folder });
            }
        }
        overdue
    }
}
