//! Lists the receive offloads that an interface must not use, and turns them off or on (linux/ethtool.h). Offloads are
//! looked up by name, because their numbers differ between kernel releases.

use std::io;

use super::statistics::{Ethtool, names, request};

const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
/// The set of strings that names the offloads.
const ETH_SS_FEATURES: u32 = 4;
/// The number of offloads in one block of an ethtool feature request.
const BLOCK_BITS: usize = 32;

/// Offloads that interfere with forwarding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Offload {
    /// The card merges packets (LRO).
    Lro,
    /// List GRO: the kernel chains packets together, and each packet keeps its headers. The director would rewrite only
    /// the first packet of a chain.
    GroList,
    /// The card strips VLAN tags, which would make the frames of all VLANs look alike.
    VlanStripping,
    /// The kernel leaves checksums and segmentation to the card. The workers would receive packets without complete
    /// checksums or segmentation.
    TransmitChecksums,
}

impl Offload {
    /// The offloads to disable on a card with native XDP.
    pub(super) const AT_XDP: [Offload; 2] = [Offload::Lro, Offload::VlanStripping];

    /// The offloads to disable on an interface with the tc hook, and on its lower interfaces. Ordinary GRO can stay on.
    pub(super) const AT_TC: [Offload; 2] = [Offload::Lro, Offload::GroList];

    /// The offload's name in the kernel. `ethtool -K` accepts this name too.
    pub(super) fn name(self) -> &'static str {
        match self {
            Offload::Lro => "rx-lro",
            Offload::GroList => "rx-gro-list",
            Offload::VlanStripping => "rx-vlan-hw-parse",
            Offload::TransmitChecksums => "tx-checksum-ip-generic",
        }
    }

    /// Describes the problem that this offload causes while it is enabled.
    pub(super) fn harm(self) -> &'static str {
        match self {
            Offload::Lro | Offload::GroList => "merged packets are dropped",
            Offload::VlanStripping => "VLAN packets for a VIP are answered without their tag",
            Offload::TransmitChecksums => "packets with unfinished checksums are dropped",
        }
    }

    /// Finds the offload in ethtool's feature bitmap. Returns the number of 32-bit blocks, the index of the offload's
    /// block, and the offload's mask.
    fn locate(self, ethtool: &mut Ethtool<'_>) -> io::Result<(usize, usize, u32)> {
        let names = names(ethtool, ETH_SS_FEATURES)?;
        let bit = names.iter().position(|name| name == self.name());
        let bit = bit.ok_or(io::ErrorKind::Unsupported)?;
        Ok((names.len().div_ceil(BLOCK_BITS), bit / BLOCK_BITS, 1 << (bit % BLOCK_BITS)))
    }

    pub(super) fn is_on(self, ethtool: &mut Ethtool<'_>) -> io::Result<bool> {
        let (blocks, block, mask) = self.locate(ethtool)?;
        // The reply has four bit masks for each block of 32 offloads: available, requested, active and unchangeable.
        let mut words = vec![ETHTOOL_GFEATURES, blocks as u32];
        words.resize(2 + 4 * blocks, 0);
        Ok(request(ethtool, &words, 0)?.0[2 + 4 * block + 2] & mask != 0)
    }

    /// Enables or disables the offload.
    pub(super) fn set(self, ethtool: &mut Ethtool<'_>, on: bool) -> io::Result<()> {
        let (blocks, block, mask) = self.locate(ethtool)?;
        // A block has two words: the offloads to change, and their new states.
        let mut words = vec![ETHTOOL_SFEATURES, blocks as u32];
        words.resize(2 + 2 * blocks, 0);
        words[2 + 2 * block..][..2].copy_from_slice(&[mask, if on { mask } else { 0 }]);
        request(ethtool, &words, 0)?;
        // Read the setting back, because the kernel silently ignores a change that the device does not support.
        if self.is_on(ethtool)? == on {
            Ok(())
        } else {
            Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ethtool::{Request, control_socket};
    use super::super::sys::GuardedBuffer;
    use super::*;

    #[test]
    fn kernel_knows_every_offload_by_name() {
        let mut loopback = Request::new(&control_socket().unwrap(), "lo").unwrap();
        for offload in Offload::AT_XDP.into_iter().chain(Offload::AT_TC) {
            assert!(loopback.has(offload).is_ok(), "{offload:?}");
        }
    }

    /// The mock card has all of its 40 offloads enabled, and `rx-gro-list` is in the second block.
    #[test]
    fn tc_hook_leaves_gro_enabled() {
        let name = |bit| match bit {
            14 => "rx-gro",
            15 => "rx-lro",
            35 => "rx-gro-list",
            _ => "other",
        };
        let mut active = [u32::MAX; 2];
        let mut card = |buffer: &mut GuardedBuffer| {
            let words = buffer.bytes().as_chunks_mut::<4>().0;
            match u32::from_ne_bytes(words[0]) {
                ETHTOOL_GFEATURES => [words[4], words[8]] = active.map(u32::to_ne_bytes),
                ETHTOOL_SFEATURES => {
                    for (active, block) in active.iter_mut().zip(words[2..].chunks(2)) {
                        let [valid, requested] = [block[0], block[1]].map(u32::from_ne_bytes);
                        *active = *active & !valid | requested & valid;
                    }
                }
                _ if u32::from_ne_bytes(words[1]) == ETH_SS_FEATURES => {
                    let names: String = (0..40).map(|bit| format!("{:\0<32}", name(bit))).collect();
                    words[3..].as_flattened_mut()[..names.len()].copy_from_slice(names.as_bytes());
                }
                _ => words[4] = 40u32.to_ne_bytes(),
            }
            Ok(())
        };
        for o in Offload::AT_TC.iter() {
            o.set(&mut card, false).unwrap();
        }
        assert_eq!(active, [!(1 << 15), !(1 << 3)]);
    }
}
