//! Writes lines to standard output, which systemd connects to the journal.

use std::io::{self, Write};

use super::writer::Sink;

/// The largest write to a pipe that is atomic (`PIPE_BUF`).
const ATOMIC_BYTES: usize = 4096;

pub(super) struct Journal<W> {
    output: W,
}

impl<W> Journal<W> {
    pub fn new(output: W) -> Self {
        Journal { output }
    }
}

impl<W: Write + Send + 'static> Sink for Journal<W> {
    /// Writes only whole lines, because the old and the new process share their output during an upgrade.
    fn append(&mut self, _listener: &str, _hour: u64, lines: &mut &[u8]) -> io::Result<()> {
        let is_end = |byte: &u8| *byte == b'\n';
        while !lines.is_empty() {
            let last = lines[..lines.len().min(ATOMIC_BYTES)].iter().rposition(is_end);
            let end = last.or_else(|| lines.iter().position(is_end)).map_or(lines.len(), |i| i + 1);
            self.output.write_all(&lines[..end])?;
            *lines = &lines[end..];
        }
        self.output.flush()
    }
}
