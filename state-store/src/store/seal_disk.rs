//! Seals the secrets that a tie-breaker received before the cluster switched to format 12.
//!
//! The control database is copied, because RocksDB keeps overwritten values in its files. The copy has the same log and
//! the same vote, so the tie-breaker stays a voter.

use std::path::Path;

use protobuf::Message as _;
use raft::eraftpb::Entry;

use super::damage::{CONTROL, FIRST_DAMAGED_DIR, LATEST_DAMAGED_DIR, OpenedDatabase};
use super::machines::stored_record;
use crate::codec::disk::Identity;
use crate::codec::wire::Address;
use crate::error::StoreError;
use crate::sealing::Sealing;
use crate::storage::{self, Batch, Database, Tag, identity, spare, storage_error};

/// The directory in which the copy is written.
const NEW: &str = "control.sealed";
/// The directory of the original, from its replacement until its deletion.
const OLD: &str = "control.unsealed";

/// Completes a replacement that a crash has interrupted.
pub fn resume(data_dir: &Path) -> Result<(), StoreError> {
    if data_dir.join(OLD).exists() {
        if !data_dir.join(CONTROL).exists() {
            rename(data_dir, NEW, CONTROL)?;
        }
        for name in [FIRST_DAMAGED_DIR, LATEST_DAMAGED_DIR, OLD] {
            Database::destroy(&data_dir.join(name))?;
        }
    }
    Database::destroy(&data_dir.join(NEW))
}

fn rename(data_dir: &Path, from: &str, to: &str) -> Result<(), StoreError> {
    std::fs::rename(data_dir.join(from), data_dir.join(to))
        .and_then(|()| std::fs::File::open(data_dir)?.sync_all())
        .map_err(|error| storage_error(data_dir.display(), error))
}

/// Returns the key if the cluster has switched to format 12, and the identity or the checkpoint is not sealed.
fn sealer(db: &Database, identity: &Identity) -> Result<Option<Sealing>, StoreError> {
    let saved = identity.cluster.as_deref().and_then(Sealing::sealer);
    Ok(saved.or(stored_record(db)?.and_then(|record| Sealing::sealer(&record.cluster))))
}

/// Replaces a tie-breaker's database with a sealed copy, if that is due.
pub fn seal(data_dir: &Path, opened: OpenedDatabase) -> Result<OpenedDatabase, StoreError> {
    let Some(identity) = &opened.identity else { return Ok(opened) };
    let is_director = identity.cluster.iter().any(|c| c.members.contains_key(&identity.director));
    let Some(sealing) = sealer(&opened.db, identity)?.filter(|_| !is_director) else {
        return Ok(opened);
    };
    let mut identity = identity.clone();
    let OpenedDatabase { db, lost, .. } = opened;
    if let Some(cluster) = &mut identity.cluster {
        sealing.state(cluster).map_err(|error| db.corrupt(error))?;
    }
    let copy = Database::open(&data_dir.join(NEW))?;
    copy.write(&sealed_replica(&db, &sealing)?, true)?;
    identity::write(&copy, &identity)?;
    drop((db, copy));
    rename(data_dir, CONTROL, OLD)?;
    resume(data_dir)?;
    spare::write(data_dir, &identity)?;
    tracing::info!("sealed the secrets on this tie-breaker's disk");
    let db = Database::open(&data_dir.join(CONTROL))?.with_spare(data_dir);
    Ok(OpenedDatabase { db, identity: Some(identity), lost })
}

