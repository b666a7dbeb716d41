//! Stores long request bodies in files that have no name, so that not even a crash leaves one behind.
//!
//! The files together stay within `--buffer-limit`, and leave 1 GiB of the disk free, or a tenth of a disk below 10
//! GiB.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use holdfast_access_log::disk::spare_bytes;
use nix::sys::statvfs::fstatvfs;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::limits::BUFFER_MEMORY;
use crate::metrics::Metrics;

/// The time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Spool {
    directory: PathBuf,
    /// The maximum size of all files together, in bytes.
    limit: u64,
    /// Counts the bytes in all files.
    metrics: Arc<Metrics>,
    last_warning: Mutex<Option<Instant>>,
}

/// One body. Dropping it frees its space.
pub(crate) struct Spooled {
    file: File,
    pub length: u64,
    metrics: Arc<Metrics>,
}

impl Drop for Spooled {
    fn drop(&mut self) {
        self.metrics.buffered_bytes.fetch_sub(self.length, Relaxed);
    }
}

impl Spool {
    pub fn new(directory: PathBuf, limit: u64, metrics: Arc<Metrics>) -> Spool {
        Spool { directory, limit, metrics, last_warning: Mutex::default() }
    }

    /// Appends data to a body, or begins a new one. After an error, the body has its previous content.
    pub async fn append(
        self: &Arc<Spool>,
        mut body: Option<Spooled>,
        data: Bytes,
    ) -> (Option<Spooled>, io::Result<()>) {
        let spool = self.clone();
        let writing = spawn_blocking(move || {
            let result = spool.write(&mut body, &data);
            (body, result)
        });
        // The task fails only when the runtime stops.
        match writing.await {
            Ok(written) => written,
            Err(_) => std::future::pending().await,
        }
    }

    fn write(&self, body: &mut Option<Spooled>, data: &[u8]) -> io::Result<()> {
        let body = match body {
            Some(body) => body,
            None => body.insert(Spooled {
                file: tempfile::tempfile_in(&self.directory)?,
                length: 0,
                metrics: self.metrics.clone(),
            }),
        };
        let added = data.len() as u64;
        if spare_bytes(&fstatvfs(&body.file)?, 1) < added {
            return Err(io::Error::other("the disk is nearly full"));
        }
        let used = &self.metrics.buffered_bytes;
        let grow = |used: u64| used.checked_add(added).filter(|total| *total <= self.limit);
        used.try_update(Relaxed, Relaxed, grow)
            .map_err(|_| io::Error::other("the buffered bodies have reached --buffer-limit"))?;
        body.file.write_all(data).inspect_err(|_| _ = used.fetch_sub(added, Relaxed))?;
        body.length += added;
        Ok(())
    }

    /// Logs a failure, at a limited rate.
    pub fn warn(&self, error: &io::Error) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!(directory = %self.directory.display(), %error, "cannot buffer a request's body; streaming the rest");
        }
    }
}

/// Reads a body from its beginning.
pub(crate) struct Reader {
    body: Arc<Spooled>,
    position: u64,
    pending: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

impl Reader {
    pub fn new(body: Arc<Spooled>) -> Reader {
        Reader { body, position: 0, pending: None }
    }

    pub fn has_ended(&self) -> bool {
        self.position == self.body.length
    }

    /// Returns the next fragment. The caller must stop at the body's length.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let pending = self.pending.get_or_insert_with(|| {
            let (body, position) = (self.body.clone(), self.position);
            spawn_blocking(move || {
                let mut data = vec![0; (body.length - position).min(BUFFER_MEMORY as u64) as usize];
                body.file.read_exact_at(&mut data, position).map(|()| data)
            })
        });
        let data = ready!(Pin::new(pending).poll(cx));
        self.pending = None;
        let data = data??;
        self.position += data.len() as u64;
        Poll::Ready(Ok(data.into()))
    }
}
