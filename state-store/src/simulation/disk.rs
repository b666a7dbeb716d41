//! Simulates a disk in memory. A Raft driver submits writes as jobs, and the simulation decides when they complete. A
//! crash loses data, as on a real disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::StoreError;
use crate::raft::{Disk, Job, Report, Writer, WriterStopped};
use crate::storage::{Backend, Batch, Database, Rows, Step};

type Content = BTreeMap<Vec<u8>, Vec<u8>>;

/// The disk of one database. Clones share the same disk, which outlives crashes of the process and of the machine.
#[derive(Clone, Default)]
pub struct SimulatedDisk {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    /// The content that a process reads.
    written: Content,
    /// The content that survives a machine crash.
    synced: Content,
    /// The batches that are written but not synced, in order.
    unsynced: VecDeque<Batch>,
    /// The error with which writes fail, if a fault is set.
    fault: Option<String>,
    /// Identifies the current process. Drivers of earlier processes are rejected.
    boot_count: u64,
    queue: VecDeque<Job>,
    reports: VecDeque<Report>,
    /// The error of an earlier job of this process. No job is written after one has failed.
    failed: Option<String>,
    waits: u64,
}

fn apply(content: &mut Content, batch: &Batch) {
    for step in batch.steps() {
        match step {
            Step::Put(key, value) => {
                content.insert(key.clone(), value.clone());
            }
            Step::Delete(key) => {
                content.remove(key);
            }
            Step::DeleteRange(from, to) if from < to => {
                let removed: Vec<Vec<u8>> =
                    content.range(from.clone()..to.clone()).map(|(key, _)| key.clone()).collect();
                for key in removed.iter() {
                    content.remove(key);
                }
            }
            Step::DeleteRange(..) => {}
        }
    }
}

impl Inner {
    fn write(&mut self, batch: Batch, sync: bool) -> Result<(), String> {
        if let Some(reason) = &self.fault {
            return Err(reason.clone());
        }
        apply(&mut self.written, &batch);
        self.unsynced.push_back(batch);
        if sync {
            self.sync(usize::MAX);
        }
        Ok(())
    }

    /// Makes the oldest unsynced batches durable.
    fn sync(&mut self, batches: usize) {
        let batches = batches.min(self.unsynced.len());
        for batch in self.unsynced.drain(..batches) {
            apply(&mut self.synced, &batch);
        }
    }

    fn write_next(&mut self) -> bool {
        let Some(Job { batch, sync, items }) = self.queue.pop_front() else { return false };
        let bytes = batch.bytes();
        let result = match self.failed.clone() {
            Some(reason) => Err(reason),
            None => self.write(batch, sync),
        };
        self.failed = result.clone().err();
        self.reports.push_back(Report { items, bytes, result });
        true
    }

    fn restart(&mut self) {
        self.boot_count += 1;
        self.queue.clear();
        self.reports.clear();
        self.failed = None;
    }
}

impl SimulatedDisk {
    /// Creates an empty disk.
    pub fn new() -> SimulatedDisk {
        SimulatedDisk::default()
    }

    /// The database on this disk, for [`super::Group::open`] and the functions that create a group.
    pub fn database(&self) -> Database {
        Database::with_backend(Arc::new(self.clone()))
    }

    /// Starts a new process, and returns the disk queue for its driver.
    pub fn start_process(&self) -> Disk {
        let boot_count = {
            let mut inner = self.inner.lock();
            inner.restart();
            inner.boot_count
        };
        Disk::new(Box::new(Queue { disk: self.clone(), boot_count }))
    }

    /// The number of the driver's jobs that are not written yet.
    pub fn outstanding(&self) -> usize {
        self.inner.lock().queue.len()
    }

    /// The size of the next job in bytes, and whether the job has to be synced.
    pub fn next_job(&self) -> Option<(usize, bool)> {
        self.inner.lock().queue.front().map(|job| (job.batch.bytes(), job.sync))
    }

    /// Writes the next job, or returns false if there is none. Poll the driver after a write.
    pub fn write_next(&self) -> bool {
        self.inner.lock().write_next()
    }

    /// Makes writes fail from now on, as on a full or broken disk. `None` clears the fault, but a driver that has seen
    /// an error has stopped already.
    pub fn fail(&self, reason: Option<&str>) {
        self.inner.lock().fault = reason.map(str::to_owned);
    }

    /// Simulates a process crash. Jobs that were not written are lost.
    pub fn crash_process(&self) {
        self.inner.lock().restart();
    }

    /// The number of batches that are written but not synced.
    pub fn unsynced(&self) -> usize {
        self.inner.lock().unsynced.len()
    }

    /// Simulates a machine crash. Of the unsynced batches, only the oldest `surviving` survive.
    pub fn crash_machine(&self, surviving: usize) {
        let mut inner = self.inner.lock();
        inner.restart();
        inner.sync(surviving);
        inner.unsynced.clear();
        inner.written = inner.synced.clone();
    }

