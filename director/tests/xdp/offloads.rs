//! Tests a director whose clients and backends leave checksums and segmentation to their devices.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use holdfast_director::core::{Count, DropReason};
use holdfast_director::director::{Director, DirectorConfig};
use holdfast_director::tables::ForwardingTables;
use holdfast_test_support::link::{ETHTOOL_SGRO, ETHTOOL_STXCSUM, Link, wait_for};
use holdfast_test_support::privileged;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::sys::socket::{setsockopt, sockopt};

use crate::cluster::ME;
use crate::director::{PEER, VIP, link, ready_tables, start};

/// Starts a director on the tc hook. Checksum offload is disabled on the director's interface, so that the receivers
/// verify the checksums.
fn start_at_tc(link: &Link, tables: Arc<ForwardingTables>) -> Director {
    link.peer.ethtool("p0", ETHTOOL_STXCSUM, 1);
    link.peer.ethtool("p0", ETHTOOL_SGRO, 0);
    link.director.ethtool("d0", ETHTOOL_STXCSUM, 0);
    let config =
        DirectorConfig { workers: 2, ..DirectorConfig::new("d0", ME, 1).with_max_sessions(1_024) };
    link.director.run(|| Director::start(config, tables)).unwrap()
}

fn udp_sockets(link: &Link) -> [UdpSocket; 2] {
    [(); 2].map(|()| {
        let socket = link.peer.run(|| UdpSocket::bind((PEER, 0)).unwrap());
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        socket
    })
}

#[test]
fn merged_segments_take_the_fast_lane_intact() {
    if !privileged() {
        return;
    }
    let link = link(1);
    let server = link.peer.run(|| TcpListener::bind((PEER, 0)).unwrap());
    let director = start_at_tc(&link, ready_tables(&[server.local_addr().unwrap()]));
    let mut client = link.peer.run(|| TcpStream::connect(VIP).unwrap());
    let mut accepted = server.accept().unwrap().0;
    accepted.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let (data, mut received) =
        (Vec::from_iter((0..40_000u32).map(|n| (n % 251) as u8)), vec![0; 40_000]);
    for _ in 0..200 {
        client.write_all(&data).unwrap();
        accepted.read_exact(&mut received).unwrap();
        assert!(received == data);
    }
    let counted = director.fast_lane().0;
    assert!(counted.to_backend_bytes > 4_000_000, "{counted:?}");
    assert!(counted.to_backend_bytes / counted.to_backend_packets <= 1_514, "{counted:?}");
}

#[test]
fn segments_keep_their_order_and_are_counted_singly() {
    if !privileged() {
        return;
    }
    let link = link(1);
    let [client, server] = udp_sockets(&link);
    let tables = || ready_tables(&[server.local_addr().unwrap()]);
    let director = start_at_tc(&link, tables());
    // Pin this thread to one processor, because a veth device reorders packets if their sender changes processors.
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu().unwrap()).unwrap();
    sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();
    setsockopt(&client, sockopt::UdpGsoSegment, &100).unwrap();
    let data = Vec::from_iter((0..60u8).flat_map(|n| [n; 100]));
    for round in 0..200 {
        // Install new next hops in every other round, so that the next GSO packet goes to the worker. The worker
        // reopens the fast lane as soon as it handles the first segment, but later packets must not overtake the
        // remaining segments.
        if round % 2 == 0 {
            director.install(tables()).unwrap();
        }
        for part in std::iter::once(&data[..3_000]).chain(data[3_000..].chunks(200)) {
            client.send_to(part, VIP).unwrap();
        }
        for n in 0..60 {
            let mut buffer = [0; 200];
            let (length, lip) = server.recv_from(&mut buffer).unwrap();
            assert_eq!(buffer[..length], [n; 100], "round {round}");
            if n == 0 {
                server.send_to(&[], lip).unwrap();
            }
        }
    }
    let counted = || {
        [Count::ToBackendPackets, Count::ToBackendBytes]
            .map(|count| director.packets().count(count))
    };
    wait_for("the counters", || counted() == [12_000, 12_000 * 142]);
    assert!(director.fast_lane().0.to_backend_packets > 0);
}

#[test]
fn native_xdp_counts_unfinished_checksums_of_both_sides() {
    if !privileged() {
        return;
    }
    let link = link(1);
    let ([client, server], [other, _]) = (udp_sockets(&link), udp_sockets(&link));
    let director = start(&link, 1, ready_tables(&[server.local_addr().unwrap()]));
    client.send_to(b"query", VIP).unwrap();
    let lip = server.recv_from(&mut []).unwrap().1;
    link.peer.ethtool("p0", ETHTOOL_STXCSUM, 1);
    server.send_to(b"reply", lip).unwrap();
    other.send_to(b"query", VIP).unwrap();
    wait_for("both drops", || director.packets().dropped(DropReason::TransportChecksum) == 2);
}
