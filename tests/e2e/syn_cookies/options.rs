//! Checks the TCP options. With SYN cookies, a director negotiates them with the client before it knows which options
//! the backend supports.

use std::net::TcpStream;

use holdfast_tests::prelude::*;
use socket2::SockRef;

use super::testbed::{ALWAYS, IPV4, Testbed, accept, converse};
use super::transfer::exchange_blocks;

/// Checks that a sender sees a window that matches the receiver's buffer. With a wrong window scale, the window would
/// be off by a power of two.
fn check_window(netns: &str, from: &TcpStream, to: &TcpStream) -> Result<()> {
    let (local, peer) = (from.local_addr()?.port(), from.peer_addr()?.port());
    let info = run_in(netns, &format!("ss -Htin sport = :{local} dport = :{peer}"))?;
    let window = info.split_whitespace().find_map(|word| word.strip_prefix("snd_wnd:"));
    let window: usize = window.with_context(|| format!("no window in {info}"))?.parse()?;
    let buffer = SockRef::from(to).recv_buffer_size()?;
    ensure!((32_000..=buffer).contains(&window), "the receiver has {buffer} bytes: {info}");
    Ok(())
}

pub fn windows_keep_their_size(bed: &Testbed<'_>) -> Result<()> {
    let service = bed.add(IPV4, ALWAYS)?;
    let check = |buffer: Option<usize>| {
        let listener = bed.listen(&service)?;
        buffer.map(|bytes| SockRef::from(&listener).set_recv_buffer_size(bytes)).transpose()?;
        let (client, server) = (bed.connect(&service)?, accept(&listener)?);
        // Check twice, because a worker forwards the first messages and the fast lane forwards the later messages.
        for messages in [1, 20] {
            (0..messages).try_for_each(|_| converse(&client, &server))?;
            check_window(bed.client, &client, &server)?;
            check_window(bed.backend, &server, &client)?;
        }
        exchange_blocks(&client, &server)
    };
    check(Some(100_000)).context("a backend with a small scale")?;
    for netns in [bed.backend, bed.client] {
        for (key, value) in
            [("tcp_window_scaling", "0"), ("tcp_rmem", "4096 131072 200000000"), ("tcp_sack", "0")]
        {
            let set = |value| run_in(netns, &format!("sysctl -w 'net.ipv4.{key}={value}'"));
            let before = run_in(netns, &format!("sysctl -n net.ipv4.{key}"))?;
            set(value.to_owned())?;
            check(None).with_context(|| format!("{key} = {value} in {netns}"))?;
            set(before.trim().to_owned())?;
        }
    }
    bed.wait_for_accepted(&service.name, 7)
}

pub fn segments_fit_both_ends(bed: &Testbed<'_>) -> Result<()> {
    // A cookie stores the client's MSS rounded down, so the backend sees 1,200 for an MSS of 1,300.
    for (keys, client_mss, expected) in [
        ("", 1_460, [1_460, 1_460]),
        ("", 1_300, [1_300, 1_200]),
        ("mss = 1250", 1_460, [1_250; 2]),
    ] {
        let service = bed.add(IPV4, &format!("{ALWAYS}{keys}"))?;
        let listener = bed.listen(&service)?;
        let client = bed.connect_with(&service, |socket| socket.set_tcp_mss(client_mss))?;
        let server = accept(&listener)?;
        converse(&client, &server)?;
        let sizes = [SockRef::from(&client).tcp_mss()?, SockRef::from(&server).tcp_mss()?];
        ensure!(sizes == expected, "the client and the server use {sizes:?}, not {expected:?}");
        exchange_blocks(&client, &server)?;
    }
    Ok(())
}

/// Directors must translate the sequence number that an ICMP error quotes, because a sender ignores the error
/// otherwise.
pub fn senders_learn_the_path_mtu(bed: &Testbed<'_>) -> Result<()> {
    let service = bed.add(IPV4, ALWAYS)?;
    let listener = bed.listen(&service)?;
    let (client, server) = (bed.connect(&service)?, accept(&listener)?);
    let ends =
        [(client.local_addr()?, "c1", bed.client), (server.local_addr()?, "b1", bed.backend)];
    let ends = ends.map(|(end, link, netns)| (end.ip().to_canonical(), link, netns));
    for (address, link, _) in ends {
        run_in(bed.router, &format!("ip route add {address} dev {link} mtu lock 1300"))?;
    }
    exchange_blocks(&client, &server)?;
    let sizes = [SockRef::from(&client).tcp_mss()?, SockRef::from(&server).tcp_mss()?];
    ensure!(sizes == [1_260; 2], "the client and the server use {sizes:?}");
    // Also flush the cached path MTU, because Linux would derive the MSS of later connections from it.
    for (address, link, netns) in ends {
        run_in(bed.router, &format!("ip route del {address} dev {link}"))?;
        run_in(netns, "ip route flush cache")?;
    }
    Ok(())
}
