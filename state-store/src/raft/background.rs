//! Builds and loads large snapshots on temporary threads, so that the driver keeps running its groups.
//!
//! A sender encodes a frozen view of the state. While a recipient loads a snapshot, it leaves the snapshot pending in
//! raft-rs and processes no `Ready` for that group. The recipient therefore acknowledges nothing before the snapshot is
//! stored.

use std::thread::JoinHandle;
use std::time::Duration;

use super::driver::Driver;
use super::group::Group;
use super::image;
use super::log::PreparedSnapshot;
use super::machine::{Machine, Switch};
use crate::storage::{self, Batch, Database, Tag};

/// The maximum number of large snapshot images that a driver holds for followers. An image counts towards the limit
/// until its recipients have stored it.
const MAX_IMAGES: usize = 4;
/// The maximum number of snapshots that a driver loads at the same time.
const MAX_LOADS: usize = 2;
/// A new replica's records are written in batches of this size, so that other groups can write between the batches.
const WRITE_BYTES: usize = 1 << 20;

/// A thread that computes a value. Dropping the task joins the thread, because the thread may still be using the
/// database and the sink.
pub(super) struct Task<T>(Option<JoinHandle<T>>);

impl<T: Send + 'static> Task<T> {
    /// Returns `None` if no thread can be started. The driver then tries again later.
    pub(super) fn start(work: impl FnOnce() -> T + Send + 'static) -> Option<Task<T>> {
        let thread = std::thread::Builder::new().name("hf-snapshot".to_owned()).spawn(work);
        let thread = thread.inspect_err(|e| tracing::warn!(%e, "cannot start a snapshot's thread"));
        thread.ok().map(|thread| Task(Some(thread)))
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.as_ref().is_none_or(JoinHandle::is_finished)
    }

    pub(super) fn join(mut self) -> Result<T, String> {
        let value = self.0.take().and_then(|thread| thread.join().ok());
        value.ok_or_else(|| "internal error: a snapshot's thread has panicked".to_owned())
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            let _ = thread.join();
        }
    }
}

/// A loaded state, and the writes that are still needed to store its records.
pub(super) type Loaded<M> = Result<(Switch<M>, Batch), String>;

impl<M: Machine> Group<M> {
    /// Whether a large snapshot is being loaded or is waiting to be loaded.
    pub(super) fn has_large_snapshot(&self) -> bool {
        self.raw.snap().is_some_and(|snapshot| {
            image::count(&snapshot.data) > self.inline_records && self.machine.loader().is_some()
        })
    }

    /// Whether the group's next `Ready` has to wait for a snapshot to be loaded.
    pub(super) fn awaits_load(&self) -> bool {
        self.has_large_snapshot() && !self.loading.as_ref().is_some_and(Task::is_finished)
    }

    fn large_image(&self) -> Option<&PreparedSnapshot> {
        self.raw.store().prepared.as_ref().filter(|p| image::count(&p.image) > self.inline_records)
    }

    /// Sends a snapshot image once the background task has built it. Also frees a large image when no follower needs it
    /// any more.
    fn poll_image(&mut self, now: Duration) -> Result<(), String> {
        if let Some((to, task)) = self.building.take_if(|(_, task)| task.is_finished()) {
            let prepared = PreparedSnapshot { created_at: now, ..task.join()? };
            if self.is_leader() && self.raw.raft.prs().get(to).is_some() {
                self.raw.mut_store().prepared = Some(prepared);
                self.raw.raft.send_append(to);
            }
        }
        let is_delivered = self.large_image().is_some_and(|image| {
            let mut replicas = self.raw.raft.prs().iter();
            replicas.all(|(id, progress)| progress.matched >= image.index || !self.is_active(*id))
        });
        if is_delivered && self.transfers.is_empty() {
            self.raw.mut_store().prepared = None;
        }
        Ok(())
    }

    fn start_load(&self) -> Option<Task<Loaded<M>>> {
        let (image, load) = (self.raw.snap()?.data.clone(), self.machine.loader()?);
        let (db, group) = (self.db.clone(), self.replica_key.group);
        let is_new = self.raw.store().applied() == 0;
        Task::start(move || {
            let mut records = image::decode(&image).ok_or("the image is malformed")?;
            let switch = load(&records)?;
            // The database inserts sorted keys faster.
            records.sort_unstable();
            Ok((switch, replace_records(&db, group, &records, is_new)?))
        })
    }
}

/// Returns the writes that replace a group's records. For a new replica, this function writes most records directly to
/// the database. That is safe, because records are ignored until the replica has a checkpoint. For an existing replica,
/// all writes are returned as one atomic batch, so that a crash cannot leave its records half replaced.
fn replace_records(
    db: &Database,
    group: u16,
    records: &[(&[u8], &[u8])],
    is_new: bool,
) -> Result<Batch, String> {
    let mut batch = Batch::default();
    batch.delete_range(storage::key(group, Tag::Record, &[]), storage::end(group, Tag::Record));
    for (key, value) in records {
        batch.put(storage::key(group, Tag::Record, key), *value);
        if is_new && batch.bytes() >= WRITE_BYTES {
            // Sync each batch. Otherwise the driver's next sync would have to wait until all these records are on disk.
            db.write(&std::mem::take(&mut batch), true).map_err(|e| e.to_string())?;
        }
    }
    Ok(batch)
}

impl<M: Machine> Driver<M> {
    /// Whether a group may start to build a large snapshot image. If not, raft-rs repeats the request after the next
    /// heartbeat.
    pub(super) fn may_build_image(&self, at: usize) -> bool {
        let has_image =
            |group: &&Group<M>| group.building.is_some() || group.large_image().is_some();
        let group = &self.groups[at];
        group.building.is_none()
            && (has_image(&group) || self.groups.iter().filter(has_image).count() < MAX_IMAGES)
    }

    /// Collects the snapshot images that have been built, and starts loading received snapshots.
    pub(super) fn poll_background(&mut self, now: Duration) -> Result<(), String> {
        let tasks = self.groups.iter().filter_map(|group| group.loading.as_ref());
        let mut loads = tasks.filter(|task| !task.is_finished()).count();
        for group in self.groups.iter_mut().filter(|group| !group.is_halted()) {
            group.poll_image(now)?;
            if loads < MAX_LOADS && group.loading.is_none() && group.has_large_snapshot() {
                group.loading = group.start_load();
                loads += 1;
            }
        }
        Ok(())
    }
}
