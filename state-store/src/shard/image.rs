//! Converts a shard's state to and from key-value records. The records are stored in snapshots and in checkpoints.

use std::collections::BTreeMap;

use holdfast_schema::flow::FlowKey;

use super::Shard;
use crate::codec::disk::{self, ShardMeta, StoredSession};
use crate::codec::{self, CodecError};

/// The key of the record that holds [`ShardMeta`]. It cannot collide with a session's key, which is longer.
const META: &[u8] = b"m";

/// The first byte of the keys of [`disk::Tombs`] records. The rest of the key is the time in seconds, big endian.
const TOMBSTONES: u8 = b't';

fn tombstones_key(second: u64) -> Vec<u8> {
    let mut out = vec![TOMBSTONES];
    out.extend_from_slice(&second.to_be_bytes());
    out
}

fn tombstones_record(tombstones: &[disk::Tombstone]) -> Vec<u8> {
    codec::encode(&disk::Tombs { tombstones: tombstones.to_vec() })
}

/// The records that have changed since the last checkpoint.
#[derive(Default, Debug, PartialEq, Eq)]
pub struct Dirty {
    /// Whether the whole state was replaced, so that all previously stored records are obsolete.
    pub replaced: bool,
    /// Changed records by key. `None` means that the record was deleted.
    pub records: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

fn session_key(key: &FlowKey) -> Vec<u8> {
    let mut out = Vec::with_capacity(38);
    out.push(b's');
    out.push(key.protocol.number());
    out.extend_from_slice(&key.src.0);
    out.extend_from_slice(&key.src_port.to_be_bytes());
    out.extend_from_slice(&key.dst.0);
    out.extend_from_slice(&key.dst_port.to_be_bytes());
    out
}

impl Shard {
    fn meta(&self) -> Vec<u8> {
        codec::encode(&ShardMeta { clock_ms: self.clock_ms })
    }

    /// Returns the records that have changed since the last call of this method.
    pub fn take_dirty(&mut self) -> Dirty {
        let replaced = std::mem::take(&mut self.replaced);
        let mut records = Vec::new();
        self.table.take_changed(|key, session| {
            records.push((session_key(key), session.map(codec::encode)))
        });
        // Sort the records, because the iteration order of a hash set differs from run to run.
        records.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let seconds = std::mem::take(&mut self.dirty_tombstones).into_iter();
        records.extend(
            seconds.map(|s| {
                (tombstones_key(s), self.tombstones.second(s).map(|t| tombstones_record(t)))
            }),
        );
        records.push((META.to_vec(), Some(self.meta())));
        Dirty { replaced, records }
    }

    /// Returns the shard's whole state as records.
    pub fn image(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.freeze().collect()
    }

    /// Returns the records of the current state. Another thread can read them while the shard changes.
    pub fn freeze(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + Send + use<> {
        let sessions = self.table.freeze().map(|s| (session_key(&s.record.key), codec::encode(&s)));
        let tombstones: Vec<_> = self
            .tombstones
            .iter()
            .map(|(s, t)| (tombstones_key(s), tombstones_record(t)))
            .collect();
        sessions.chain(tombstones).chain([(META.to_vec(), self.meta())])
    }

    /// Builds a shard from its records.
    pub fn load<B: AsRef<[u8]>>(
        records: impl IntoIterator<Item = (B, B)>,
    ) -> Result<Shard, CodecError> {
        let mut shard = Shard::new();
        let mut tombstones = BTreeMap::new();
        for (key, value) in records {
            let (key, value) = (key.as_ref(), value.as_ref());
            if key == META {
                shard.clock_ms = codec::decode::<ShardMeta>(value)?.clock_ms;
            } else if let Some((&TOMBSTONES, second)) = key.split_first()
                && let Ok(second) = second.try_into()
            {
                let record = codec::decode::<disk::Tombs>(value)?;
                tombstones.insert(u64::from_be_bytes(second), record.tombstones);
            } else {
                shard.table.insert(&codec::decode::<StoredSession>(value)?);
            }
        }
        for (second, tombstones) in tombstones {
            shard.tombstones.load(second, tombstones);
        }
        shard.table.set_all_changed(false);
        Ok(shard)
    }

    /// Replaces the contents with those of a shard loaded from a snapshot. The next checkpoint rewrites all records.
    pub fn replace_with(&mut self, other: Shard) {
        *self = Shard {
            replaced: true,
            #[cfg(any(test, feature = "simulation"))]
            without_incarnations: self.without_incarnations,
            ..other
        };
        self.table.set_all_changed(true);
        self.dirty_tombstones.extend(self.tombstones.iter().map(|(second, _)| second));
    }
}
