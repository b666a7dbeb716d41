//! Keeps the blocks of local ports that may be in use in a file of the data directory.
//!
//! The file is one line of fixed length, which is overwritten in place. A disk writes a single sector atomically, and
//! the write needs no free space.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use holdfast_director::tables::ALL_BLOCKS;

use super::ledger::Blocks;

const NAME: &str = "local-ports";

/// The blocks that may be in use at the director's start with the number `incarnation`.
pub fn read(data_dir: &Path, incarnation: u64) -> Blocks {
    let text = std::fs::read_to_string(data_dir.join(NAME)).unwrap_or_default();
    let word = |word: &str| u64::from_str_radix(word, 16).ok().filter(|_| word.len() == 16);
    match text.split_whitespace().map(word).collect::<Vec<_>>()[..] {
        _ if incarnation == 1 => [0; 2],
        // A gap means that a release without this file may have run since.
        [Some(writer), Some(tcp), Some(udp)] if writer >= incarnation - 1 => [tcp, udp],
        _ => [ALL_BLOCKS; 2],
    }
}

/// Makes the blocks durable.
pub fn write(data_dir: &Path, incarnation: u64, [tcp, udp]: Blocks) -> io::Result<()> {
    let path = data_dir.join(NAME);
    let mut file =
        File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let line = format!("{incarnation:016x} {tcp:016x} {udp:016x}\n");
    file.write_all(line.as_bytes())?;
    file.set_len(line.len() as u64)?;
    file.sync_all()
}
