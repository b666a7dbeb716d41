//! Moves the files of the session database between the data directory and a memory file system.
//!
//! `sessions` in the data directory is either the database's folder or a symbolic link to a folder in memory. A move
//! copies the files and then exchanges the two atomically, so there is always exactly one valid copy. Earlier releases
//! follow the link, and take a dangling link for a lost database.
//!
//! The daemon copies the files to memory when it starts, and back at an orderly stop, before it records the clean
//! shutdown. The next daemon therefore finds the link and the folder in memory after a crash, and a folder on the disk
//! after an orderly stop or reboot. After a loss of power it finds a dangling link, and fetches the sessions under a
//! new replica ID.
//!
//! The database moves to the disk for the rest of the run if the tmpfs has too little room, or if a write fails. The
//! failed write is repeated there, so the session groups must still handle slow and failed writes. While the database
//! is in memory, serving does not reveal a full or read-only disk, so the daemon polls for both. A container's
//! `/dev/shm` ends with the container, so containers use a mount of the host's memory, or else the disk.
//!
//! A memfd would survive only under systemd, and RocksDB needs a directory. With only the write-ahead log in memory,
//! flushes would still write every session to the disk.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use crate::error::StoreError;
use crate::storage::storage_error;

/// The start of a memory folder's name.
const PREFIX: &str = "holdfast-sessions.";

/// The file in a memory folder that names the folder's data directory.
const OWNER_FILE: &str = "data-dir";

/// The space that the database leaves to other programs, in addition to the space for a compaction of all its files.
const RESERVE_BYTES: u64 = 64 << 20;

/// The location of a director's session database. The database must be closed while its files are moved or removed.
#[derive(Clone)]
pub struct SessionFiles {
    data_dir: PathBuf,
}

impl SessionFiles {
    /// The files that belong to a data directory.
    pub fn of(data_dir: &Path) -> SessionFiles {
        SessionFiles { data_dir: data_dir.to_owned() }
    }

    /// The path at which the database is opened, wherever its files are.
    pub fn path(&self) -> PathBuf {
        self.data_dir.join("sessions")
    }

    /// The path of the copy that is not valid, before or after an exchange.
    fn spare_path(&self) -> PathBuf {
        self.data_dir.join("sessions.new")
    }

    /// Whether the database has survived.
    pub fn exist(&self) -> bool {
        let path = self.path();
        let has_memory_name = |name: &OsStr| name.as_bytes().starts_with(PREFIX.as_bytes());
        if fs::read_link(&path).is_ok_and(|to| to.file_name().is_some_and(has_memory_name)) {
            self.are_in_memory() && path.join("CURRENT").exists()
        } else {
            // This includes an operator's link to another disk.
            path.exists()
        }
    }

    /// Whether the files are in memory.
    pub fn are_in_memory(&self) -> bool {
        self.memory_folder(&self.path()).is_some()
    }

    /// The target of a link, if that folder belongs to this data directory. The link in a copy of the data directory
    /// points to the original's folder, and any user can create a folder of the same name after a reboot.
    fn memory_folder(&self, link: &Path) -> Option<PathBuf> {
        let folder = fs::read_link(link).ok().filter(|folder| is_own_folder(folder))?;
        let owner = fs::read(folder.join(OWNER_FILE)).ok()?;
        (owner == self.data_dir.as_os_str().as_bytes()).then_some(folder)
    }

    /// Whether the memory file system that holds the files can continue to do so.
    pub fn have_room(&self) -> bool {
        let path = self.path();
        size(&path).and_then(|size| require_memory(&path, size + RESERVE_BYTES)).is_ok()
    }

    /// Moves the files from the disk to a folder in `memory_dir`. After an error, they are whole in one of the places.
    pub fn move_to_memory(&self, memory_dir: &Path) -> io::Result<()> {
        let (path, spare) = (self.path(), self.spare_path());
        self.remove_entry(&spare)?;
        fs::create_dir_all(&path)?;
        // No other data directory has these numbers, so a folder with this name is the remainder of an earlier run.
        let id = self.data_dir.metadata()?;
        let folder = memory_dir.join(format!("{PREFIX}{:x}-{:x}", id.dev(), id.ino()));
        remove_own_folder(&folder)?;
        require_memory(memory_dir, 2 * (size(&path)? + RESERVE_BYTES))?;
        DirBuilder::new().mode(0o700).create(&folder)?;
        let copied = fs::write(folder.join(OWNER_FILE), self.data_dir.as_os_str().as_bytes())
            .and_then(|()| copy_files(&path, &folder))
            .and_then(|()| symlink(&folder, &spare));
        if copied.is_err() {
            remove_own_folder(&folder)?;
        }
        self.adopt_copy(copied)
    }

