//! Checks that servers learn the client's address over IPv4, over IPv6, and when the director translates between the
//! two.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};

use holdfast_tests::prelude::*;

use super::testbed::{ALWAYS, FAMILIES, TIMEOUT, Testbed, accept, converse, expect};
use super::transfer::exchange_blocks;

/// The bytes that the server must receive before the client's data, if `client-address` is set to `method`.
pub fn proxy_header(method: &str, client: &TcpStream) -> Result<Vec<u8>> {
    let (from, to) = (client.local_addr()?, client.peer_addr()?);
    let octets = |ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let (name, code, len) = if from.is_ipv4() { ("TCP4", 0x11, 12) } else { ("TCP6", 0x21, 36) };
    Ok(match method {
        "proxy-v1" => {
            format!("PROXY {name} {} {} {} {}\r\n", from.ip(), to.ip(), from.port(), to.port())
                .into()
        }
        "proxy-v2" => [
            &b"\r\n\r\n\0\r\nQUIT\n\x21"[..],
            &[code, 0, len],
            &octets(from.ip()),
            &octets(to.ip()),
            &from.port().to_be_bytes(),
            &to.port().to_be_bytes(),
        ]
        .concat(),
        _ => Vec::new(),
    })
}

pub fn server_speaks_first_with_and_without_proxy_header(bed: &Testbed<'_>) -> Result<()> {
    let check = |families, method| {
        let service = bed.add(families, &format!("{ALWAYS}client-address = \"{method}\""))?;
        let listener = bed.listen(&service)?;
        // The second client sends full-sized segments before the director has connected to the backend.
        for early_data in [&[][..], &[b'x'; 5_000]] {
            let mut client = bed.connect(&service)?;
            client.write_all(early_data)?;
            let server = accept(&listener)?;
            expect(&server, &proxy_header(method, &client)?)?;
            expect(&server, early_data)?;
            converse(&server, &client)?;
            exchange_blocks(&client, &server)?;
        }
        bed.wait_for_accepted(&service.name, 2)
    };
    for method in ["none", "proxy-v1", "proxy-v2"] {
        for families in FAMILIES {
            check(families, method).with_context(|| format!("{method}, {families:?}"))?;
        }
    }
    Ok(())
}

pub fn toa_names_the_client(bed: &Testbed<'_>) -> Result<()> {
    let agent = Agent::start(bed.lab, &[])?;
    for families in FAMILIES {
        let service = bed.add(families, &format!("{ALWAYS}client-address = \"toa\""))?;
        let (port, page) = (service.vip.port(), "return 200 '$remote_addr $remote_port';");
        let (nginx, listen) = (agent.command("nginx"), format!("[::]:{port} ipv6only=off"));
        let _nginx = web::nginx_with_command(bed.lab, nginx, bed.lab.dir(), &listen, page)?;
        eventually("nginx listens", TIMEOUT, || {
            run_in(bed.backend, &format!("ss -Hltn sport = :{port} | grep ."))
        })?;
        let (mut client, mut response) = (bed.connect(&service)?, String::new());
        client.write_all(format!("GET /{} HTTP/1.0\r\n\r\n", "x".repeat(3_000)).as_bytes())?;
        client.read_to_string(&mut response)?;
        let from = client.local_addr()?;
        let expected = format!("{} {}", from.ip(), from.port());
        ensure!(response.ends_with(&expected), "{families:?}: {from} received {response}");
        bed.wait_for_accepted(&service.name, 1)?;
    }
    Ok(())
}

pub fn http_listener_names_the_client(bed: &Testbed<'_>) -> Result<()> {
    let (vip, backend) = (bed.lab.vips[0], bed.lab.backends[0].addr);
    let site = proxies::https_listener("site", vip, &[backend]);
    bed.cluster.extend_configuration(&site.replace("[[group]]", &format!("{ALWAYS}[[group]]")))?;
    let page = proxies::wait_until_served(bed.lab, &format!("https://{vip}/"))?;
    ensure!(page.to_lowercase().contains("x-forwarded-for: 10.72.1.2"), "{page}");
    bed.wait_for_accepted("site", 1)
}
