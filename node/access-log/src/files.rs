//! Appends lines to a file for each listener and hour, and deletes old files.
//!
//! A file has a path such as `/var/log/holdfast-proxy/web/2026-03-01T09.log`. Files expire even if their listener has
//! been removed, but renamed files are not deleted. When space runs out and only the current hour is left, lines are
//! dropped. During an upgrade of a proxy, two processes append to a file, so lines can be out of order.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::statvfs;
use time::OffsetDateTime;

use super::writer::Sink;
use crate::disk::spare_bytes;

/// The file that stores a directory's retention in days, so that the logs of a removed listener expire too.
const DAYS_FILE: &str = ".days";

pub(super) struct Files {
    directory: PathBuf,
    days: BTreeMap<String, u16>,
    max_bytes: u64,
    /// The number of bytes that can be appended before the files must be measured again.
    room: u64,
    /// Measures how much the logs in a directory may grow.
    spare: fn(&Path) -> u64,
    /// The number of bytes that were deleted to keep the disk's reserve, and have not been written again.
    freed: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Log {
    name: String,
    path: PathBuf,
    size: u64,
}

/// Logs leave twice the reserve, so that a proxy can still buffer request bodies on the same disk.
fn spare_on_disk(directory: &Path) -> u64 {
    // The first write creates the directory.
    let disk = directory.ancestors().find_map(|path| statvfs(path).ok());
    disk.map_or(u64::MAX, |disk| spare_bytes(&disk, 2))
}

/// Deletes files until `bytes` bytes are freed, and returns the number freed. The files of the current hour are kept.
fn delete_oldest(logs: BTreeSet<Log>, bytes: u64, hour: u64) -> u64 {
    let current = file_name(hour);
    let mut freed = 0;
    for log in logs {
        if freed < bytes && log.name < current && fs::remove_file(log.path).is_ok() {
            freed += log.size;
        }
    }
    freed
}

impl Files {
    pub fn new(directory: PathBuf) -> Files {
        Files {
            directory,
            days: BTreeMap::new(),
            max_bytes: u64::MAX,
            room: 0,
            spare: spare_on_disk,
            freed: 0,
        }
    }

    /// Limits the total size of all listeners' files.
    pub fn limited_to(self, max_bytes: u64) -> Files {
        Files { max_bytes, ..self }
    }

    /// Lists the files of all listeners, oldest first.
    fn logs(&self) -> BTreeSet<Log> {
        let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
        let files = entries(&self.directory).flat_map(|listener| entries(&listener.path()));
        BTreeSet::from_iter(files.filter_map(|file| {
            let name = file.file_name().into_string().ok().filter(|name| is_log(name))?;
            Some(Log { name, path: file.path(), size: file.metadata().ok()?.len() })
        }))
    }

    /// Deletes the oldest log files until another `bytes` bytes fit within the size limit.
    fn keep_limit(&mut self, bytes: u64, hour: u64) -> io::Result<()> {
        if bytes > self.room {
            let logs = self.logs();
            let used: u64 = logs.iter().map(|log| log.size).sum();
            let freed = delete_oldest(logs, (used + bytes).saturating_sub(self.max_bytes), hour);
            self.room = self.max_bytes.saturating_sub(used - freed);
        }
        self.room = self
            .room
            .checked_sub(bytes)
            .ok_or_else(|| io::Error::other("this hour's files have reached --log-limit"))?;
        Ok(())
    }

    /// Keeps the logs from growing into the disk's reserve: new lines then replace the oldest ones. No more is deleted
    /// than is written, so that another program that fills the disk does not erase the logs.
    fn keep_reserve(&mut self, bytes: u64, hour: u64) -> io::Result<()> {
        if bytes <= (self.spare)(&self.directory) {
            self.freed = 0;
            return Ok(());
        }
        if bytes > self.freed {
            self.freed += delete_oldest(self.logs(), bytes - self.freed, hour);
        }
        self.freed = self
            .freed
            .checked_sub(bytes)
            .ok_or_else(|| io::Error::other("the disk is nearly full"))?;
        Ok(())
    }

