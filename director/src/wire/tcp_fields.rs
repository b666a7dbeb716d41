//! Edits the fields and options of a TCP header in place, and updates the checksum incrementally (RFC 1624).

use super::{Delta, checksum, tcp};

/// Offsets in the TCP header.
pub(crate) const SEQUENCE: usize = 4;
pub(crate) const ACKNOWLEDGEMENT: usize = 8;
pub(crate) const DATA_OFFSET: usize = 12;
pub(crate) const WINDOW: usize = 14;
pub(crate) const CHECKSUM: usize = 16;

/// The largest size of a segment's options, in bytes.
pub(crate) const MAX_OPTIONS: usize = 40;

/// The no-operation option, which serves as padding and replaces removed options.
pub(crate) const NO_OPERATION: u8 = 1;

/// The length of a segment's header, options included.
pub(crate) fn header_len(segment: &[u8]) -> Option<usize> {
    Some(usize::from(*segment.get(DATA_OFFSET)? >> 4) * 4)
}

pub(crate) fn update_checksum(segment: &mut [u8], change: Delta) -> Option<()> {
    let field: &mut [u8; 2] = segment.get_mut(CHECKSUM..)?.first_chunk_mut()?;
    *field = change.apply(u16::from_be_bytes(*field)).to_be_bytes();
    Some(())
}

/// Overwrites bytes of a segment. `position` must be even.
pub(crate) fn overwrite(segment: &mut [u8], position: usize, new: &[u8]) -> Option<()> {
    let old = segment.get_mut(position..position + new.len())?;
    let change = Delta::NONE.sums(checksum::sum(old), checksum::sum(new));
    old.copy_from_slice(new);
    update_checksum(segment, change)
}

/// Calls `visit` with the bytes of each option, including its kind and length. Returns `None` if the list is malformed.
pub(crate) fn each_option(mut rest: &mut [u8], mut visit: impl FnMut(&mut [u8])) -> Option<()> {
    while let [kind, ..] = rest {
        let len = match (*kind, rest.get(1)) {
            (0, _) => break,
            (NO_OPERATION, _) => 1,
            (_, Some(len @ 2..)) => usize::from(*len),
            _ => return None,
        };
        let (option, tail) = rest.split_at_mut_checked(len)?;
        visit(option);
        rest = tail;
    }
    Some(())
}

/// A copy of a segment's options, and their length.
pub(crate) fn copy_options(segment: &[u8]) -> Option<([u8; MAX_OPTIONS], usize)> {
    let bytes = segment.get(tcp::HEADER_LEN..header_len(segment)?)?;
    let mut copy = [0; MAX_OPTIONS];
    copy.get_mut(..bytes.len())?.copy_from_slice(bytes);
    Some((copy, bytes.len()))
}

/// Lets `change` edit each option in place. A malformed list is left unchanged and yields `None`.
pub(crate) fn edit_options(segment: &mut [u8], change: impl FnMut(&mut [u8])) -> Option<()> {
    let (mut new, len) = copy_options(segment)?;
    let new = new.get_mut(..len)?;
    each_option(new, change)?;
    overwrite(segment, tcp::HEADER_LEN, new)
}