    /// Moves the files to the disk and syncs them, if they are in memory.
    pub fn move_to_disk(&self) -> Result<(), StoreError> {
        let (path, spare) = (self.path(), self.spare_path());
        let Some(folder) = self.memory_folder(&path) else { return Ok(()) };
        let copied = self
            .remove_entry(&spare)
            .and_then(|()| fs::create_dir(&spare))
            .and_then(|()| copy_files(&folder, &spare));
        self.adopt_copy(copied).map_err(|e| storage_error(path.display(), e))
    }

    /// Makes a complete copy the valid one, and removes whichever copy is then not valid.
    fn adopt_copy(&self, copied: io::Result<()>) -> io::Result<()> {
        let (path, spare, flags) = (self.path(), self.spare_path(), RenameFlags::RENAME_EXCHANGE);
        let exchanged =
            copied.and_then(|()| Ok(renameat2(AT_FDCWD, &spare, AT_FDCWD, &path, flags)?));
        if exchanged.is_ok() {
            // Otherwise the old copy could become valid again when a failed file system is mounted again.
            File::open(&self.data_dir)?.sync_all()?;
        }
        exchanged.and(self.remove_entry(&spare))
    }

    /// Deletes the database.
    pub fn remove(&self) -> Result<(), StoreError> {
        self.remove_entry(&self.spare_path())
            .and_then(|()| self.remove_entry(&self.path()))
            .map_err(|e| storage_error(self.path().display(), e))
    }

    /// Deletes the folder in memory, even if the data directory was mounted at another path when it was in use.
    pub fn purge_memory(&self) -> io::Result<()> {
        match fs::read_link(self.path()) {
            Ok(folder) if folder.join(OWNER_FILE).exists() => remove_own_folder(&folder),
            _ => Ok(()),
        }
    }

    /// Deletes a folder, or a link together with its folder in memory.
    fn remove_entry(&self, path: &Path) -> io::Result<()> {
        let folder = self.memory_folder(path);
        match fs::remove_dir_all(path) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => folder.map_or(Ok(()), fs::remove_dir_all),
        }
    }
}

/// Whether a path is a folder of this user, and not a link to one.
fn is_own_folder(path: &Path) -> bool {
    let user = nix::unistd::geteuid().as_raw();
    path.symlink_metadata().is_ok_and(|entry| entry.is_dir() && entry.uid() == user)
}

fn remove_own_folder(path: &Path) -> io::Result<()> {
    if is_own_folder(path) { fs::remove_dir_all(path) } else { Ok(()) }
}

/// Fails unless `path` is on a memory file system with this much free space.
fn require_memory(path: &Path, bytes: u64) -> io::Result<()> {
    let stat = statfs(path)?;
    if stat.filesystem_type() != TMPFS_MAGIC {
        return Err(io::Error::other("it is not a tmpfs"));
    }
    let free = stat.blocks_available().saturating_mul(stat.block_size() as u64);
    if free < bytes {
        let message = format!("it has {} MiB free, but {} MiB are needed", free >> 20, bytes >> 20);
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// The total size of a folder's files. An open database may delete some of them meanwhile.
fn size(folder: &Path) -> io::Result<u64> {
    Ok(fs::read_dir(folder)?.flatten().flat_map(|file| file.metadata()).map(|m| m.len()).sum())
}

/// Copies the database's files, and syncs the copies.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    let mut copies = Vec::new();
    for file in fs::read_dir(from)? {
        let name = file?.file_name();
        if name != OWNER_FILE {
            fs::copy(from.join(&name), to.join(&name))?;
            copies.push(to.join(name));
        }
    }
    // Sync last, so that the file system can commit all files together.
    for path in copies.iter().map(PathBuf::as_path).chain([to]) {
        File::open(path)?.sync_all()?;
    }
    Ok(())
}
