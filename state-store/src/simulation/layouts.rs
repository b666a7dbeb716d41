//! Finds the newest layout that a message between directors uses. A frame is an encoded value, which may contain
//! further frames, and a layout is the version of a frame's encoding. A director must never receive a layout that is
//! newer than its software release can read.

use holdfast_schema::cluster::ControlCommand;
use holdfast_schema::format::Format;
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, Message};

use crate::codec;
use crate::codec::disk::MachineImage;
use crate::codec::wire::{ControlEntry, Forward, RaftBatch, ShardEntry};

fn layout_of(frame: &[u8]) -> Format {
    codec::layout(frame).map_or(Format::FIRST, Format)
}

/// The newest layout in a frame that is addressed to Raft groups. Such a frame holds either Raft messages with their
/// entries, or changes forwarded to a leader.
pub fn newest_in_message(frame: &[u8]) -> Format {
    let mut newest = layout_of(frame);
    if let Ok(batch) = codec::decode::<RaftBatch>(frame) {
        for envelope in batch.messages {
            let mut message = Message::default();
            if message.merge_from_bytes(&envelope.message).is_ok() {
                newest = message.entries.iter().map(newest_in_entry).fold(newest, Format::max);
            }
        }
    } else if let Ok(Forward { batch, .. }) = codec::decode(frame) {
        newest = newest.max(layout_of(&batch));
    }
    newest
}

fn newest_in_entry(entry: &Entry) -> Format {
    if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
        return Format::FIRST;
    }
    // A release cannot follow a switch to a format that it does not know, although it can decode the command.
    if let Ok(ControlEntry::Command(proposal)) = codec::decode(&entry.data)
        && let ControlCommand::RaiseFormat { to, .. } = proposal.command
    {
        return to;
    }
    let batches = codec::decode::<ShardEntry>(&entry.data).map(|e| e.batches).unwrap_or_default();
    batches.iter().map(|batch| layout_of(batch)).fold(layout_of(&entry.data), Format::max)
}

/// The newest layout in a snapshot's image, which holds all records of a state machine.
pub fn newest_in_image(image: &[u8]) -> Format {
    let records = codec::decode::<MachineImage>(image).map(|i| i.records).unwrap_or_default();
    records.iter().map(|(_, record)| layout_of(record)).fold(layout_of(image), Format::max)
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::RequestId;

    use super::*;
    use crate::codec::wire::{Address, Proposal, RaftEnvelope};
    use crate::control::tests::Cluster;
    use crate::store::machines::control_records;

    #[test]
    fn newer_layout_is_found_in_nested_frames() {
        let batch = |command| {
            let proposal = Proposal { request: RequestId(1), command, incarnation: 0 };
            let data = codec::encode(&ControlEntry::Command(Box::new(proposal)));
            let entries = vec![Entry { data: data.into(), ..Entry::default() }].into();
            let message = Message { entries, ..Message::default() }.write_to_bytes().unwrap();
            let address = Address { group: 1, generation: 1, from: 1, to: 2 };
            codec::encode(&RaftBatch { messages: vec![RaftEnvelope { address, message }] })
        };
        let newer = ControlCommand::TakeSeat { director: Default::default(), seat: 1 };
        assert_eq!(newest_in_message(&batch(newer)), Format::SECOND);
        let switch = ControlCommand::RaiseFormat { to: Format::NEWEST, next_director: 4 };
        assert_eq!(newest_in_message(&batch(switch)), Format::NEWEST);
        assert_eq!(newest_in_message(&batch(ControlCommand::EndPlanned { id: 1 })), Format::FIRST);

        let mut record = Cluster::new().record;
        for format in [Format::FIRST, Format::SECOND] {
            record.cluster.format = format;
            let image = codec::encode(&MachineImage { records: control_records(&record) });
            assert_eq!(newest_in_image(&image), format);
        }
    }
}
