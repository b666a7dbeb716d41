//! Tests uploads that are longer than 4 GiB, so that their TCP sequence numbers wrap around. The uploads pass through a
//! `proxy-v2` listener, which inserts a PROXY header before the client's data. Both endpoints use the kernel's TCP.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use holdfast_tests::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const PORT: u16 = 9000;
const BLOCK_BYTES: usize = 1 << 20;

/// The number of blocks in an upload. Together they are 4.5 GiB.
const BLOCK_COUNT: u64 = 4_608;

/// Writes the block's number at both of its ends, so that a lost, repeated or shifted byte is detected.
fn stamp(block: &mut [u8], number: u64) {
    block[..8].copy_from_slice(&number.to_be_bytes());
    block[BLOCK_BYTES - 8..].copy_from_slice(&(!number).to_be_bytes());
}

/// Reads the PROXY header and verifies the blocks. After the last block, replies with the client port that the PROXY
/// header contained.
fn receive(mut stream: TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut fixed = [0; 16];
    stream.read_exact(&mut fixed)?;
    let mut addresses = vec![0; fixed[15].into()];
    stream.read_exact(&mut addresses)?;
    let (mut block, mut expected) = (vec![0; BLOCK_BYTES], vec![0; BLOCK_BYTES]);
    for number in 0..BLOCK_COUNT {
        stream.read_exact(&mut block)?;
        stamp(&mut expected, number);
        ensure!(block == expected, "block {number} is damaged");
    }
    net::expect_end(&stream, ErrorKind::UnexpectedEof)?;
    Ok(stream.write_all(&addresses[addresses.len() - 4..][..2])?)
}

fn upload(mut stream: TcpStream) -> Result<()> {
    let mut block = vec![0; BLOCK_BYTES];
    for number in 0..BLOCK_COUNT {
        stamp(&mut block, number);
        stream
            .write_all(&block)
            .with_context(|| format!("the upload failed after {number} MiB"))?;
    }
    let port = stream.local_addr()?.port();
    stream.shutdown(Shutdown::Write)?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).context("cannot read the server's reply")?;
    ensure!(
        answer == port.to_be_bytes(),
        "the server reported {answer:?} instead of the client's port {port}"
    );
    Ok(())
}

#[test]
fn proxy_v2_carries_uploads_past_4_gib() -> Result<()> {
    check_upload(0)
}

#[test]
#[ignore = "make test-all: a second upload of 4.5 GiB"]
fn proxy_v2_carries_ipv6_uploads_past_4_gib() -> Result<()> {
    check_upload(1)
}

/// `family` is an index into [`Lab::families`].
fn check_upload(family: usize) -> Result<()> {
    let lab = Lab::serving(2, 1, 1, &["--families=both"])?;
    let (name, front, server) = lab.families(PORT)[family];
    // Health checks also connect to this server. `receive` returns an error for their connections, which does not
    // affect the test.
    let (results, received) = std::sync::mpsc::channel();
    net::serve(lab.backend(), server, move |stream| results.send(receive(stream)))?;
    lab.listen(name, front, server, "--client-address proxy-v2")?;
    let connect = || net::connect(lab.client(), front, TIMEOUT);
    upload(eventually("the listener accepts a connection", TIMEOUT, connect)?).with_context(
        || {
            let errors = received.try_iter().filter_map(Result::err).map(|e| e.to_string());
            format!("the server reports {:?}", BTreeSet::from_iter(errors))
        },
    )?;
    lab.down()
}
