//! Queues a driver's asynchronous disk writes. A *job* is one atomic write, and the writer returns a *report* when it
//! has finished a job.
//!
//! Every write for a driver's groups passes through this queue in FIFO order. Writes therefore reach the disk in the
//! order in which the driver issued them, and a crash loses only the most recent writes.

use std::collections::VecDeque;

use crate::storage::Batch;

/// Maximum number of outstanding jobs before new work has to wait.
pub const MAX_JOBS: usize = 1024;
/// Maximum number of outstanding bytes before new work has to wait.
const MAX_BYTES: usize = 64 << 20;

/// Identifies an item that a job writes. The job's report lists these items, so that the driver knows what is on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteItem {
    /// A raft-rs `Ready` of a group.
    Ready {
        /// The group.
        group: u16,
        /// The group's generation, which increases whenever the group is re-created.
        generation: u32,
        /// The number of the `Ready`.
        number: u64,
    },
    /// A checkpoint, which saves the state of a group's state machine as of a log entry.
    Checkpoint {
        /// The group.
        group: u16,
        /// The group's generation, which increases whenever the group is re-created.
        generation: u32,
        /// The last entry that the checkpoint covers.
        index: u64,
    },
}

/// One atomic write.
#[derive(Default)]
pub struct Job {
    /// The data to write.
    pub batch: Batch,
    /// Whether the write must be synced to disk before it is reported.
    pub sync: bool,
    /// The items in the batch.
    pub items: Vec<WriteItem>,
}

/// The outcome of a job.
pub struct Report {
    /// The items that the job contained.
    pub items: Vec<WriteItem>,
    /// The size of the job, in bytes.
    pub bytes: usize,
    /// The result of the write. After one error, all later reports are errors too.
    pub result: Result<(), String>,
}

/// The writer has terminated unexpectedly.
#[derive(Debug)]
pub struct WriterStopped;

/// Writes a driver's jobs in the order in which they were submitted, and reports their outcomes in the same order.
pub trait Writer: Send {
    /// Queues a job for writing.
    fn submit(&mut self, job: Job) -> Result<(), WriterStopped>;
    /// Returns the next report, if one is available.
    fn report(&mut self) -> Result<Option<Report>, WriterStopped>;
    /// Waits for the next report. Call it only while a job is outstanding.
    fn wait(&mut self) -> Result<Report, WriterStopped>;
}

/// A driver's handle to its writer.
pub struct Disk {
    writer: Box<dyn Writer>,
    /// Items that have been written and that the driver has not collected yet.
    written: VecDeque<WriteItem>,
    outstanding: usize,
    /// The number of jobs that have been reported so far.
    completed_jobs: u64,
    bytes: usize,
    failed: Option<String>,
}

impl Disk {
    /// Creates a queue whose jobs go to `writer`.
    pub fn new(writer: Box<dyn Writer>) -> Disk {
        let written = VecDeque::new();
        Disk { writer, written, outstanding: 0, completed_jobs: 0, bytes: 0, failed: None }
    }

    /// Queues a job. An error means that the disk or its writer has failed, and that nothing more will be written.
    pub fn submit(&mut self, job: Job) -> Result<(), String> {
        self.outstanding += 1;
        self.bytes += job.batch.bytes();
        self.writer.submit(job).map_err(|e| self.stop_reason(e))
    }

    /// Whether the queue is full, so that new work has to wait.
    pub fn is_full(&self) -> bool {
        self.outstanding >= MAX_JOBS || self.bytes >= MAX_BYTES
    }

    /// The sequence number of the oldest outstanding job. `None` if no job is outstanding.
    pub fn awaited_job(&self) -> Option<u64> {
        (self.outstanding > 0).then_some(self.completed_jobs)
    }

    /// Returns the next item that has been written, if there is one.
    pub fn next_written(&mut self) -> Result<Option<WriteItem>, String> {
        while self.written.is_empty() {
            match self.writer.report() {
                Ok(Some(report)) => self.record_report(report),
                Ok(None) => break,
                Err(e) => return Err(self.stop_reason(e)),
            }
        }
        match &self.failed {
            Some(reason) => Err(reason.clone()),
            None => Ok(self.written.pop_front()),
        }
    }

    /// Waits until all queued jobs have been written. Their items stay available to `next_written`.
    pub fn wait_idle(&mut self) -> Result<(), String> {
        while self.outstanding > 0 {
            match self.writer.wait() {
                Ok(report) => self.record_report(report),
                Err(e) => return Err(self.stop_reason(e)),
            }
        }
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Queues a synced write after all other jobs, and waits for it to complete.
    pub fn write_through(&mut self, batch: Batch) -> Result<(), String> {
        self.submit(Job { batch, sync: true, items: Vec::new() })?;
        self.wait_idle()
    }

    fn record_report(&mut self, report: Report) {
        self.outstanding -= 1;
        self.completed_jobs += 1;
        self.bytes -= report.bytes;
        match report.result {
            Ok(()) => self.written.extend(report.items),
            Err(reason) => {
                self.failed.get_or_insert(reason);
            }
        }
    }

    fn stop_reason(&self, _: WriterStopped) -> String {
        self.failed.clone().unwrap_or_else(|| "the storage thread has exited".to_owned())
    }
}
