//! Writes and reads a snapshot's image record by record.
//!
//! An image is encoded exactly like a [`MachineImage`] frame, so all releases can exchange snapshots. Unlike the codec,
//! this module avoids copying the whole set of records, and can read frames larger than [`codec::MAX_BODY_BYTES`].

use bytes::Bytes;

use crate::codec;
use crate::codec::disk::MachineImage;

/// The maximum size of an image. Even a full shard's image is smaller.
pub const MAX_IMAGE_BYTES: usize = u32::MAX as usize;

/// The offsets of the length field, the body and the first record. The body begins with the number of records.
const LENGTH_AT: usize = 4;
const BODY_AT: usize = 8;
const RECORDS_AT: usize = 16;

pub(super) fn encode(records: impl Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Bytes {
    let (mut image, mut count) = (codec::encode(&MachineImage::default()), 0u64);
    for (key, value) in records {
        count += 1;
        for field in [key, value] {
            image.extend_from_slice(&(field.len() as u64).to_le_bytes());
            image.extend_from_slice(&field);
        }
    }
    let length = (image.len() - BODY_AT) as u32;
    image[LENGTH_AT..BODY_AT].copy_from_slice(&length.to_le_bytes());
    image[BODY_AT..RECORDS_AT].copy_from_slice(&count.to_le_bytes());
    image.into()
}

/// The number of records according to an image's header, or 0 if the header is truncated.
pub(super) fn count(image: &[u8]) -> u64 {
    image.get(BODY_AT..).and_then(<[u8]>::first_chunk).map_or(0, |n| u64::from_le_bytes(*n))
}

/// Returns the keys and values, or `None` if the image is malformed.
pub(super) fn decode(image: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    if !codec::is::<MachineImage>(image) || codec::layout(image) != Some(1) {
        return None;
    }
    let mut rest = image.get(RECORDS_AT..)?;
    let mut field = || {
        let (length, tail) = rest.split_first_chunk()?;
        let (field, tail) = tail.split_at_checked(u64::from_le_bytes(*length).try_into().ok()?)?;
        rest = tail;
        Some(field)
    };
    let records: Option<_> = (0..count(image)).map(|_| Some((field()?, field()?))).collect();
    records.filter(|_| rest.is_empty())
}

#[cfg(test)]
mod tests {
    use holdfast_schema::cluster::DirectorId;
    use holdfast_schema::session::SessionChange;

    use super::*;
    use crate::shard::tests::{entry, key, record};
    use crate::shard::{MAX_SESSIONS, Shard};

    #[test]
    fn image_equals_the_frame_and_is_validated() {
        let records = vec![(vec![1], vec![2, 3]), (vec![4], vec![])];
        let image = encode(records.iter().cloned());
        assert_eq!(image, codec::encode(&MachineImage { records }));
        assert_eq!(decode(&image).unwrap(), [(&[1][..], &[2, 3][..]), (&[4], &[])]);
        assert!((0..image.len()).all(|length| decode(&image[..length]).is_none()));
        for at in 0..RECORDS_AT + 8 {
            let mut damaged = image.to_vec();
            damaged[at] ^= 3;
            assert_eq!(decode(&damaged), None, "byte {at}");
        }
    }

    #[test]
    fn full_shard_fits_into_an_image() {
        let mut shard = Shard::new();
        let hold = SessionChange::Hold { key: key(1), director: DirectorId(2), holds: true };
        shard.apply(&entry(0, vec![SessionChange::Create(record(1, 1, 0)), hold]), None).unwrap();
        assert!(encode(shard.freeze()).len() * MAX_SESSIONS < MAX_IMAGE_BYTES);
    }
}
