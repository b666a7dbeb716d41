//! Provides HTTP downloads that read slowly, so that they stay in progress until the test finishes them. The downloads
//! run in a lab.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::lab::Lab;
use crate::netns::in_netns;
use crate::run::run;

const TIMEOUT: Duration = Duration::from_secs(20);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of bytes that a client reads after each pause. At that pace, downloading a [`random_file`] takes 80 s.
const CHUNK_BYTES: u64 = 8 << 10;
const PAUSE: Duration = Duration::from_millis(20);

/// Creates a 32 MiB file of random data in the lab's `www` directory, and returns the file's path.
pub fn random_file(lab: &Lab) -> Result<PathBuf> {
    let www = lab.dir().join("www");
    fs::create_dir_all(&www)?;
    let file = www.join("large");
    run(
        Command::new("dd")
            .args(["if=/dev/urandom", "bs=1M", "count=32", "status=none"])
            .arg(format!("of={}", file.display())),
        TIMEOUT,
    )?
    .ok()?;
    Ok(file)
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
        let mut stream = in_netns(netns, || Ok(TcpStream::connect_timeout(&server, TIMEOUT)?))?;
        // Set a fixed receive buffer size, because a buffer that the kernel tunes could grow to hold the whole file.
        rustix::net::sockopt::set_socket_recv_buffer_size(&stream, 128 << 10)?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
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

    /// Reads the rest of the download at full speed and compares the body with the file `expected_file`.
    pub fn finish(self, expected_file: &Path) -> Result<()> {
        // Sending fails if the reader thread has already ended. The `join` below then returns the thread's error.
        self.finish_tx.send(()).ok();
        let received =
            self.reader.join().expect("the thread panicked").context("the download was broken")?;
        let head = received.strip_suffix(&fs::read(expected_file)?[..]);
        ensure!(head.is_some_and(|head| head.ends_with(b"\r\n\r\n")), "the download is damaged");
        Ok(())
    }
}