fn sealed_replica(db: &Database, sealing: &Sealing) -> Result<Batch, StoreError> {
    let start = |tag| storage::key(Address::CONTROL, tag, &[]);
    let rows = |tag| db.range(&start(tag), &storage::end(Address::CONTROL, tag));
    let mut batch = Batch::default();
    for row in [Tag::HardState, Tag::Meta, Tag::Truncated].into_iter().flat_map(rows) {
        let (key, value) = row?;
        batch.put(key, value);
    }
    for row in rows(Tag::Entry) {
        let (key, value) = row?;
        let mut entry = Entry::parse_from_bytes(&value).map_err(|error| db.corrupt(error))?;
        sealing.entry(&mut entry).map_err(|error| db.corrupt(error))?;
        batch.put(key, entry.write_to_bytes().map_err(|error| db.corrupt(error))?);
    }
    let prefix = start(Tag::Record).len();
    let records = rows(Tag::Record).map(|row| row.map(|(k, value)| (k[prefix..].to_vec(), value)));
    let mut records = records.collect::<Result<Vec<_>, _>>()?;
    sealing.records(&mut records).map_err(|error| db.corrupt(error))?;
    for (key, value) in records {
        batch.put(storage::key(Address::CONTROL, Tag::Record, &key), value);
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::{ControlCommand, DirectorId, RequestId};
    use holdfast_schema::format::Format;

    use super::super::{damage, machines};
    use super::*;
    use crate::codec;
    use crate::codec::wire::{ControlEntry, Proposal};
    use crate::control::tests::Cluster;
    use crate::raft::{ReplicaKey, bootstrap};

    const SECRET: &str = "hunter2";

    /// Writes a tie-breaker's directory with a secret in each place that can hold one.
    fn unsealed(format: Format) -> tempfile::TempDir {
        let (dir, mut record) = (tempfile::tempdir().unwrap(), Cluster::of(2).record);
        (record.cluster.format, record.cluster.ca_key) = (format, SECRET.into());
        let db = Database::open(&dir.path().join(CONTROL)).unwrap().with_spare(dir.path());
        let replica = ReplicaKey { group: Address::CONTROL, generation: 1, replica: 3 };
        bootstrap(&db, replica, &machines::control_records(&record)).unwrap();
        let command =
            ControlCommand::ReplaceAuthority { certificate: "c".into(), key: SECRET.into() };
        let proposal = Proposal { request: RequestId(1), command, incarnation: 0 };
        let data = codec::encode(&ControlEntry::Command(Box::new(proposal))).into();
        let entry = Entry { index: 2, term: 1, data, ..Entry::default() };
        let mut batch = Batch::default();
        batch.put(entry_key(), entry.write_to_bytes().unwrap());
        db.write(&batch, true).unwrap();
        let cluster = Some(Box::new(record.cluster));
        identity::write(&db, &Identity { director: DirectorId(3), cluster, ..Identity::default() })
            .unwrap();
        std::fs::create_dir(dir.path().join(FIRST_DAMAGED_DIR)).unwrap();
        std::fs::write(dir.path().join(FIRST_DAMAGED_DIR).join("log"), SECRET).unwrap();
        dir
    }

    fn entry_key() -> Vec<u8> {
        storage::key(Address::CONTROL, Tag::Entry, &2u64.to_be_bytes())
    }

    fn has_secret(path: &Path) -> bool {
        match std::fs::read_dir(path) {
            Ok(files) => files.flatten().any(|file| has_secret(&file.path())),
            Err(_) => String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(SECRET),
        }
    }

    #[test]
    fn secrets_leave_the_disk_in_format_12() {
        for format in [Format::ELEVENTH, Format::TWELFTH] {
            let dir = unsealed(format);
            drop(seal(dir.path(), damage::open(dir.path(), "third").unwrap()).unwrap());
            assert_eq!(has_secret(dir.path()), format == Format::ELEVENTH);
            let opened = damage::open(dir.path(), "third").unwrap();
            assert!(!opened.lost && opened.db.get(&entry_key()).unwrap().is_some());
        }
    }

    #[test]
    fn interrupted_replacement_keeps_one_database() {
        for (present, kept) in
            [([CONTROL, NEW], CONTROL), ([OLD, NEW], NEW), ([OLD, CONTROL], CONTROL)]
        {
            let dir = tempfile::tempdir().unwrap();
            for name in present {
                std::fs::create_dir_all(dir.path().join(name).join(name)).unwrap();
            }
            resume(dir.path()).unwrap();
            assert!(dir.path().join(CONTROL).join(kept).exists());
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }
}
