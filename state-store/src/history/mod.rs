//! Keeps the most recent configurations, as part of the control group's state machine. This module does no I/O.
//!
//! Each revision is a record of its own, so that other commands neither copy nor rewrite the history. The newest
//! revision holds its whole configuration. Every other revision holds only its difference from the next newer one, so
//! the oldest revision can be discarded without changing any other.
//!
//! A configuration of 10,000 backends takes 259 kB, and 100 revisions that each change one weight add 7 kB, plus their
//! authors and messages.

mod convert;
mod delta;
pub mod superseded;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use holdfast_schema::cluster::{
    Cause, ClusterState, ControlCommand, ControlOutcome, MAX_MESSAGE_CHARS, RevisionCommand,
    RevisionInfo,
};
use holdfast_schema::config::ClusterSpec;

use crate::codec;
use crate::codec::disk::{ControlRecord, StoredRevision};
use crate::codec::wire::ControlEntry;
use crate::control::past;
use crate::control::{self, Applied};

/// The number of revisions that are kept, including the current one.
pub const MAX_REVISIONS: usize = 100;

/// The maximum size of the differences of all earlier revisions, in bytes. The oldest revisions are discarded beyond
/// this size, but never the previous revision, which an automatic rollback needs.
pub const MAX_DELTA_BYTES: usize = 16 << 20;
// A backup has room for the differences.
const _: () = assert!(MAX_DELTA_BYTES <= holdfast_schema::config::limits::CONFIG_BYTES);

/// The beginning of the key of each revision's record.
const KEY_PREFIX: &[u8] = b"revision/";

/// The revisions, oldest first. A clone shares their contents.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History(Arc<Vec<Arc<StoredRevision>>>);

fn key(revision: &StoredRevision) -> Vec<u8> {
    [KEY_PREFIX, &revision.info.revision.to_be_bytes()].concat()
}

