//! Tests uploads that are longer than 4 GiB, so that their TCP sequence numbers wrap around. The uploads pass through a
//! `proxy-v2` listener, which inserts a PROXY header before the client's data. Both endpoints use the kernel's TCP.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::service::listen_with;
use holdfast_tests::{Lab, eventually, in_netns};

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
    ensure!(stream.read(&mut block)? == 0, "data follow the last block");
    Ok(stream.write_all(&addresses[addresses.len() - 4..][..2])?)
}

fn upload(mut stream: TcpStream) -> Result<()> {
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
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
    let lab = Lab::up_with(2, 1, 1, &["--families", "both"])?;
    let (client, backend) = (lab.text("/clients/0/netns")?, lab.text("/backends/0/netns")?);
    let address = |pointer: &str| -> Result<IpAddr> { Ok(lab.text(pointer)?.parse()?) };
    for (name, vip, server) in [
        ("four", "/spare_vips/0", "/backends/0/addr"),
        ("six", "/spare_vips6/0", "/backends/0/addr6"),
    ] {
        let (vip, server) = (address(vip)?, SocketAddr::new(address(server)?, PORT));
        let listener = in_netns(&backend, || Ok(TcpListener::bind(server)?))?;
        // Health checks also connect to this server. `receive` returns an error for their connections, which does not
        // affect the test.
        let (results, received) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let results = results.clone();
                std::thread::spawn(move || results.send(receive(stream)));
            }
        });
        let options = ["--client-address", "proxy-v2"];
        listen_with(
            &lab,
            name,
            &vip.to_string(),
            &PORT.to_string(),
            &server.to_string(),
            &options,
        )?;
        let stream = eventually("the listener accepts a connection", TIMEOUT, || {
            let service = SocketAddr::new(vip, PORT);
            in_netns(&client, || Ok(TcpStream::connect_timeout(&service, Duration::from_secs(2))?))
        })?;
        upload(stream).with_context(|| {
            let errors = received.try_iter().filter_map(Result::err).map(|e| e.to_string());
            format!(
                "{name}; the server reports {:?}",
                errors.collect::<std::collections::BTreeSet<_>>()
            )
        })?;
    }
    lab.down()
}
