//! Passes lines from the threads that format them to a thread that writes them.
//!
//! Each destination has a queue of 16 MiB, which is flushed every 50 ms. Queued lines are lost if the process is
//! killed. If the queue is full or a write fails, whole lines are dropped and counted. Logging resumes by itself.

use std::collections::BTreeMap;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::{DropCounter, LogDrop, unix_time};

/// The maximum number of bytes queued for one writer, summed over all listeners.
pub(super) const QUEUE_BYTES: usize = 16 << 20;

/// The size at which a queue begins another chunk.
const CHUNK_BYTES: usize = 64 << 10;

/// How long a writer collects lines, so that a busy listener costs few system calls.
const BATCH_TIME: Duration = Duration::from_millis(50);

const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A destination of lines. Hours are counted from the Unix epoch.
pub(super) trait Sink: Send + 'static {
    /// Writes whole lines, and advances `lines` past those that were written.
    fn append(&mut self, listener: &str, hour: u64, lines: &mut &[u8]) -> io::Result<()>;

    /// Sets the number of days for which a listener's lines are kept.
    fn set_retention(&mut self, _listener: &str, _days: u16, _hour: u64) {}

    /// Deletes the lines that are older than their listener's retention.
    fn expire(&mut self, _hour: u64) {}
}

struct Chunk {
    hour: u64,
    lines: Vec<u8>,
}

/// The lines of one listener that wait for a writer.
pub(super) struct Queue {
    pub listener: String,
    writer: Arc<Writer>,
    drops: DropCounter,
    chunks: Mutex<Vec<Chunk>>,
}

impl Queue {
    pub fn new(writer: Arc<Writer>, listener: String, drops: DropCounter) -> Arc<Queue> {
        Arc::new(Queue { listener, writer, drops, chunks: Mutex::default() })
    }

    /// Appends a line. This never waits for I/O, because no thread holds these locks during I/O.
    pub fn push(self: &Arc<Self>, hour: u64, line: &[u8]) {
        let fits = |queued: usize| Some(queued + line.len()).filter(|sum| *sum <= QUEUE_BYTES);
        if self.writer.queued_bytes.try_update(Relaxed, Relaxed, fits).is_err() {
            return (self.drops)(LogDrop::QueueFull, 1);
        }
        let mut chunks = self.chunks.lock();
        if chunks.is_empty() {
            let mut work = self.writer.work.lock();
            if work.stopped {
                return (self.drops)(LogDrop::WriteFailed, 1);
            }
            work.ready.push(self.clone());
            self.writer.changed.notify_all();
        }
        match chunks.last_mut() {
            Some(last) if last.hour == hour && last.lines.len() + line.len() <= CHUNK_BYTES => {
                last.lines.extend_from_slice(line);
            }
            last => {
                // A listener that has filled one chunk will probably fill the next.
                let mut lines = Vec::with_capacity(last.map_or(0, |_| CHUNK_BYTES));
                lines.extend_from_slice(line);
                chunks.push(Chunk { hour, lines });
            }
        }
    }
}

#[derive(Default)]
struct Work {
    /// The queues that hold lines.
    ready: Vec<Arc<Queue>>,
    retentions: BTreeMap<String, u16>,
    flushes_requested: u64,
    flushes_done: u64,
    stopped: bool,
}

impl Work {
    fn is_urgent(&self) -> bool {
        self.stopped || self.flushes_requested > self.flushes_done
    }

    fn is_idle(&self) -> bool {
        !self.is_urgent() && self.ready.is_empty() && self.retentions.is_empty()
    }
}

/// The handle of a writer thread.
#[derive(Default)]
pub(super) struct Writer {
    queued_bytes: AtomicUsize,
    work: Mutex<Work>,
    changed: Condvar,
}

impl Writer {
    pub fn start(name: &str, sink: impl Sink) -> io::Result<Arc<Writer>> {
        let writer = Arc::new(Writer::default());
        let shared = writer.clone();
        std::thread::Builder::new().name(name.into()).spawn(move || shared.run(sink))?;
        Ok(writer)
    }

    pub fn set_retention(&self, listener: &str, days: u16) {
        self.work.lock().retentions.insert(listener.to_owned(), days);
        self.changed.notify_all();
    }

    /// Requests a flush, and returns the number to pass to [`Writer::wait_for_flush`].
    pub fn request_flush(&self) -> u64 {
        let mut work = self.work.lock();
        work.flushes_requested += 1;
        self.changed.notify_all();
        work.flushes_requested
    }

    pub fn wait_for_flush(&self, request: u64, deadline: Instant) -> bool {
        let mut work = self.work.lock();
        self.changed.wait_while_until(&mut work, |work| work.flushes_done < request, deadline);
        work.flushes_done >= request
    }

    /// Stops the thread once it has written the queued lines.
    pub fn stop(&self) {
        self.work.lock().stopped = true;
        self.changed.notify_all();
    }

    fn run(&self, mut sink: impl Sink) {
        let mut next_expiry = Instant::now() + EXPIRY_INTERVAL;
        let mut next_warning = Instant::now();
        loop {
            let mut work = self.work.lock();
            self.changed.wait_while_until(&mut work, |work| work.is_idle(), next_expiry);
            let batch_end = Instant::now() + BATCH_TIME;
            self.changed.wait_while_until(&mut work, |work| !work.is_urgent(), batch_end);
            let (ready, retentions) = (take(&mut work.ready), take(&mut work.retentions));
            let (flushes, stopped) = (work.flushes_requested, work.stopped);
            drop(work);

            let hour = unix_time().as_secs() / 3600;
            for (listener, days) in retentions {
                sink.set_retention(&listener, days, hour);
            }
            if Instant::now() >= next_expiry {
                next_expiry = Instant::now() + EXPIRY_INTERVAL;
                sink.expire(hour);
            }
            for queue in ready {
                if let Err(error) = self.write(&queue, &mut sink)
                    && Instant::now() >= next_warning
                {
                    next_warning = Instant::now() + WARNING_INTERVAL;
                    tracing::warn!(
                        "dropping access log lines of listener {}: {error}",
                        queue.listener
                    );
                }
            }
            self.work.lock().flushes_done = flushes;
            self.changed.notify_all();
            if stopped {
                return;
            }
        }
    }

    /// Drains a queue into the sink, and returns the last error.
    fn write(&self, queue: &Queue, sink: &mut impl Sink) -> io::Result<()> {
        let chunks = take(&mut *queue.chunks.lock());
        let mut result = Ok(());
        for chunk in chunks {
            let mut rest = &chunk.lines[..];
            if let Err(error) = sink.append(&queue.listener, chunk.hour, &mut rest) {
                let lines = rest.iter().filter(|byte| **byte == b'\n').count();
                (queue.drops)(LogDrop::WriteFailed, lines as u64);
                result = Err(error);
            }
            self.queued_bytes.fetch_sub(chunk.lines.len(), Relaxed);
        }
        result
    }
}
