//! Reads a driver's statistics through ethtool requests (linux/ethtool.h).
//!
//! Reading the statistics takes three requests: one for the number of counters, one for their names and one for their
//! values. The number of counters can change between the requests if the card is reconfigured (`ethtool -L`). Many
//! kernels then write the new number of entries, even if the caller's buffer is too small. Each buffer therefore ends
//! in an inaccessible guard page, and the result is discarded if the three replies disagree on the number of counters.

use std::io;

use super::sys::GuardedBuffer;

const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSTATS: u32 = 0x1d;
const ETHTOOL_GSSET_INFO: u32 = 0x37;

/// The set of strings that names a driver's counters.
const ETH_SS_STATS: u32 = 1;
/// The length of a counter's name, in bytes.
const NAME_BYTES: usize = 32;
/// An upper limit on the number of counters. No driver has this many.
const MAX_COUNTERS: u32 = 1 << 16;

/// Sums the driver's `XDP_TX` error counters. Returns `None` if the driver has no such counter or was reconfigured
/// between the requests. The callback `ethtool` sends the request that is in the buffer and overwrites the buffer with
/// the reply.
pub(super) fn program_errors(
    mut ethtool: impl FnMut(&mut GuardedBuffer) -> io::Result<()>,
) -> io::Result<Option<u64>> {
    // Returns the header of the reply, and its body.
    let mut request = |header: &[u32], body: usize| -> io::Result<(Vec<u32>, Vec<u8>)> {
        let header: Vec<u8> = header.iter().flat_map(|word| word.to_ne_bytes()).collect();
        let mut buffer = GuardedBuffer::new(header.len() + body)?;
        buffer.bytes()[..header.len()].copy_from_slice(&header);
        ethtool(&mut buffer)?;
        let (header, rest) = buffer.bytes().split_at(header.len());
        let words = header.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word));
        Ok((words.collect(), rest[..body].to_vec()))
    };
    // The request's words are the command, a reserved word, the mask of string sets (two words), and the size of the
    // set. The kernel leaves the size at 0 if the driver has no such set.
    let [a, b, c, d, e, f, g, h] = (1u64 << ETH_SS_STATS).to_ne_bytes();
    let mask = [[a, b, c, d], [e, f, g, h]].map(u32::from_ne_bytes);
    let count = request(&[ETHTOOL_GSSET_INFO, 0, mask[0], mask[1], 0], 0)?.0[4];
    if count == 0 || count > MAX_COUNTERS {
        return Ok(None);
    }
    let entries = count as usize;
    let (names_header, names) =
        request(&[ETHTOOL_GSTRINGS, ETH_SS_STATS, count], entries * NAME_BYTES)?;
    let (values_header, values) = request(&[ETHTOOL_GSTATS, count], entries * size_of::<u64>())?;
    if names_header[2] != count || values_header[1] != count {
        return Ok(None);
    }
    let is_tx_error = |name: &[u8]| name.windows(10).any(|part| part == b"xdp_tx_err");
    let counters = names.chunks(NAME_BYTES).zip(values.as_chunks().0);
    let tx_errors = counters.filter(|(name, _)| is_tx_error(name));
    Ok(tx_errors.map(|(_, value)| u64::from_ne_bytes(*value)).reduce(u64::wrapping_add))
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};
    use std::os::fd::AsRawFd;

    use super::*;

    /// Makes the kernel copy a reply into the buffer without regard to the buffer's size, as the ioctl does.
    fn copy_to_user(buffer: &mut GuardedBuffer, reply: &[u8]) -> io::Result<()> {
        let mut file = tempfile::tempfile()?;
        file.write_all(reply)?;
        file.rewind()?;
        // SAFETY: the kernel stops at the guard page, which is the property under test.
        let copied = unsafe {
            libc::read(file.as_raw_fd(), buffer.bytes().as_mut_ptr().cast(), reply.len())
        };
        assert_eq!(copied as usize, reply.len().min(buffer.bytes().len()));
        match copied as usize == reply.len() {
            true => Ok(()),
            false => Err(io::Error::from_raw_os_error(libc::EFAULT)),
        }
    }

    /// Reads a mock driver that has `counts[i]` counters at request `i`. Every second counter reports 5 errors.
    fn reading(counts: [u32; 3]) -> io::Result<Option<u64>> {
        let mut counts = counts.into_iter();
        program_errors(|buffer| {
            let count = counts.next().unwrap();
            let command = u32::from_ne_bytes(*buffer.bytes().first_chunk().unwrap());
            let name =
                |n: u32| format!("{:\0<32}", ["rx_packets", "rx0_xdp_tx_errors"][n as usize % 2]);
            let (header, body): (usize, Vec<u8>) = match command {
                ETHTOOL_GSSET_INFO => (16, Vec::new()),
                ETHTOOL_GSTRINGS => (8, (0..count).flat_map(|n| name(n).into_bytes()).collect()),
                _ => (4, 5u64.to_ne_bytes().repeat(count as usize)),
            };
            let reply = [&buffer.bytes()[..header], &count.to_ne_bytes(), &body].concat();
            copy_to_user(buffer, &reply)
        })
    }

    #[test]
    fn error_counters_are_summed() {
        assert_eq!(reading([6; 3]).unwrap(), Some(15));
        assert_eq!(reading([1; 3]).unwrap(), None);
        assert_eq!(reading([0; 3]).unwrap(), None);
    }

    #[test]
    fn reading_during_reconfiguration_is_discarded() {
        for counts in [[6, 8, 8], [6, 6, 8], [6, 4, 4], [6, 6, 0]] {
            assert_eq!(reading(counts).unwrap(), None, "{counts:?}");
        }
    }

    #[test]
    fn oversized_reply_stops_at_the_guard_page() {
        for counts in [[6, 20_000, 20_000], [6, 6, 20_000]] {
            assert_eq!(reading(counts).unwrap_err().raw_os_error(), Some(libc::EFAULT));
        }
    }
}
