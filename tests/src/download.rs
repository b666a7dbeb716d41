//! Slow downloads that last until the test finishes them.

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
use crate::netns::within;
use crate::run::run;

const SOON: Duration = Duration::from_secs(20);
const PATIENCE: Duration = Duration::from_secs(60);

/// A client reads this many bytes after each pause. At that pace a [`random_file`] takes 80 s.
const PIECE: u64 = 8 << 10;
const PAUSE: Duration = Duration::from_millis(20);

/// Creates a 32 MiB file of random data in the lab's `www` folder, and returns its path.
pub fn random_file(lab: &Lab) -> Result<PathBuf> {
    let www = lab.dir().join("www");
    fs::create_dir_all(&www)?;
    let file = www.join("large");
    run(
        Command::new("dd")
            .args(["if=/dev/urandom", "bs=1M", "count=32", "status=none"])
            .arg(format!("of={}", file.display())),
        SOON,
    )?
    .ok()?;
    Ok(file)
}

/// A download that is under way.
pub struct Download {
    /// The client's end.
    pub client: SocketAddr,
    hurry: Sender<()>,
    reader: JoinHandle<std::io::Result<Vec<u8>>>,
}

impl Download {
    /// Asks a web server for the [`random_file`], and waits for the first bytes.
    pub fn start(netns: &str, from: SocketAddr) -> Result<Download> {
        let mut stream = within(netns, || Ok(TcpStream::connect_timeout(&from, SOON)?))?;
        // Fix the buffer size, because an autotuned buffer could hold the whole file.
        rustix::net::sockopt::set_socket_recv_buffer_size(&stream, 128 << 10)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(b"GET /large HTTP/1.0\r\n\r\n")?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        ensure!(&status == b"HTTP/1.1 200", "{from} responded with {}", status.escape_ascii());
        let client = stream.local_addr()?;
        let (hurry, told) = channel();
        let reader = std::thread::spawn(move || {
            let mut got = Vec::new();
            loop {
                match told.recv_timeout(PAUSE) {
                    Err(RecvTimeoutError::Timeout) => {
                        (&stream).take(PIECE).read_to_end(&mut got)?
                    }
                    Err(RecvTimeoutError::Disconnected) => return Ok(got),
                    Ok(()) => return stream.read_to_end(&mut got).map(|_| got),
                };
            }
        });
        Ok(Download { client, hurry, reader })
    }

    /// Reads the rest at full speed and compares the download with the file `with`.
    pub fn finish(self, with: &Path) -> Result<()> {
        // If the reader has already ended, joining it returns its error.
        self.hurry.send(()).ok();
        let got = self.reader.join().expect("no panic").context("the download was broken")?;
        let head = got.strip_suffix(&fs::read(with)?[..]);
        ensure!(head.is_some_and(|head| head.ends_with(b"\r\n\r\n")), "the download is damaged");
        Ok(())
    }
}
