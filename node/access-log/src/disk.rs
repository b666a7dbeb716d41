//! Keeps logs and other expendable files from filling a disk.

/// The space that stays free on a disk, unless a tenth of the disk is less.
const DISK_RESERVE: u64 = 1 << 30;

/// The number of bytes that can be written to a disk while `reserves` times its reserve stays free. A director on this
/// machine may keep its data on the same disk.
pub fn spare_bytes(disk: &nix::sys::statvfs::Statvfs, reserves: u64) -> u64 {
    let [size, free] = [disk.blocks(), disk.blocks_available()]
        .map(|blocks| blocks.saturating_mul(disk.fragment_size()));
    if size == 0 { u64::MAX } else { free.saturating_sub(reserves * DISK_RESERVE.min(size / 10)) }
}
