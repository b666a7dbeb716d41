//! Implements the client of the drip service, a test service that sends data very slowly. The server sends the
//! backend's name and then one byte every two seconds.

use std::net::SocketAddr;

use tokio::io::AsyncReadExt;

use super::echo::connect;
use super::record::{Cohort, Transport};
use super::recorder::Recorder;
use super::wire::MAX_NAME;
use crate::clock::now_ms;

/// The time between two bytes, in milliseconds.
pub const EVERY_MS: u64 = 2_000;

/// Opens a connection and verifies the bytes that arrive on it.
pub async fn run(recorder: Recorder, target: SocketAddr) {
    let handle = recorder.open(Cohort::Drip, Transport::Tcp, target);
    let Some(mut stream) = connect(&handle, target).await else { return };
    let mut name = [0; MAX_NAME];
    if let Err(error) = stream.read_exact(&mut name).await {
        return handle.io_failed("reading", &error);
    }
    handle.update(|r| {
        let now = now_ms();
        r.progress(now, now + EVERY_MS);
        r.answered_by(String::from_utf8_lossy(&name).trim_end_matches('\0'), now);
    });
    let mut expected: u8 = 0;
    loop {
        let byte = match stream.read_u8().await {
            Ok(byte) => byte,
            Err(error) => return handle.io_failed("reading", &error),
        };
        let now = now_ms();
        handle.update(|r| {
            r.progress(now, now + EVERY_MS);
            if byte != expected {
                r.corrupt(now);
            }
        });
        expected = byte.wrapping_add(1);
    }
}
