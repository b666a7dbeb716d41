//! Implements an ordinary server without Holdfast support. The server replies with the client address that it sees.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;

/// The environment variable that is set when the test binary is started as a server.
pub const SERVE_VARIABLE: &str = "HF_SERVE";
pub const READY: &str = "serving";
/// The port of the server for IPv4 clients only.
pub const IPV4_PORT: u16 = 8001;
/// The port of the server for both IPv4 and IPv6 clients.
pub const DUAL_PORT: u16 = 8002;

/// Reads an IP-level socket option of up to 20 bytes. Returns the value in hex, or the error number if the call fails.
fn option(stream: &TcpStream, number: i32) -> String {
    let (mut value, mut length) = ([0u8; 20], 20 as libc::socklen_t);
    // SAFETY: the kernel writes at most `length` bytes into `value`, which outlives the call.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_IP,
            number,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return format!("error {}", std::io::Error::last_os_error().raw_os_error().unwrap());
    }
    value[..length as usize].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Answers every byte with the client address that the socket reports at that moment.
fn report_peer(mut stream: TcpStream, accepted: &str) {
    let mut byte = [0];
    while stream.read(&mut byte).is_ok_and(|n| n > 0) {
        let peer = stream.peer_addr().unwrap();
        let (client_option, ipv6_client_option) = (option(&stream, 1345), option(&stream, 4096));
        let text =
            format!("accept={accepted};peer={peer};1345={client_option};4096={ipv6_client_option}");
        if stream.write_all(text.as_bytes()).is_err() {
            return;
        }
    }
}

#[test]
#[ignore = "a server for the other tests, which start it"]
fn serve() {
    if std::env::var_os(SERVE_VARIABLE).is_none() {
        return;
    }
    for (address, port) in [("0.0.0.0", IPV4_PORT), ("::", DUAL_PORT)] {
        let listener = TcpListener::bind((address, port)).unwrap();
        std::thread::spawn(move || {
            loop {
                let (stream, client) = listener.accept().unwrap();
                std::thread::spawn(move || report_peer(stream, &client.to_string()));
            }
        });
        let socket = UdpSocket::bind((address, port)).unwrap();
        std::thread::spawn(move || {
            let mut request = [0; 2048];
            loop {
                let (_, client) = socket.recv_from(&mut request).unwrap();
                socket.send_to(client.to_string().as_bytes(), client).unwrap();
            }
        });
    }
    println!("{READY}");
    loop {
        std::thread::park();
    }
}
