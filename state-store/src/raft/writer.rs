//! Performs a Raft driver's writes on a separate thread, so that a slow disk does not delay heartbeats.
//!
//! The thread reports completed writes on a dedicated channel. That channel cannot fill up, because it holds at most
//! one report per outstanding job.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::disk::{Disk, Job, Report, Writer, WriterStopped};
use super::driver::Input;
use crate::metrics::{Metrics, count};
use crate::storage::{Batch, Database};

/// Maximum number of jobs that share one fsync.
const JOBS_PER_SYNC: usize = 64;
/// A write that takes longer than this is logged as a warning.
const SLOW_WRITE: Duration = Duration::from_millis(200);

/// Starts a storage thread. The thread wakes the driver through `driver` when writes have completed.
pub fn start(
    name: &'static str,
    db: Database,
    metrics: Arc<Metrics>,
    driver: SyncSender<Input>,
) -> std::io::Result<Disk> {
    let (jobs, queue) = channel();
    let (to_driver, reports) = channel();
    let notified = Arc::new(AtomicBool::new(false));
    let end =
        ThreadEnd { name, db, metrics, driver, reports: to_driver, notified: notified.clone() };
    let thread = std::thread::Builder::new()
        .name(format!("{name}-disk"))
        .spawn(move || end.write_all(&queue))?;
    Ok(Disk::new(Box::new(DriverEnd { jobs: Some(jobs), reports, notified, thread: Some(thread) })))
}

struct DriverEnd {
    jobs: Option<Sender<Job>>,
    reports: Receiver<Report>,
    notified: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Writer for DriverEnd {
    fn submit(&mut self, job: Job) -> Result<(), WriterStopped> {
        let sent = self.jobs.as_ref().is_some_and(|jobs| jobs.send(job).is_ok());
        if sent { Ok(()) } else { Err(WriterStopped) }
    }

    fn report(&mut self) -> Result<Option<Report>, WriterStopped> {
        // Clear the flag so that later reports wake the driver again. Use `swap`, because a plain store could be
        // reordered after the `try_recv` below. A report that arrived between the two would then not wake the driver.
        self.notified.swap(false, Ordering::AcqRel);
        match self.reports.try_recv() {
            Ok(report) => Ok(Some(report)),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => Err(WriterStopped),
        }
    }

    fn wait(&mut self) -> Result<Report, WriterStopped> {
        self.reports.recv().map_err(|_| WriterStopped)
    }
}

impl Drop for DriverEnd {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // Ignore a panic of the storage thread, because such a panic has already made the driver stop.
            let _ = thread.join();
        }
    }
}

struct ThreadEnd {
    name: &'static str,
    db: Database,
    metrics: Arc<Metrics>,
    driver: SyncSender<Input>,
    reports: Sender<Report>,
    notified: Arc<AtomicBool>,
}

impl ThreadEnd {
    fn write_all(&self, queue: &Receiver<Job>) {
        let mut failed = None;
        while let Ok(first) = queue.recv() {
            let mut run = vec![first];
            while run.len() < JOBS_PER_SYNC
                && let Ok(next) = queue.try_recv()
            {
                run.push(next);
            }
            self.write_run(run, &mut failed);
        }
    }

    /// Writes a sequence of queued jobs. If any job must be synced, only the last write is synced, and all jobs are
    /// reported after that write. One fsync covers all the jobs, because RocksDB syncs its whole write-ahead log.
    fn write_run(&self, run: Vec<Job>, failed: &mut Option<String>) {
        let sync = run.iter().any(|job| job.sync);
        let last = run.len() - 1;
        let mut done = Vec::new();
        for (at, job) in run.into_iter().enumerate() {
            let bytes = job.batch.bytes();
            // After an error nothing more is written, so the disk holds a prefix of the submitted writes.
            if failed.is_none() {
                *failed = self.write(&job.batch, sync && at == last).err();
            }
            done.push(Report { items: job.items, bytes, result: Ok(()) });
            if !sync || at == last {
                for mut report in done.drain(..) {
                    report.result = failed.clone().map_or(Ok(()), Err);
                    // If the driver is gone, the report is not needed.
                    let _ = self.reports.send(report);
                }
                self.wake();
            }
        }
    }

