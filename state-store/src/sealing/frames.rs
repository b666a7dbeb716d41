//! Seals and opens the encoded forms of the control group's data: log entries, Raft messages and snapshots.

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, Message};

use super::{Sealing, has_secrets, is_sealed};
use crate::codec;
use crate::codec::disk::{ControlRecord, MachineImage};
use crate::codec::wire::{ControlEntry, RaftBatch, RaftEnvelope, SnapshotHeader};
use crate::history::History;

/// The context of a sealed entry. Raft stores and forwards it with the entry.
const SEALED_ENTRY: &[u8] = b"sealed";

fn text(error: impl ToString) -> String {
    error.to_string()
}

impl Sealing {
    /// Converts a log entry. Returns whether it has changed.
    pub fn entry(&self, entry: &mut Entry) -> Result<bool, String> {
        let is_command = entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty();
        if !is_command || (entry.context == SEALED_ENTRY) == self.seals() {
            return Ok(false);
        }
        let mut decoded: ControlEntry = codec::decode(&entry.data).map_err(text)?;
        match &mut decoded {
            ControlEntry::Command(proposal) if has_secrets(&proposal.command) => {
                self.command(&mut proposal.command)?;
            }
            _ => return Ok(false),
        }
        entry.data = codec::encode(&decoded).into();
        entry.context = if self.seals() { Bytes::from_static(SEALED_ENTRY) } else { Bytes::new() };
        Ok(true)
    }

    /// Converts the entries in messages of the control group.
    pub fn messages(&self, envelopes: &mut [RaftEnvelope]) -> Result<(), String> {
        for envelope in envelopes {
            let mut message = Message::parse_from_bytes(&envelope.message).map_err(text)?;
            let mut has_changed = false;
            for entry in message.mut_entries().iter_mut() {
                has_changed |= self.entry(entry)?;
            }
            if has_changed {
                envelope.message = message.write_to_bytes().map_err(text)?;
            }
        }
        Ok(())
    }

    /// Converts an encoded batch of the control group's messages.
    pub fn batch(&self, frame: &[u8]) -> Result<Bytes, String> {
        let mut batch: RaftBatch = codec::decode(frame).map_err(text)?;
        self.messages(&mut batch.messages)?;
        Ok(codec::encode(&batch).into())
    }

    /// Converts the control group's records, unless they already have the wanted form. This is slow with a large
    /// configuration, because every revision is rebuilt.
    pub fn records(&self, records: &mut Vec<(Vec<u8>, Vec<u8>)>) -> Result<(), String> {
        let main = records.iter().find(|(_, frame)| codec::is::<ControlRecord>(frame));
        let Some((key, frame)) = main else { return Ok(()) };
        let mut record: ControlRecord = codec::decode(frame).map_err(text)?;
        if is_sealed(&record.cluster) == self.seals() {
            return Ok(());
        }
        self.state(&mut record.cluster)?;
        let history = History::from_records(records)?.convert(|spec| self.spec(spec))?;
        let main = (key.clone(), codec::encode(&record));
        *records = std::iter::once(main).chain(history.records()).collect();
        Ok(())
    }

    /// Converts the image in a snapshot of the control group.
    pub fn image(&self, image: &mut Bytes) -> Result<(), String> {
        let mut decoded: MachineImage = codec::decode(image).map_err(text)?;
        self.records(&mut decoded.records)?;
        *image = codec::encode(&decoded).into();
        Ok(())
    }

    /// Like [`Sealing::image`], but also corrects the length in the snapshot's header.
    pub fn snapshot(&self, header: &mut Bytes, image: &mut Bytes) -> Result<(), String> {
        self.image(image)?;
        let old: SnapshotHeader = codec::decode(header).map_err(text)?;
        *header = codec::encode(&SnapshotHeader { length: image.len() as u64, ..old }).into();
        Ok(())
    }
}
