//! Refuses to start from a data directory that is a copy, or whose member was removed.
//!
//! If two machines have the same identity, the machine to which the peers are connected keeps running, and the other
//! machine refuses to start from then on.

use std::path::Path;
use std::{fs, io};

use super::Store;
use crate::codec::disk::Identity;
use crate::error::{REJOIN_HINT, StoreError};
use crate::life::RESPONSE_TIMEOUT;
use crate::peer::PeerInfo;
use crate::storage::sessions::SessionFiles;

/// The file that marks a data directory as a copy. It describes how the copy was detected.
const COPY_MARKER: &str = "COPY";

/// The file that marks the data directory of a removed member. It describes how the removal became known.
const REMOVAL_MARKER: &str = "REMOVED";

/// The subdirectory that keeps the files of this machine's former member.
const FORMER_DIR: &str = "former-member";

fn mark(data_dir: &Path, marker: &str, cause: &str) {
    if let Err(error) =
        holdfast_common::file::replace(&data_dir.join(marker), 0o600, cause.as_bytes())
    {
        tracing::error!(%error, marker, "cannot mark the data directory");
    }
}

/// Prevents further starts from this data directory.
pub(super) fn mark_copy(data_dir: &Path, cause: &str) {
    mark(data_dir, COPY_MARKER, cause);
}

/// Prevents further starts from this data directory, even while no member can be reached.
pub(super) fn mark_removed(data_dir: &Path, cause: &str) {
    mark(data_dir, REMOVAL_MARKER, cause);
}

pub(super) fn removal_error(cause: String) -> StoreError {
    StoreError::Lost { cause, remedy: REJOIN_HINT.to_owned() }
}

/// Fails if an earlier process has learned of this member's removal.
pub(super) fn refuse_removed(data_dir: &Path) -> Result<(), StoreError> {
    std::fs::read_to_string(data_dir.join(REMOVAL_MARKER))
        .map_or(Ok(()), |cause| Err(removal_error(cause)))
}

/// Whether a process has learned of the removal of this data directory's member.
pub fn is_removed(data_dir: &Path) -> bool {
    data_dir.join(REMOVAL_MARKER).exists()
}

/// Moves the files of a removed member into a subdirectory, so that its machine can join again. `foreign` names the
/// files that stay. Returns whether the member was removed.
pub fn set_aside_if_removed(data_dir: &Path, foreign: &[&Path]) -> io::Result<bool> {
    let (marker, former) = (data_dir.join(REMOVAL_MARKER), data_dir.join(FORMER_DIR));
    if !is_removed(data_dir) {
        return Ok(false);
    }
    SessionFiles::of(data_dir).remove().map_err(io::Error::other)?;
    if former.exists() {
        fs::remove_dir_all(&former)?;
    }
    fs::create_dir(&former)?;
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let path = entry.path();
        if path != marker && path != former && !foreign.iter().any(|file| file.starts_with(&path)) {
            fs::rename(path, former.join(entry.file_name()))?;
        }
    }
    // The marker goes last, so that an interrupted run is repeated.
    fs::File::open(data_dir)?.sync_all()?;
    fs::rename(marker, former.join(REMOVAL_MARKER)).map(|()| true)
}

/// Whether this machine has been a member of a cluster, which may still run.
pub(super) fn was_member(data_dir: &Path) -> bool {
    data_dir.join(FORMER_DIR).exists()
}

impl Store {
    /// Whether the member's recorded address belongs to another machine, and that machine responds with the member's
    /// key.
    pub(super) async fn runs_elsewhere(&self, known: PeerInfo) -> bool {
        known.address != self.shared.config.listen
            && tokio::time::timeout(RESPONSE_TIMEOUT, self.shared.connector.is_alive(known)).await
                == Ok(true)
    }

    /// Fails if the data directory is a copy. Call this before anything is sent to the peers.
    pub(super) async fn refuse_copy(&self, identity: &Identity) -> Result<(), StoreError> {
        let (data_dir, name) = (&self.shared.config.data_dir, &identity.name);
        let marker = data_dir.join(COPY_MARKER);
        let mut cause = std::fs::read_to_string(&marker).ok();
        if let Some(known) =
            identity.cluster.as_ref().and_then(|c| c.control_member(identity.director))
            && self.runs_elsewhere(known.into()).await
        {
            mark_copy(
                data_dir,
                cause.insert(format!("the same director is already running at {}", known.address)),
            );
        }
        let Some(cause) = cause else { return Ok(()) };
        Err(StoreError::Lost {
            cause: format!("this machine has a copy of the data directory of {name} ({cause})"),
            remedy: format!(
                "to add a director, empty the directory and join under another name; to replace {name}, switch the \
                 other machine off and delete {}",
                marker.display()
            ),
        })
    }
}