    fn write(&self, batch: &Batch, sync: bool) -> Result<(), String> {
        let started = Instant::now();
        self.db.write(batch, sync).map_err(|e| e.to_string())?;
        let took = started.elapsed();
        if sync {
            count(&self.metrics.synced_writes);
        }
        if took > SLOW_WRITE {
            count(&self.metrics.slow_writes);
            let took_ms = took.as_millis() as u64;
            tracing::warn!(driver = self.name, took_ms, sync, "the disk is slow");
        }
        Ok(())
    }

    fn wake(&self) {
        if !self.notified.swap(true, Ordering::AcqRel) {
            // A failed send is harmless. A driver with a full queue is already awake, and checks for reports regularly.
            let _ = self.driver.try_send(Input::Written);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;
    use crate::raft::disk::{MAX_JOBS, WriteItem};
    use crate::storage::gate::Gate;

    fn job(key: &[u8], sync: bool, number: u64) -> Job {
        let mut batch = Batch::default();
        batch.put(key, b"value");
        Job { batch, sync, items: vec![WriteItem::Ready { group: 1, generation: 1, number }] }
    }

    fn start(driver: SyncSender<Input>) -> (tempfile::TempDir, Database, Arc<Metrics>, Disk) {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::open(dir.path()).unwrap();
        let metrics = Arc::new(Metrics::default());
        let disk = super::start("test", db.clone(), metrics.clone(), driver).unwrap();
        (dir, db, metrics, disk)
    }

    #[test]
    fn full_driver_queue_does_not_block_reports() {
        let (driver, _queue) = sync_channel(1);
        driver.send(Input::SinkAttached).unwrap();
        let (_dir, _db, _metrics, mut disk) = start(driver);
        for number in 1..100 {
            disk.submit(job(b"k", false, number)).unwrap();
        }
        disk.wait_idle().unwrap();
        for expected in 1..100 {
            let item = disk.next_written().unwrap().unwrap();
            assert!(matches!(item, WriteItem::Ready { number, .. } if number == expected));
        }
        assert_eq!(disk.next_written().unwrap(), None);
    }

    #[test]
    fn queued_jobs_share_one_fsync() {
        let (driver, queue) = sync_channel(16);
        let (_dir, db, metrics, mut disk) = start(driver);
        db.gate.set(Gate::Stalled);
        for number in 1..=50 {
            disk.submit(job(b"k", true, number)).unwrap();
        }
        assert_eq!(
            disk.next_written().unwrap(),
            None,
            "no job may be reported before it is written"
        );
        db.gate.set(Gate::Open);
        disk.wait_idle().unwrap();
        let syncs = metrics.synced_writes.load(Ordering::Relaxed);
        assert!(syncs <= 2, "expected one sync for the first job and one for the rest: {syncs}");
        let woken = queue.recv_timeout(Duration::from_secs(10));
        assert!(matches!(woken, Ok(Input::Written)), "the storage thread must wake the driver");
    }

    #[test]
    fn nothing_is_written_after_an_error() {
        let (driver, _queue) = sync_channel(16);
        let (_dir, db, _metrics, mut disk) = start(driver);
        db.gate.set(Gate::Broken);
        disk.submit(job(b"one", false, 1)).unwrap();
        disk.wait_idle().unwrap_err();
        db.gate.set(Gate::Open);
        disk.submit(job(b"two", true, 2)).unwrap();
        disk.wait_idle().unwrap_err();
        disk.next_written().unwrap_err();
        assert_eq!((db.get(b"one").unwrap(), db.get(b"two").unwrap()), (None, None));
    }

    #[test]
    fn outstanding_jobs_are_limited() {
        let (driver, _queue) = sync_channel(16);
        let (_dir, db, _metrics, mut disk) = start(driver);
        db.gate.set(Gate::Stalled);
        let mut number = 0;
        while !disk.is_full() {
            number += 1;
            disk.submit(job(b"k", false, number)).unwrap();
        }
        assert_eq!(number as usize, MAX_JOBS);
        assert_eq!(disk.awaited_job(), Some(0));
        db.gate.set(Gate::Open);
        disk.wait_idle().unwrap();
        assert!(!disk.is_full() && disk.awaited_job().is_none());
    }
}
