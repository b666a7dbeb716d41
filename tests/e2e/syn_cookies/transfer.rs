//! Transfers verified data in both directions of a connection at once.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::LazyLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::channel;
use std::thread::scope;

use holdfast_tests::prelude::*;

use super::testbed::{ALWAYS, IPV4, TIMEOUT, Testbed, accept, converse};

const BLOCK_BYTES: usize = 64 << 10;
const BLOCKS_PER_MIB: usize = (1 << 20) / BLOCK_BYTES;

/// Returns a block's content, which is a slice of one random buffer at an offset that depends on `number`. The offsets
/// repeat with a prime period, so blocks that are 4 GiB apart differ.
fn block(number: usize) -> &'static [u8] {
    const PERIOD: usize = 100_003;
    static BYTES: LazyLock<Vec<u8>> =
        LazyLock::new(|| rand::random_iter().take(PERIOD + BLOCK_BYTES).collect());
    &BYTES[number % PERIOD..][..BLOCK_BYTES]
}

/// Receives the number of the next block, and returns whether to send that block.
type Continues<'a> = &'a (dyn Fn(usize) -> bool + Sync);

fn send(mut stream: &TcpStream, continues: Continues<'_>) -> Result<usize> {
    let mut count = 0;
    while continues(count) {
        stream.write_all(block(count)).with_context(|| format!("sending block {count}"))?;
        count += 1;
    }
    stream.shutdown(Shutdown::Write)?;
    Ok(count)
}

fn receive(stream: &TcpStream) -> Result<usize> {
    let (mut bytes, mut count) = (Vec::new(), 0);
    let read = |bytes: &mut Vec<u8>| stream.take(BLOCK_BYTES as u64).read_to_end(bytes);
    while read(&mut bytes).with_context(|| format!("receiving block {count}"))? > 0 {
        ensure!(bytes == block(count), "block {count} is damaged");
        bytes.clear();
        count += 1;
    }
    Ok(count)
}

fn transfer(client: &TcpStream, server: &TcpStream, continues: Continues<'_>) -> Result<()> {
    scope(|threads| {
        let start = |(name, from, to)| {
            (name, threads.spawn(move || send(from, continues)), threads.spawn(move || receive(to)))
        };
        for (name, sender, receiver) in
            [("upload", client, server), ("download", server, client)].map(start)
        {
            let received = receiver.join().expect("the receiver panicked").context(name)?;
            let sent = sender.join().expect("the sender panicked").context(name)?;
            ensure!(received == sent, "{name}: {received} of {sent} blocks arrived");
        }
        Ok(())
    })
}

/// Transfers more data in each direction than fits in an unscaled TCP window, then closes the connection.
pub fn exchange_blocks(client: &TcpStream, server: &TcpStream) -> Result<()> {
    transfer(client, server, &|number| number < 4)
}

/// Transfers at least `mib` MiB in each direction with 1 % loss, and kills the connection's director halfway.
pub fn survives_loss_and_failover(bed: &Testbed<'_>, mib: usize) -> Result<()> {
    let service = bed.add(IPV4, &format!("{ALWAYS}replicate-after = \"0s\""))?;
    let (listener, port) = (bed.listen(&service)?, service.vip.port());
    let (client, server) = (bed.connect(&service)?, accept(&listener)?);
    let (from, mut failover) = (client.local_addr()?, Failover::new(bed.lab));
    failover.open("the transfer", || Ok((from, ())))?;
    bed.wait_for_accepted(&service.name, 1)?;
    eventually("the fast lane forwards both directions", TIMEOUT, || {
        (0..50).try_for_each(|_| converse(&client, &server))?;
        let packets = |path| {
            let labels = [&format!("listener=\"{}\"", service.name)[..], path];
            bed.cluster.total("holdfast_listener_established_packets_total", &labels)
        };
        let (fast, slow) = (packets("fast_lane")?, packets("worker")?);
        ensure!(fast > 9.0 * slow, "{fast} packets in the fast lane, {slow} in workers");
        Ok(())
    })?;

    let lose = "numgen random mod 100 == 0 drop";
    let rules = format!("iif c1 tcp dport {port} {lose}; iif b1 tcp sport {port} {lose}");
    let _filter = Filter::add(bed.router, &rules)?;
    let before = sack_recoveries(bed)?;
    let (blocks, has_moved) = (mib * BLOCKS_PER_MIB, &AtomicBool::new(false));
    let (halfway, is_halfway) = channel();
    let continues = move |number| {
        if number == blocks / 2 {
            halfway.send(()).ok();
        }
        number < blocks || !has_moved.load(Relaxed)
    };
    scope(|threads| {
        let transfers = threads.spawn(move || transfer(&client, &server, &continues));
        let moved = is_halfway.recv().map(|()| failover.kill()?.wait_until_moved(from));
        has_moved.store(true, Relaxed);
        transfers.join().expect("the transfer panicked")?;
        moved?
    })?;
    let after = sack_recoveries(bed)?;
    ensure!(
        after[0] > before[0] && after[1] > before[1],
        "SACK was not used: {before:?}, {after:?}"
    );
    Ok(())
}

/// The number of losses that the client and the backend have repaired with SACK. Such repairs show that directors
/// translate SACK blocks, because Linux would ignore untranslated blocks.
fn sack_recoveries(bed: &Testbed<'_>) -> Result<[u64; 2]> {
    let count = |netns| net::kernel_counter(netns, "TcpExtTCPSackRecovery");
    Ok([count(bed.client)?, count(bed.backend)?])
}
