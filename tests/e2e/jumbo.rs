//! Tests that flows with packets of up to 9,000 bytes survive when their director is killed. A director receives such a
//! packet in several buffers.

use holdfast_tests::prelude::*;

const PORT: u16 = 9000;

/// The UDP payload size at which a datagram, with its IP and UDP headers, exactly fills the MTU.
const DATAGRAM_BYTES: usize = 9_000 - 28;

#[test]
fn jumbo_frame_flows_survive_director_crash() -> Result<()> {
    let lab = Lab::serving(3, 1, 1, &["--mtu", "9000", "--sysctls=debian"])?;
    // This check uses the time in which the new cluster settles.
    crate::protection::frozen_witness_delays_no_connection(&lab).context("a frozen witness")?;
    let (client, to, server) = (lab.client(), lab.front(PORT), lab.echo(0, PORT)?);
    for protocol in ["tcp", "udp"] {
        let options = format!("--protocol {protocol} --replicate-after 0");
        lab.listen(&format!("jumbo-{protocol}"), to, server, &options)?;
    }
    let mut failover = Failover::new(&lab);
    let stream = failover.exchange("tcp", || Exchange::tcp(client, to))?;
    let datagrams = failover.exchange("udp", || Exchange::datagrams(client, to, DATAGRAM_BYTES))?;
    failover.kill()?.finish([("tcp", stream), ("udp", datagrams)])?;

    // Check that the client did not have to fragment its packets.
    let fragments = net::kernel_counter(client, "IpFragCreates")?;
    ensure!(fragments == 0, "the client created {fragments} fragments");
    lab.down()
}
