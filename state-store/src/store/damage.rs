//! Recovers from damage to a director's control database. This database holds the director's identity and its replica
//! of the control group. A spare copy of the identity is kept outside the database.
//!
//! A director that has lost part of the control log may have forgotten votes and acknowledgements, so it must not
//! continue as the same replica. It moves the database aside and creates an empty replica with a new ID. That ID
//! combines the director's ID with a number called the seat, which is set to the current boot count. The other members
//! remove the old replica from the voters and add the new replica as if it were joining.

use std::path::Path;
use std::sync::Arc;

use holdfast_schema::cluster::{ControlFormation, DirectorId};

use super::Store;
use super::machines::ControlMachine;
use super::published::Published;
use crate::codec::disk::Identity;
use crate::codec::wire::Address;
use crate::control::past;
use crate::error::StoreError;
use crate::limits::Limits;
use crate::pki::files;
use crate::raft::{self, DriverConfig, ReplicaKey};
use crate::storage::{Database, damaged, identity, spare, storage_error};

/// Subdirectory of the data directory that holds the control group and the identity.
pub(super) const CONTROL: &str = "control";
/// The subdirectory to which the first damaged database is moved.
pub(super) const FIRST_DAMAGED_DIR: &str = "control.damaged";
/// The subdirectory to which a later damaged database is moved while the first one has not been deleted.
pub(super) const LATEST_DAMAGED_DIR: &str = "control.damaged.2";
/// The name of a marker file in the control database's directory. The file states why the database must no longer be
/// used.
const DAMAGE_MARKER: &str = "DAMAGED";

const RECOVERING_MESSAGE: &str = "the control log of this director is damaged: it gave up its vote and is \
    fetching the cluster state again; check the disk";

/// Message for a director that is waiting for a leader to add its new replica.
const WAITING_MESSAGE: &str = "the control log of this director is damaged: it gave up its vote and is \
    waiting for the other directors to form a majority; if they cannot, stop this daemon and run \
    `holdfast cluster recover` on one of them";

/// The opened control database, from which the director can start.
pub struct OpenedDatabase {
    /// The database.
    pub db: Database,
    /// This director's identity; `None` if it is not in a cluster yet.
    pub identity: Option<Identity>,
    /// Whether the control log is lost, in which case this director has to re-create its replica.
    pub lost: bool,
}

/// Opens the control database. A damaged database is moved aside if the director can recover.
pub fn open(data_dir: &Path, name: &str) -> Result<OpenedDatabase, StoreError> {
    let path = data_dir.join(CONTROL);
    let spare = spare::read(data_dir);
    let damage = match open_and_verify(data_dir, &path, spare.as_ref()) {
        Ok((db, None)) if spare.is_some() => {
            drop(db);
            None
        }
        Ok((db, identity)) => return Ok(OpenedDatabase { db, identity, lost: false }),
        Err(StoreError::Damaged { cause, .. }) => Some(cause),
        Err(e) => return Err(e),
    };
    let cause = damage.as_deref().unwrap_or("it is missing");
    let identity = recovery_identity(spare, data_dir, name, cause)?;
    if damage.is_some() {
        // Keep the first damaged database, because it may hold more data than any later one.
        let damaged_dir = match data_dir.join(FIRST_DAMAGED_DIR) {
            first if first.exists() => data_dir.join(LATEST_DAMAGED_DIR),
            first => first,
        };
        Database::destroy(&damaged_dir)?;
        std::fs::rename(&path, &damaged_dir).map_err(|e| storage_error(path.display(), e))?;
    }
    tracing::error!(cause, "{RECOVERING_MESSAGE}");
    let db = Database::open(&path)?.with_spare(data_dir);
    Ok(OpenedDatabase { db, identity: Some(identity), lost: true })
}

/// Reads everything that startup needs from the control database, in order to detect damage.
fn open_and_verify(
    data_dir: &Path,
    path: &Path,
    spare: Option<&Identity>,
) -> Result<(Database, Option<Identity>), StoreError> {
    if let Ok(cause) = std::fs::read_to_string(path.join(DAMAGE_MARKER)) {
        return Err(damaged(path.display(), cause));
    }
    let db = Database::open(path)?.with_spare(data_dir);
    let Some(stored) = identity::read(&db)? else { return Ok((db, None)) };
    let same = |s: &&Identity| (&s.cluster_id, s.director) == (&stored.cluster_id, stored.director);
    if let Some(spare) = spare.filter(same).filter(|s| s.incarnation > stored.incarnation) {
        return Err(db.corrupt(format!(
            "it records {} starts, but the spare identity records {}",
            stored.incarnation, spare.incarnation
        )));
    }
    open_replica(&db, stored.director, Arc::default())?;
    Ok((db, Some(stored)))
}

