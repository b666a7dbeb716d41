//! Reads and writes the file that records which blocks of local ports may be in use.
//!
//! The file is one line of fixed length, which is overwritten in place. A disk writes a single sector atomically, and
//! the write needs no free space.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::ledger::Blocks;

/// Reads which blocks of local ports may still be in use at startup. `incarnation` is the current boot count. Returns
/// `None` if the file is missing, malformed or out of date.
pub fn read(path: &Path, incarnation: u64) -> Option<Blocks> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let word = |word: &str| u64::from_str_radix(word, 16).ok().filter(|_| word.len() == 16);
    match text.split_whitespace().map(word).collect::<Vec<_>>()[..] {
        _ if incarnation == 1 => Some([0; 2]),
        // Trust the file only if the current or the previous run of the daemon wrote it. An older file may be out of
        // date, because a release that does not maintain the file may have run since.
        [Some(writer), Some(tcp), Some(udp)] if writer >= incarnation - 1 => Some([tcp, udp]),
        _ => None,
    }
}

/// Records which blocks of local ports may be in use, and syncs the file to disk.
pub fn write(path: &Path, incarnation: u64, [tcp, udp]: Blocks) -> io::Result<()> {
    let mut file =
        File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let line = format!("{incarnation:016x} {tcp:016x} {udp:016x}\n");
    file.write_all(line.as_bytes())?;
    file.set_len(line.len() as u64)?;
    file.sync_all()
}

#[test]
fn file_of_release_0_5_0_is_read() {
    let dir = holdfast_node_fixture::released_data("d0382b31");
    assert_eq!(read(&dir.path().join("d1/local-ports"), 2), Some([0x000f_ffff_ffff_fffe; 2]));
}