impl History {
    /// Decodes the frames that [`History::frames`] returned.
    pub fn from_frames<'f>(frames: impl IntoIterator<Item = &'f [u8]>) -> Result<History, String> {
        let decoded = frames.into_iter().map(|frame| codec::decode(frame).map(Arc::new));
        let mut revisions: Vec<Arc<StoredRevision>> =
            decoded.collect::<Result<_, _>>().map_err(|e| e.to_string())?;
        revisions.sort_by_key(|revision| revision.info.revision);
        match revisions.windows(2).find(|w| w[0].info.revision + 1 != w[1].info.revision) {
            Some(gap) => {
                Err(format!("the history has a gap after revision {}", gap[0].info.revision))
            }
            None => Ok(History(Arc::new(revisions))),
        }
    }

    /// Reads the history from the control group's records.
    pub fn from_records(records: &[(Vec<u8>, Vec<u8>)]) -> Result<History, String> {
        let rows = records.iter().filter(|(key, _)| key.starts_with(KEY_PREFIX));
        History::from_frames(rows.map(|(_, frame)| frame.as_slice()))
    }

    /// Encodes each revision as a frame.
    pub fn frames(&self) -> impl ExactSizeIterator<Item = Vec<u8>> {
        self.0.iter().map(|revision| codec::encode(revision.as_ref()))
    }

    /// The key and the value of each revision's record.
    pub fn records(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.0.iter().map(|revision| key(revision)).zip(self.frames())
    }

    /// The records to write, or to delete (`None`), in order to turn `stored` into this history.
    pub fn changes_since(&self, stored: &History) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let deleted = stored.0.iter().filter(|old| self.get(old.info.revision).is_none());
        let is_stored = |new: &Arc<StoredRevision>| {
            stored.get(new.info.revision).is_some_and(|old| Arc::ptr_eq(old, new))
        };
        let written = self.0.iter().filter(|new| !is_stored(new));
        deleted
            .map(|old| (key(old), None))
            .chain(written.map(|new| (key(new), Some(codec::encode(new.as_ref())))))
            .collect()
    }

    /// Whether the history has not begun.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The size of the current configuration's encoding.
    pub fn current_bytes(&self) -> usize {
        self.0.last().map_or(0, |newest| delta::size(&newest.content))
    }

    /// The size of all revisions together.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|revision| delta::size(&revision.content)).sum()
    }

    /// The descriptions of the revisions, newest first.
    pub fn infos(&self) -> impl DoubleEndedIterator<Item = &RevisionInfo> {
        self.0.iter().rev().map(|revision| &revision.info)
    }

    fn position(&self, revision: u64) -> Option<usize> {
        self.0.binary_search_by_key(&revision, |stored| stored.info.revision).ok()
    }

    fn get(&self, revision: u64) -> Option<&Arc<StoredRevision>> {
        self.position(revision).map(|at| &self.0[at])
    }

    /// Rebuilds the configuration of a revision. Returns `Ok(None)` if the revision is not kept. With a large
    /// configuration this takes too long for an async task.
    pub fn spec(&self, revision: u64) -> Result<Option<ClusterSpec>, String> {
        let Some(at) = self.position(revision) else { return Ok(None) };
        let mut newest_first = self.0[at..].iter().rev();
        let bytes =
            newest_first.try_fold(Vec::new(), |base, next| delta::apply(&base, &next.content));
        let spec = bytes.and_then(|bytes| codec::decode_body(&bytes));
        spec.map(Some).ok_or_else(|| format!("the record of revision {revision} is damaged"))
    }

    /// Begins the history with the current configuration, once the cluster's format has a history.
    pub fn begin(&mut self, cluster: &ClusterState) {
        if self.is_empty() && past::keeps_history(cluster.format) {
            self.push(anonymous(cluster.revision, Cause::Initial), &cluster.spec);
        }
    }

    /// Applies a log entry to `record`, and adds its effect on the configuration to the history.
    pub fn apply(&mut self, record: &mut ControlRecord, entry: &ControlEntry) -> Applied {
        let applied = control::apply(record, entry);
        let is_done = matches!(applied.outcome, ControlOutcome::Done { .. }) && !applied.repeated;
        if let ControlEntry::Command(proposal) = entry
            && is_done
            && !self.is_empty()
        {
            self.record(&record.cluster, &proposal.command);
        }
        self.begin(&record.cluster);
        applied
    }

    fn record(&mut self, cluster: &ClusterState, command: &ControlCommand) {
        let shortened = |text: &String| text.chars().take(MAX_MESSAGE_CHARS).collect::<String>();
        match command {
            // A director sends this command if it has not yet applied the switch of the format.
            ControlCommand::Configure { force, .. } => {
                let force = force.as_ref().map(shortened);
                let info = RevisionInfo { force, ..anonymous(cluster.revision, Cause::Change) };
                self.push(info, &cluster.spec);
            }
            ControlCommand::Revision(RevisionCommand::Create(new)) => {
                let info = RevisionInfo {
                    revision: cluster.revision,
                    cause: new.cause,
                    author: Some(new.author.clone()),
                    message: shortened(&new.message),
                    force: new.force.as_ref().map(shortened),
                    confirm_within_ms: new.confirm_within_ms,
                    confirmed_by: None,
                };
                self.push(info, &cluster.spec);
            }
            ControlCommand::Revision(RevisionCommand::Edit(new)) => {
                let info = RevisionInfo {
                    author: Some(new.author.clone()),
                    message: shortened(&new.message),
                    force: new.force.as_ref().map(shortened),
                    ..anonymous(cluster.revision, Cause::Change)
                };
                self.push(info, &cluster.spec);
            }
            ControlCommand::Revision(RevisionCommand::Confirm { author, .. }) => {
                if let Some(newest) = Arc::make_mut(&mut self.0).last_mut() {
                    let info =
                        RevisionInfo { confirmed_by: Some(author.clone()), ..newest.info.clone() };
                    *newest = Arc::new(StoredRevision { info, content: newest.content.clone() });
                }
            }
            ControlCommand::RaiseFormat { to, .. } if self.get(cluster.revision).is_none() => {
                let message = format!("explicit values for format {to}");
                let info = RevisionInfo { message, ..anonymous(cluster.revision, Cause::Change) };
                self.push(info, &cluster.spec);
            }
            _ => {}
        }
    }

    pub(crate) fn push(&mut self, info: RevisionInfo, spec: &ClusterSpec) {
        let bytes = codec::encode_body(spec);
        let revisions = Arc::make_mut(&mut self.0);
        if let Some(previous) = revisions.last_mut() {
            let whole = previous.content.first().map_or(&[][..], |first| first.literal.as_slice());
            let content = delta::encode(&bytes, whole);
            *previous = Arc::new(StoredRevision { info: previous.info.clone(), content });
        }
        let (mut kept, mut size) = (0, 0);
        for earlier in revisions.iter().rev().take(MAX_REVISIONS - 1) {
            size += delta::size(&earlier.content);
            if size > MAX_DELTA_BYTES && kept > 0 {
                break;
            }
            kept += 1;
        }
        revisions.drain(..revisions.len() - kept);
        revisions.push(Arc::new(StoredRevision { info, content: delta::whole(bytes) }));
    }
}

pub(crate) fn anonymous(revision: u64, cause: Cause) -> RevisionInfo {
    RevisionInfo {
        revision,
        cause,
        author: None,
        message: String::new(),
        force: None,
        confirm_within_ms: None,
        confirmed_by: None,
    }
}