/// Opens a director's replica of the control group without starting it.
pub(super) fn open_replica(
    db: &Database,
    director: DirectorId,
    published: Arc<Published>,
) -> Result<raft::Group<ControlMachine>, StoreError> {
    let replica_key = raft::stored_replica(db, Address::CONTROL)?
        .filter(|replica_key| ControlFormation::director(replica_key.replica) == director)
        .ok_or_else(|| db.corrupt("the control group's replica is missing"))?;
    let config = DriverConfig {
        name: "look",
        sync_entries: true,
        metrics: Arc::default(),
        limits: Limits::default(),
        seed: 0,
    };
    raft::Group::open(db, replica_key, &config, |records| ControlMachine::load(records, published))
}

/// Returns the identity with which the director can re-create its replica. If the director cannot recover, returns an
/// error that tells the operator what to do.
fn recovery_identity(
    spare: Option<Identity>,
    data_dir: &Path,
    name: &str,
    cause: &str,
) -> Result<Identity, StoreError> {
    let cluster = spare.as_ref().and_then(|identity| identity.cluster.as_ref());
    let (reason, remedy) = match cluster {
        Some(cluster) if cluster.members.len() == 1 => (
            "no other director has a copy of it",
            format!(
                "check the disk, move {} away, and run `holdfast cluster init --from BACKUP`; without a backup, \
                 run `holdfast cluster init` (last-cluster.json in that directory has the last configuration)",
                data_dir.display()
            ),
        ),
        Some(cluster) if past::replaces_replicas(cluster.format) => {
            return spare.ok_or(StoreError::Closed);
        }
        known => (
            match known {
                Some(_) => "the cluster's format is too old to restore its vote",
                None => "there is no copy of its identity",
            },
            format!(
                "check the disk, run `holdfast node remove {name} --force REASON` on another director, empty {} \
                 and join again with a token from `holdfast node add {name}`",
                data_dir.display()
            ),
        ),
    };
    let cause = format!("the control log of this director is damaged ({cause}), and {reason}");
    Err(StoreError::Lost { cause, remedy })
}

/// Writes an empty control replica. Its seat is the current boot count, which no earlier replica can have used.
pub fn create_empty_replica(db: &Database, identity: &Identity) -> Result<(), StoreError> {
    let replica =
        ControlFormation::replica_with_seat(identity.director, identity.incarnation as u32);
    let generation = identity.cluster.as_ref().map_or(1, |cluster| cluster.control.generation);
    raft::create_empty(db, ReplicaKey { group: Address::CONTROL, generation, replica })
}

/// Records for the next start that the control log is incomplete.
pub fn mark_damaged(data_dir: &Path, reason: &str) {
    if let Err(e) =
        files::write(&data_dir.join(CONTROL).join(DAMAGE_MARKER), reason.as_bytes(), true)
    {
        tracing::error!(%e, "failed to mark this director's control log as damaged");
    }
}

impl Store {
    /// A warning for the operator about damage to this director's disk, if there is any.
    pub fn damage(&self) -> Option<String> {
        let member = self.shared.member()?;
        let (state, view) = (&member.control.states[0], self.shared.published.view()?);
        let replica = state.replica();
        let recreated = u64::from(ControlFormation::seat(replica)) == member.incarnation
            || view.cluster.control.replica(member.me) != replica;
        if recreated && !state.caught_up() {
            let warning = if state.has_leader() { RECOVERING_MESSAGE } else { WAITING_MESSAGE };
            return Some(warning.to_owned());
        }
        let damaged_dir = self.shared.config.data_dir.join(FIRST_DAMAGED_DIR);
        damaged_dir.exists().then(|| {
            format!(
                "the control log of this director was damaged and has been fetched again; check the disk, then \
                 delete {}*",
                damaged_dir.display()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::format::Format;

    use super::*;
    use crate::control::tests::Cluster;

    fn identity(members: u8, format: Format) -> Option<Identity> {
        let mut cluster = Cluster::of(members).record.cluster;
        cluster.format = format;
        Some(Identity { cluster: Some(Box::new(cluster)), ..Identity::default() })
    }

    #[test]
    fn unrecoverable_damage_reports_cause_and_remedy() {
        let recover =
            |spare| recovery_identity(spare, Path::new("/data"), "d2", "checksum mismatch");
        assert!(recover(identity(3, Format::SECOND)).is_ok());
        for (spare, reason, remedy) in [
            (identity(3, Format::FIRST), "too old", "`holdfast node remove d2 --force REASON`"),
            (
                identity(1, Format::SECOND),
                "no other director",
                "move /data away, and run `holdfast cluster init --from",
            ),
            (None, "no copy of its identity", "`holdfast node add d2`"),
        ] {
            let text = recover(spare).unwrap_err().to_string();
            assert!(text.contains("checksum mismatch"), "{text}");
            assert!(text.contains(reason) && text.contains(remedy), "{text}");
        }
    }
}
