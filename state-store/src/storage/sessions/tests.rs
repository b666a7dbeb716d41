//! Tests the moves of the session database on a real tmpfs.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};

use super::*;

const VALUE_BYTES: usize = 16 << 10;

struct Machine {
    files: SessionFiles,
    data: PathBuf,
    memory: PathBuf,
}

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Runs a test with a tmpfs that only its threads see.
fn with_memory(mib: u32, test: impl FnOnce(&Machine) + Send) {
    if !holdfast_test_support::privileged() {
        return;
    }
    // RocksDB's shared threads keep the mount namespace in which they start, so the path leads through this thread.
    let dir = tempfile::tempdir().unwrap();
    drop(Database::open(&dir.path().join("first")).unwrap());
    let [data, point] = ["data", "memory"].map(|name| dir.path().join(name));
    fs::create_dir(&data).and_then(|()| fs::create_dir(&point)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            run(Command::new("mount").args(["--make-rprivate", "/"]));
            let size = format!("size={mib}m");
            run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&point));
            let memory = format!("/proc/{}/root{}", nix::unistd::gettid(), point.display()).into();
            test(&Machine { files: SessionFiles::of(&data), data, memory });
        });
    });
}

impl Machine {
    fn open(&self) -> Database {
        open(self.files.clone(), Some(&self.memory)).unwrap()
    }

    fn memory_is_empty(&self) -> bool {
        fs::read_dir(&self.memory).unwrap().count() == 0
    }

    /// Takes all free memory, as another program would.
    fn fill_memory(&self) {
        let mut file = fs::File::create(self.memory.join("filler")).unwrap();
        std::io::copy(&mut std::io::repeat(0), &mut file).unwrap_err();
    }
}

fn write(db: &Database, numbers: std::ops::Range<u32>) {
    for number in numbers {
        let mut batch = Batch::default();
        // Random values cannot be compressed.
        let mut value = vec![0; VALUE_BYTES];
        rand::fill(&mut value[..]);
        batch.put(number.to_be_bytes(), value);
        db.write(&batch, false).unwrap();
    }
}

#[track_caller]
fn assert_has(db: &Database, count: u32) {
    let keys = Vec::from_iter(db.range(&[], &[0xff]).map(|row| row.unwrap().0));
    assert_eq!(keys, Vec::from_iter((0..count).map(u32::to_be_bytes)));
}

#[test]
fn records_survive_upgrade_crash_and_orderly_reboot() {
    with_memory(256, |machine| {
        let path = machine.files.path();
        write(&Database::open(&path).unwrap(), 0..10);
        write(&machine.open(), 10..20);
        assert!(path.is_symlink() && machine.files.exist());
        assert_eq!(fs::read_dir(&machine.data).unwrap().count(), 1, "only the link is on the disk");
        // An earlier release opens the path directly.
        assert_has(&Database::open(&path).unwrap(), 20);
        write(&machine.open(), 20..30);
        machine.files.move_to_disk().unwrap();
        assert!(!path.is_symlink() && machine.memory_is_empty());
        assert_has(&Database::open(&path).unwrap(), 30);
    });
}

#[test]
fn lost_memory_leaves_no_outdated_copy() {
    with_memory(256, |machine| {
        write(&Database::open(&machine.files.path()).unwrap(), 0..10);
        write(&machine.open(), 10..20);
        fs::remove_dir_all(fs::read_link(machine.files.path()).unwrap()).unwrap();
        assert!(!machine.files.exist() && !machine.files.path().exists());
        machine.files.remove().unwrap();
        assert_has(&machine.open(), 0);
        machine.files.remove().unwrap();
        assert!(machine.memory_is_empty());
    });
}

#[test]
fn interrupted_moves_are_repeated() {
    with_memory(256, |machine| {
        let interrupt = || {
            fs::create_dir(machine.data.join("sessions.new")).unwrap();
            fs::write(machine.data.join("sessions.new/CURRENT"), "partial").unwrap();
        };
        interrupt();
        write(&machine.open(), 0..10);
        assert!(machine.files.are_in_memory());
        interrupt();
        machine.files.move_to_disk().unwrap();
        assert_has(&machine.open(), 10);
    });
}

#[test]
fn copied_directory_leaves_original_alone() {
    with_memory(256, |machine| {
        write(&machine.open(), 0..10);
        let dir = tempfile::tempdir().unwrap();
        let copy = SessionFiles::of(dir.path());
        symlink(fs::read_link(machine.files.path()).unwrap(), copy.path()).unwrap();
        assert!(!copy.exist());
        copy.remove().unwrap();
        assert_has(&machine.open(), 10);
    });
}

#[test]
fn folder_of_another_user_is_not_used() {
    with_memory(256, |machine| {
        write(&machine.open(), 0..10);
        let folder = fs::read_link(machine.files.path()).unwrap();
        std::os::unix::fs::chown(&folder, Some(65_534), None).unwrap();
        assert!(!machine.files.exist());
        machine.files.remove().unwrap();
        assert_has(&machine.open(), 0);
        assert!(!machine.files.path().is_symlink() && folder.exists());
    });
}

#[test]
fn small_memory_is_not_used() {
    with_memory(64, |machine| {
        write(&machine.open(), 0..10);
        assert!(machine.memory_is_empty());
        assert_has(&machine.open(), 10);
    });
}

#[test]
fn growing_database_moves_to_disk() {
    with_memory(130, |machine| {
        let db = machine.open();
        write(&db, 0..10);
        assert!(machine.files.are_in_memory());
        write(&db, 10..3_000);
        assert!(machine.memory_is_empty());
        assert_has(&db, 3_000);
    });
}

#[test]
fn write_to_full_memory_is_repeated_on_disk() {
    with_memory(130, |machine| {
        let db = machine.open();
        write(&db, 0..10);
        let mut rows = db.range(&[], &[0xff]);
        rows.next().unwrap().unwrap();
        machine.fill_memory();
        // The batch exceeds the space that RocksDB has reserved for its log.
        let mut batch = Batch::default();
        batch.put(10u32.to_be_bytes(), vec![7; 16 << 20]);
        db.write(&batch, false).unwrap();
        assert!(!machine.files.are_in_memory());
        assert_eq!(rows.map(Result::unwrap).count(), 10, "a reader continues after the move");
        drop(db);
        assert_has(&machine.open(), 11);
    });
}

#[test]
fn start_with_full_memory_keeps_records() {
    with_memory(130, |machine| {
        write(&machine.open(), 0..10);
        machine.fill_memory();
        assert_has(&machine.open(), 10);
        assert!(!machine.files.are_in_memory());
    });
}
