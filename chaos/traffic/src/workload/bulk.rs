//! Downloads a file from nginx. Each byte is verified as it arrives.

use std::net::SocketAddr;
use std::rc::Rc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::echo::connect;
use super::record::{Cohort, Transport};
use super::recorder::{RecordHandle, Recorder};
use crate::clock::now_ms;
use crate::services::BULK_PATH;

/// The expected gap between reads, in milliseconds. nginx applies its rate limit to whole seconds, so it sends bursts
/// about a second apart.
pub const GAP_MS: u64 = 1_000;

/// Downloads the file once.
pub async fn run(recorder: Recorder, target: SocketAddr, file: Rc<Vec<u8>>) {
    let handle = recorder.open(Cohort::Bulk, Transport::Tcp, target);
    let Some(stream) = connect(&handle, target).await else { return };
    match download(&handle, stream, &file).await {
        Ok(()) => handle.update(|r| r.finished(now_ms())),
        Err(DownloadError::Io(error)) => handle.io_failed("downloading", &error),
        Err(DownloadError::Content(message)) => handle.failed(message),
    }
}

/// The reason why a download failed.
enum DownloadError {
    /// An I/O error.
    Io(std::io::Error),
    /// The received data differs from the expected data.
    Content(String),
}

impl From<std::io::Error> for DownloadError {
    fn from(error: std::io::Error) -> DownloadError {
        DownloadError::Io(error)
    }
}

async fn download(
    handle: &RecordHandle,
    mut stream: TcpStream,
    file: &[u8],
) -> Result<(), DownloadError> {
    let request = format!("GET {BULK_PATH} HTTP/1.1\r\nHost: lab\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    let mut chunk = vec![0; 64 << 10];
    let body_from = loop {
        let got = stream.read(&mut chunk).await?;
        if got == 0 {
            return Err(DownloadError::Content("closed before an answer".into()));
        }
        progress(handle);
        head.extend_from_slice(&chunk[..got]);
        if let Some(end) = head.windows(4).position(|w| w == b"\r\n\r\n") {
            break end + 4;
        }
    };
    let text = String::from_utf8_lossy(&head[..body_from]).into_owned();
    if !text.starts_with("HTTP/1.1 200") {
        let first = text.lines().next().unwrap_or_default();
        return Err(DownloadError::Content(format!("nginx answered {first}")));
    }
    if let Some(name) = text.lines().find_map(|l| l.strip_prefix("X-Backend: ")) {
        handle.update(|r| r.answered_by(name.trim(), now_ms()));
    }
    let mut received = Received { handle, file, at: 0 };
    received.verify(&head[body_from..]);
    while received.at < file.len() {
        let got = stream.read(&mut chunk).await?;
        if got == 0 {
            let (received_len, all) = (received.at, file.len());
            return Err(DownloadError::Content(format!(
                "closed after {received_len} of {all} bytes"
            )));
        }
        progress(handle);
        received.verify(&chunk[..got]);
    }
    Ok(())
}

fn progress(handle: &RecordHandle) {
    let now = now_ms();
    handle.update(|r| r.progress(now, now + GAP_MS));
}

struct Received<'a> {
    handle: &'a RecordHandle,
    file: &'a [u8],
    at: usize,
}

impl Received<'_> {
    fn verify(&mut self, bytes: &[u8]) {
        if self.file.get(self.at..self.at + bytes.len()) != Some(bytes) {
            self.handle.update(|r| r.corrupt(now_ms()));
        }
        self.at += bytes.len();
    }
}
