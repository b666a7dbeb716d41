//! Reads a driver's statistics through ethtool requests (linux/ethtool.h).
//!
//! Reading the statistics takes three requests: one for the number of counters, one for their names and one for their
//! values. The number of counters can change between the requests if the card is reconfigured (`ethtool -L`). Many
//! kernels then write the new number of entries, even if the caller's buffer is too small. Each buffer therefore ends
//! in an inaccessible guard page, and the result is discarded if the three replies disagree on the number of counters.
//!
//! Full transmit rings never close the fast lane. Their drops count as `xdp_unsent` if the driver reports them, as
//! `mlx4`, `mlx5`, `virtio_net` and `veth` do. Only `ethtool -S` shows drops of redirected packets.

use std::io;

use super::sys::GuardedBuffer;

const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSTATS: u32 = 0x1d;
const ETHTOOL_GSSET_INFO: u32 = 0x37;

/// The set of strings that names a driver's counters.
const ETH_SS_STATS: u32 = 1;
/// The length of each entry in an ethtool string set, in bytes.
const NAME_BYTES: usize = 32;
/// An upper limit on the number of strings in a set. No driver has this many counters.
const MAX_NAMES: u32 = 1 << 16;

/// Sends the ethtool request that is in the buffer, and overwrites the buffer with the reply.
pub(super) type Ethtool<'e> = dyn FnMut(&mut GuardedBuffer) -> io::Result<()> + 'e;

/// The numbers of `XDP_TX` frames that a driver has not sent. A number is `None` if the driver does not count it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UnsentFrames {
    /// The frames that the driver could not send at all.
    pub errors: Option<u64>,
    /// The frames that found the transmit ring full.
    pub overflows: Option<u64>,
}

impl UnsentFrames {
    /// Extracts the counts of unsent frames from a driver's statistics.
    fn of(counters: &[(String, u64)]) -> UnsentFrames {
        let sum = |part: &str| {
            let named = counters.iter().filter(|(name, _)| name.contains(part));
            // Some drivers list a total as well as per-queue counters. Use only the total in that case, to avoid
            // counting frames twice. The total is the counter whose name has no queue number.
            let is_total = |name: &str| !name.contains(|c: char| c.is_ascii_digit());
            let has_total = named.clone().any(|(name, _)| is_total(name));
            let summed = named.filter(|(name, _)| is_total(name) == has_total);
            summed.map(|(_, value)| *value).reduce(u64::wrapping_add)
        };
        // mlx4 and mlx5 call this counter `xdp_tx_full`, and virtio_net calls it `xdp_tx_drops`.
        let overflows = sum("xdp_tx_full").or_else(|| sum("xdp_tx_drops"));
        UnsentFrames { errors: sum("xdp_tx_err"), overflows }
    }
}

/// Sends a request with room for a body of `body` bytes. Returns the header of the reply, and its body.
pub(super) fn request(
    ethtool: &mut Ethtool<'_>,
    header: &[u32],
    body: usize,
) -> io::Result<(Vec<u32>, Vec<u8>)> {
    let header: Vec<u8> = header.iter().flat_map(|word| word.to_ne_bytes()).collect();
    let mut buffer = GuardedBuffer::new(header.len() + body)?;
    buffer.bytes()[..header.len()].copy_from_slice(&header);
    ethtool(&mut buffer)?;
    let (header, rest) = buffer.bytes().split_at(header.len());
    let words = header.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word));
    Ok((words.collect(), rest[..body].to_vec()))
}

/// Reads an ethtool string set. The result is empty if the driver has no such set, or is reconfigured during this call.
pub(super) fn names(ethtool: &mut Ethtool<'_>, set: u32) -> io::Result<Vec<String>> {
    // The request's words are the command, a reserved word, the mask of string sets (two words), and the size of the
    // set. The kernel leaves the size at 0 if the driver has no such set.
    let [a, b, c, d, e, f, g, h] = (1u64 << set).to_ne_bytes();
    let mask = [[a, b, c, d], [e, f, g, h]].map(u32::from_ne_bytes);
    let count = request(ethtool, &[ETHTOOL_GSSET_INFO, 0, mask[0], mask[1], 0], 0)?.0[4];
    if count == 0 || count > MAX_NAMES {
        return Ok(Vec::new());
    }
    let (header, names) =
        request(ethtool, &[ETHTOOL_GSTRINGS, set, count], count as usize * NAME_BYTES)?;
    let name = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned();
    Ok(if header[2] == count { names.chunks(NAME_BYTES).map(name).collect() } else { Vec::new() })
}

/// Reads the driver's counters of unsent `XDP_TX` frames. This takes several ethtool requests. If the driver is
/// reconfigured between them, the counters are unknown.
pub(super) fn unsent_frames(ethtool: &mut Ethtool<'_>) -> io::Result<UnsentFrames> {
    let names = names(ethtool, ETH_SS_STATS)?;
    if names.is_empty() {
        return Ok(UnsentFrames::default());
    }
    let count = names.len() as u32;
    let (header, values) =
        request(ethtool, &[ETHTOOL_GSTATS, count], names.len() * size_of::<u64>())?;
    if header[1] != count {
        return Ok(UnsentFrames::default());
    }
    let values = values.as_chunks().0.iter().map(|value| u64::from_ne_bytes(*value));
    Ok(UnsentFrames::of(&Vec::from_iter(names.into_iter().zip(values))))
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
        if copied as usize == reply.len() {
            Ok(())
        } else {
            Err(io::Error::from_raw_os_error(libc::EFAULT))
        }
    }

    /// Reads a mock driver that has `counts[i]` counters at request `i`. Every second counter reports 5 errors.
    fn reading(counts: [u32; 3]) -> io::Result<Option<u64>> {
        let mut counts = counts.into_iter();
        let unsent = unsent_frames(&mut |buffer| {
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
        });
        Ok(unsent?.errors)
    }

    #[test]
    fn each_unsent_frame_is_counted_once() {
        let unsent = |counters: &[(&str, u64)]| {
            let counters: Vec<_> =
                counters.iter().map(|(name, n)| (name.to_string(), *n)).collect();
            let UnsentFrames { errors, overflows } = UnsentFrames::of(&counters);
            (errors, overflows)
        };
        // mlx5's `tx_xdp_*` counters must be ignored, because they count redirected frames instead of `XDP_TX` frames.
        let mlx5 = [
            ("rx_xdp_tx_full", 7),
            ("rx_xdp_tx_err", 2),
            ("tx_xdp_full", 100),
            ("tx_xdp_err", 100),
            ("rx0_xdp_tx_full", 3),
            ("rx0_xdp_tx_err", 2),
            ("rx1_xdp_tx_full", 4),
        ];
        assert_eq!(unsent(&mlx5), (Some(2), Some(7)));
        let virtio = [("rx_xdp_drops", 100), ("tx_xdp_tx_drops", 5), ("tx0_xdp_tx_drops", 5)];
        assert_eq!(unsent(&virtio), (None, Some(5)));
        let older_virtio = [("tx_queue_0_xdp_tx_drops", 1), ("tx_queue_1_xdp_tx_drops", 2)];
        assert_eq!(unsent(&older_virtio), (None, Some(3)));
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
