//! Stores this director's identity, and determines whether its disk can be trusted after the last shutdown.
//!
//! A process crash loses nothing, because the kernel has all writes. A machine crash may lose writes that were not
//! synced. To distinguish the two kinds of crash, the daemon compares the kernel's boot ID with the ID recorded at the
//! last start. A new boot ID is harmless if the daemon recorded a clean shutdown.

use super::{Batch, Database, spare};
use crate::codec;
use crate::codec::disk::Identity;
use crate::error::StoreError;

/// The key of the identity record. A Raft group's keys begin with a two-byte group number, so they never collide with
/// this key.
const KEY: &[u8] = b"identity-of-this-director";

/// How the daemon last stopped, and what that means for its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastShutdown {
    /// The daemon shut down cleanly.
    Clean,
    /// The process died while the machine kept running, so no write was lost.
    Crash,
    /// The stored state of the Raft groups that hold sessions cannot be trusted. Either the machine went down
    /// before it was saved, or a write failed.
    Amnesia,
}

/// Reads the identity, if there is one.
pub fn read(db: &Database) -> Result<Option<Identity>, StoreError> {
    match db.get(KEY)? {
        None => Ok(None),
        Some(bytes) => codec::decode(&bytes).map(Some).map_err(|e| db.corrupt(e)),
    }
}

/// Writes the identity to the database and syncs it, and then writes a spare copy to a separate file. The spare copy is
/// therefore never newer than the database's record, unless the database has lost data.
pub fn write(db: &Database, identity: &Identity) -> Result<(), StoreError> {
    let mut batch = Batch::default();
    batch.put(KEY, codec::encode(identity));
    db.write(&batch, true)?;
    match &db.spare {
        Some(folder) => spare::write(folder, identity),
        None => Ok(()),
    }
}

/// Classifies the last shutdown, and records the new start in `identity`.
pub fn begin_run(identity: &mut Identity, boot_id: &str) -> LastShutdown {
    let shutdown = if std::mem::take(&mut identity.damaged) {
        LastShutdown::Amnesia
    } else if identity.clean {
        LastShutdown::Clean
    } else if identity.boot_id == boot_id {
        LastShutdown::Crash
    } else {
        LastShutdown::Amnesia
    };
    identity.incarnation += 1;
    identity.boot_id = boot_id.to_owned();
    identity.clean = false;
    shutdown
}

/// The kernel's boot id.
pub fn boot_id() -> Result<String, StoreError> {
    let path = "/proc/sys/kernel/random/boot_id";
    std::fs::read_to_string(path).map(|id| id.trim().to_owned()).map_err(|e| StoreError::Storage {
        location: path.to_owned(),
        cause: format!("{e}; is /proc mounted?"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(clean: bool) -> Identity {
        Identity {
            cluster_id: "c".into(),
            name: "a".into(),
            incarnation: 3,
            boot_id: "boot-1".into(),
            clean,
            ..Identity::default()
        }
    }

    #[test]
    fn only_machine_crash_makes_state_untrusted() {
        for (clean, boot, shutdown) in [
            (false, "boot-1", LastShutdown::Crash),
            (false, "boot-2", LastShutdown::Amnesia),
            (true, "boot-2", LastShutdown::Clean),
        ] {
            let mut identity = identity(clean);
            assert_eq!(begin_run(&mut identity, boot), shutdown, "{clean} {boot}");
            assert_eq!((identity.incarnation, identity.clean), (4, false));
            assert_eq!(identity.boot_id, boot);
        }
    }

    #[test]
    fn damaged_flag_makes_state_untrusted_for_one_start() {
        let mut identity = identity(true);
        identity.damaged = true;
        assert_eq!(begin_run(&mut identity, "boot-1"), LastShutdown::Amnesia);
        assert_eq!(begin_run(&mut identity, "boot-1"), LastShutdown::Crash);
    }

    #[test]
    fn identity_survives_reopening_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::open(dir.path()).unwrap();
        assert_eq!(read(&db).unwrap(), None);
        write(&db, &identity(true)).unwrap();
        drop(db);
        let db = Database::open(dir.path()).unwrap();
        assert_eq!(read(&db).unwrap(), Some(identity(true)));
    }
}