    /// Replaces the disk with an empty one.
    pub fn replace(&self) {
        let mut inner = self.inner.lock();
        inner.restart();
        inner.unsynced.clear();
        inner.written.clear();
        inner.synced.clear();
        inner.fault = None;
    }

    /// Replaces the content with the synced content of another disk.
    pub fn copy_from(&self, other: &SimulatedDisk) {
        let (mut inner, content) = (self.inner.lock(), other.inner.lock().synced.clone());
        inner.unsynced.clear();
        (inner.written, inner.synced) = (content.clone(), content);
    }

    /// The number of times that the driver blocked until all its jobs were written, which it does for a snapshot or a
    /// configuration change. Such writes complete at once, so a caller that simulates a stalled disk must delay the
    /// driver by other means.
    pub fn waits(&self) -> u64 {
        self.inner.lock().waits
    }
}

impl Backend for SimulatedDisk {
    fn location(&self) -> String {
        "simulated disk".to_owned()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self.inner.lock().written.get(key).cloned())
    }

    fn write(&self, batch: &Batch, sync: bool) -> Result<(), StoreError> {
        let written = self.inner.lock().write(batch.clone(), sync);
        written.map_err(|cause| StoreError::Storage { location: self.location(), cause })
    }

    fn range(&self, from: &[u8], to: &[u8]) -> Rows<'_> {
        let inner = self.inner.lock();
        let rows: Vec<_> = if from < to {
            inner.written.range(from.to_vec()..to.to_vec()).collect()
        } else {
            Vec::new()
        };
        let rows: Vec<_> = rows.into_iter().map(|(k, v)| Ok((k.clone(), v.clone()))).collect();
        Box::new(rows.into_iter())
    }
}

/// The driver's handle for submitting jobs to the disk.
struct Queue {
    disk: SimulatedDisk,
    boot_count: u64,
}

impl Queue {
    /// Calls `action` with the disk, unless this queue's process has crashed.
    fn with_disk<T>(&self, action: impl FnOnce(&mut Inner) -> T) -> Result<T, WriterStopped> {
        let mut inner = self.disk.inner.lock();
        if inner.boot_count == self.boot_count {
            Ok(action(&mut inner))
        } else {
            Err(WriterStopped)
        }
    }
}

impl Writer for Queue {
    fn submit(&mut self, job: Job) -> Result<(), WriterStopped> {
        self.with_disk(|inner| inner.queue.push_back(job))
    }

    fn report(&mut self) -> Result<Option<Report>, WriterStopped> {
        self.with_disk(|inner| inner.reports.pop_front())
    }

    fn wait(&mut self) -> Result<Report, WriterStopped> {
        let report = self.with_disk(|inner| {
            inner.waits += 1;
            if inner.reports.is_empty() {
                inner.write_next();
            }
            inner.reports.pop_front()
        })?;
        report.ok_or(WriterStopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(key: u8, sync: bool) -> Job {
        let mut batch = Batch::default();
        batch.put(vec![key], vec![key]);
        Job { batch, sync, items: Vec::new() }
    }

    fn keys(disk: &SimulatedDisk) -> Vec<u8> {
        disk.database().range(&[0], &[255]).map(|row| row.unwrap().0[0]).collect()
    }

    #[test]
    fn crashes_lose_outstanding_or_unsynced_writes() {
        let disk = SimulatedDisk::new();
        let mut driver = disk.start_process();
        for (key, sync) in [(1, false), (2, true), (3, false), (4, false), (5, false)] {
            driver.submit(job(key, sync)).unwrap();
        }
        (0..4).for_each(|_| assert!(disk.write_next()));
        assert_eq!((keys(&disk), disk.outstanding(), disk.unsynced()), (vec![1, 2, 3, 4], 1, 2));
        disk.crash_process();
        driver.submit(job(6, true)).unwrap_err();
        assert_eq!((keys(&disk), disk.outstanding()), (vec![1, 2, 3, 4], 0));
        disk.crash_machine(1);
        assert_eq!(keys(&disk), [1, 2, 3]);
        disk.replace();
        assert_eq!(keys(&disk), [0_u8; 0]);
    }

    #[test]
    fn synced_write_completes_earlier_jobs_in_order() {
        let disk = SimulatedDisk::new();
        let mut driver = disk.start_process();
        driver.submit(job(1, false)).unwrap();
        let mut batch = Batch::default();
        batch.delete_range(vec![0], vec![2]);
        batch.put(vec![9], vec![9]);
        driver.write_through(batch).unwrap();
        assert_eq!((keys(&disk), disk.unsynced(), disk.waits()), (vec![9], 0, 2));
    }

    #[test]
    fn nothing_is_written_after_an_error() {
        let disk = SimulatedDisk::new();
        let mut driver = disk.start_process();
        disk.fail(Some("no space left"));
        driver.submit(job(1, false)).unwrap();
        disk.write_next();
        disk.fail(None);
        driver.submit(job(2, false)).unwrap();
        disk.write_next();
        assert!(driver.next_written().unwrap_err().contains("no space"));
        assert_eq!(keys(&disk), [0_u8; 0]);
    }
}
