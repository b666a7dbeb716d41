//! Provides HTTP downloads that read slowly, so that they stay in progress until the test finishes them. The downloads
//! run in a lab.

use std::fs;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::prelude::*;

/// The number of bytes that a client reads after each pause. At that pace, downloading 32 MiB takes 80 s.
const CHUNK_BYTES: u64 = 8 << 10;
const PAUSE: Duration = Duration::from_millis(20);

/// Creates the file `large` in the lab's directory, with this many MiB of random data. Returns the file's content.
pub fn random_file(lab: &Lab, mib: usize) -> Result<Vec<u8>> {
    let mut content = vec![0; mib << 20];
    fs::File::open("/dev/urandom")?.read_exact(&mut content)?;
    lab.write("large", &content).map(|_| content)
}

/// A download that is under way.
pub struct Download {
    /// The client's address and port.
    pub client: SocketAddr,
    finish_tx: Sender<()>,
    reader: JoinHandle<std::io::Result<Vec<u8>>>,
}

impl Download {
    /// Requests the [`random_file`] from a web server, and waits for the first bytes.
    pub fn start(netns: &str, server: SocketAddr) -> Result<Download> {
        let mut stream = net::connect(netns, server, TIMEOUT)?;
        // Set a fixed receive buffer size, because a buffer that the kernel tunes could grow to hold the whole file.
        rustix::net::sockopt::set_socket_recv_buffer_size(&stream, 128 << 10)?;
        stream.write_all(b"GET /large HTTP/1.0\r\n\r\n")?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        ensure!(&status == b"HTTP/1.1 200", "{server} responded with {}", status.escape_ascii());
        let client = stream.local_addr()?;
        let (finish_tx, finish_rx) = channel();
        let reader = std::thread::spawn(move || {
            let mut received = Vec::new();
            loop {
                match finish_rx.recv_timeout(PAUSE) {
                    Err(RecvTimeoutError::Timeout) => {
                        (&stream).take(CHUNK_BYTES).read_to_end(&mut received)?
                    }
                    Err(RecvTimeoutError::Disconnected) => return Ok(received),
                    Ok(()) => return stream.read_to_end(&mut received).map(|_| received),
                };
            }
        });
        Ok(Download { client, finish_tx, reader })
    }

    /// Reads the rest of the download at full speed and compares the body with `expected`.
    pub fn finish(self, expected: &[u8]) -> Result<()> {
        // Sending fails if the reader thread has already ended. The `join` below then returns the thread's error.
        self.finish_tx.send(()).ok();
        let received =
            self.reader.join().expect("the thread panicked").context("the download was broken")?;
        let head = received.strip_suffix(expected);
        ensure!(head.is_some_and(|head| head.ends_with(b"\r\n\r\n")), "the download is damaged");
        Ok(())
    }
}