    /// Files are opened for each write, so an operator can delete or move them at any time.
    fn open(&self, listener: &str, path: &Path) -> io::Result<File> {
        if listener.starts_with('.') || listener.contains('/') {
            return Err(io::Error::other("the listener's name is not a valid file name"));
        }
        let open =
            || OpenOptions::new().read(true).append(true).create(true).mode(0o640).open(path);
        match open() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let directory = self.directory.join(listener);
                DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
                self.store_days(listener);
                open()
            }
            result => result,
        }
    }

    /// Saves the number of days for which a listener's logs are kept. Errors are ignored: the saved value is needed
    /// only after a restart, and each cleanup of old logs saves it again.
    fn store_days(&self, listener: &str) {
        if let Some(days) = self.days.get(listener) {
            let _ = fs::write(self.directory.join(listener).join(DAYS_FILE), format!("{days}\n"));
        }
    }

    fn expire_listener(&self, listener: &str, hour: u64) {
        let directory = self.directory.join(listener);
        let stored = || fs::read_to_string(directory.join(DAYS_FILE)).ok()?.trim().parse().ok();
        let Some(days) = self.days.get(listener).copied().or_else(stored) else { return };
        // File names sort by time.
        let oldest = file_name(hour.saturating_sub(24 * u64::from(days)));
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(|name| is_log(name) && name < oldest.as_str())
                && let Err(error) = fs::remove_file(entry.path())
                && error.kind() != ErrorKind::NotFound
            {
                tracing::warn!("cannot delete {}: {error}", entry.path().display());
            }
        }
        self.store_days(listener);
    }
}

impl Sink for Files {
    fn append(&mut self, listener: &str, hour: u64, lines: &mut &[u8]) -> io::Result<()> {
        self.keep_limit(lines.len() as u64, hour)?;
        self.keep_reserve(lines.len() as u64, hour)?;
        let path = self.directory.join(listener).join(file_name(hour));
        self.open(listener, &path)
            .and_then(|file| append_lines(file, lines, File::write_all))
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn set_retention(&mut self, listener: &str, days: u16, hour: u64) {
        if self.days.insert(listener.to_owned(), days) != Some(days) {
            self.expire_listener(listener, hour);
        }
    }

    fn expire(&mut self, hour: u64) {
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            if let Some(listener) = entry.file_name().to_str() {
                self.expire_listener(listener, hour);
            }
        }
    }
}

/// Appends lines, and leaves no partial line if the disk fills up. The file lock is needed during an upgrade, when two
/// processes write to the file.
fn append_lines(
    file: File,
    lines: &mut &[u8],
    write: impl FnOnce(&mut File, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut file = Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
    let mut start = file.metadata()?.len();
    // A power failure can leave a partial line.
    let mut last = *b"\n";
    if start > 0 && file.read_at(&mut last, start - 1)? == 1 && last != *b"\n" {
        file.write_all(b"\n")?;
        start += 1;
    }
    if let Err(error) = write(&mut file, lines) {
        let written = (file.metadata()?.len().saturating_sub(start) as usize).min(lines.len());
        let whole = lines[..written].iter().rposition(|byte| *byte == b'\n').map_or(0, |i| i + 1);
        *lines = &lines[whole..];
        if whole < written {
            file.set_len(start + whole as u64)?;
        }
        return Err(error);
    }
    *lines = &[];
    Ok(())
}

/// Returns a name such as `2026-03-01T09.log`, in UTC.
fn file_name(hour: u64) -> String {
    let time = OffsetDateTime::UNIX_EPOCH + std::time::Duration::from_secs(hour * 3600);
    format!("{}T{:02}.log", time.date(), time.hour())
}

fn is_log(name: &str) -> bool {
    name.bytes().map(|b| if b.is_ascii_digit() { b'0' } else { b }).eq(*b"0000-00-00T00.log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_write_leaves_only_whole_lines() {
        let log = tempfile::NamedTempFile::new().unwrap();
        fs::write(&log, "torn").unwrap();
        let file = OpenOptions::new().read(true).append(true).open(&log).unwrap();
        let mut lines = &b"one\ntwo\nthree\n"[..];
        let result = append_lines(file, &mut lines, |file, bytes| {
            file.write_all(&bytes[..6])?;
            Err(ErrorKind::StorageFull.into())
        });
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(fs::read_to_string(&log).unwrap(), "torn\none\n");
        assert_eq!(lines, b"two\nthree\n");
    }

    #[test]
    fn logs_do_not_grow_into_the_reserve() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = Files::new(directory.path().into());
        let append = |files: &mut Files, hour, mut lines: &[u8]| {
            let is_written = files.append("web", hour, &mut lines).is_ok();
            (is_written, Vec::from_iter(files.logs().iter().map(|log| log.size)))
        };
        files.spare = |_| u64::MAX;
        append(&mut files, 0, b"a\nb\n");
        append(&mut files, 1, b"c\n");
        // Another program has filled the disk.
        files.spare = |_| 0;
        assert_eq!(append(&mut files, 2, b"d\n"), (true, vec![2, 2]));
        assert_eq!(append(&mut files, 2, b"e\n"), (true, vec![2, 4]));
        assert_eq!(append(&mut files, 2, b"f\n"), (true, vec![6]));
        assert_eq!(append(&mut files, 2, b"g\n"), (false, vec![6]));
        files.spare = |_| 2;
        assert_eq!(append(&mut files, 2, b"g\n"), (true, vec![8]));
    }
}
