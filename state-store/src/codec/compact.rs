//! Encodes a batch of registrations with only those bytes of each record that differ from the previous record.
//!
//! A record's ordinary encoding is divided into groups of eight bytes. The compact form begins with a three-byte bitmap
//! of the groups that differ. Each of those groups follows as a one-byte bitmap of its changed bytes, and then the
//! changed bytes themselves.
//!
//! No batch refers to an earlier one, because the witness may have missed that batch or evicted its records.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::enc::write::Writer;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use holdfast_schema::session::SessionRecord;

use super::wire::Register;
use super::{CONFIG, Framed, Kind};

const GROUPS: usize = 24;

/// A record's ordinary encoding, padded with zeros.
type Image = [[u8; 8]; GROUPS];

/// A [`Register`] in the compact encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CompactRegister(pub Register);

impl Framed for CompactRegister {
    const KIND: Kind = Kind::CompactRegister;
    const NEWEST: u16 = 9;

    fn layout(&self) -> u16 {
        9
    }
}

impl Register {
    /// Encodes this message as a [`CompactRegister`].
    pub fn into_frame(self) -> Vec<u8> {
        super::encode(&CompactRegister(self))
    }
}

/// XORs a young session's sequence numbers with related numbers of the same record, so that their shared random bits
/// become zeros. A second call restores the numbers.
fn toggle_shared_bits(mut record: SessionRecord) -> SessionRecord {
    // 0 means "unknown" and already encodes best, so it stays unchanged. A number equal to `base` must then stay
    // unchanged too, because it would become 0 and could not be restored.
    let toggle =
        |number: u32, base: u32| if number == 0 || number == base { number } else { number ^ base };
    record.client.seq = toggle(record.client.seq, record.incarnation.isn);
    record.backend_seen.ack = toggle(record.backend_seen.ack, record.incarnation.isn);
    record.client.ack = toggle(record.client.ack, record.backend_seen.seq.wrapping_add(1));
    record
}

/// The previous record of a batch.
#[derive(Default)]
pub(super) struct Previous(Image);

/// A record in the compact encoding.
pub(super) struct Difference {
    bytes: [u8; GROUPS / 8 + GROUPS * 9],
    end: usize,
}

impl Encode for Difference {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        to.writer().write(&self.bytes[..self.end])
    }
}

impl Previous {
    /// Encodes the batch's next record.
    pub(super) fn advance(&mut self, record: &SessionRecord) -> Result<Difference, EncodeError> {
        let (mut image, previous) = (Image::default(), &self.0);
        bincode::encode_into_slice(
            toggle_shared_bits(record.clone()),
            image.as_flattened_mut(),
            CONFIG,
        )?;
        let (mut bytes, mut end) = ([0; GROUPS / 8 + GROUPS * 9], GROUPS / 8);
        for group in (0..GROUPS).filter(|&group| image[group] != previous[group]) {
            bytes[group / 8] |= 1 << (group % 8);
            let mask = end;
            end += 1;
            let mut changed = 0;
            // Each byte is written, and kept only if it has changed. A branch would often be mispredicted.
            for at in 0..8 {
                let differs = image[group][at] != previous[group][at];
                changed |= u8::from(differs) << at;
                bytes[end] = image[group][at];
                end += usize::from(differs);
            }
            bytes[mask] = changed;
        }
        self.0 = image;
        Ok(Difference { bytes, end })
    }

    /// Decodes the batch's next record.
    pub(super) fn decode_next<D: Decoder>(
        &mut self,
        from: &mut D,
    ) -> Result<SessionRecord, DecodeError> {
        let image = &mut self.0;
        let groups = <[u8; GROUPS / 8]>::decode(from)?;
        for group in (0..GROUPS).filter(|group| groups[group / 8] >> (group % 8) & 1 != 0) {
            let mask = u8::decode(from)?;
            for at in (0..8usize).filter(|at| mask >> at & 1 != 0) {
                image[group][at] = u8::decode(from)?;
            }
        }
        let (record, _) = bincode::decode_from_slice(image.as_flattened(), CONFIG)?;
        Ok(toggle_shared_bits(record))
    }
}

impl Encode for CompactRegister {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let Register { epoch, incarnation, sequence, synced_from, records } = &self.0;
        (epoch, incarnation, sequence, synced_from, records.len() as u32).encode(to)?;
        let mut previous = Previous::default();
        records.iter().try_for_each(|record| previous.advance(record)?.encode(to))
    }
}

impl<Context> Decode<Context> for CompactRegister {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (epoch, incarnation, sequence, synced_from) = Decode::decode(from)?;
        let count = u32::decode(from)?;
        from.claim_container_read::<SessionRecord>(count as usize)?;
        let (mut previous, mut records) = (Previous::default(), Vec::new());
        for _ in 0..count {
            records.push(previous.decode_next(from)?);
        }
        Ok(CompactRegister(Register { epoch, incarnation, sequence, synced_from, records }))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::flow::Addr;
    use proptest::prelude::*;

    use super::*;
    use crate::codec::decode;
    use crate::shard::tests::record;

    proptest! {
        #[test]
        fn compact_batch_round_trips(
            values in prop::collection::vec(
                (any::<[u8; 16]>(), any::<u16>(), prop::array::uniform5(prop_oneof![0..3u32, any::<u32>()])),
                0..6,
            )
        ) {
            let records = values.into_iter().map(|(client, port, numbers)| {
                let mut r = record(port % 1_000, port.into(), 0);
                r.key.src = Addr(client);
                [r.incarnation.isn, r.client.seq, r.client.ack, r.backend_seen.seq, r.backend_seen.ack] = numbers;
                r
            });
            let records = records.collect();
            let batch = Register { epoch: 1, incarnation: 2, sequence: 3, synced_from: None, records };
            prop_assert_eq!(decode(&batch.clone().into_frame()), Ok(CompactRegister(batch)));
        }
    }
}
