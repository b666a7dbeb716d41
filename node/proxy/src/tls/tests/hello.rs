use futures_util::FutureExt;
use proptest::prelude::*;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use super::*;

/// Returns the ClientHello of rustls, without its record header.
fn real_hello(name: &'static str) -> Vec<u8> {
    let builder =
        ClientConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions();
    let config =
        builder.unwrap().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut bytes = Vec::new();
    ClientConnection::new(config.into(), name.try_into().unwrap())
        .unwrap()
        .write_tls(&mut bytes)
        .unwrap();
    bytes.split_off(5)
}

fn vector(content: &[u8]) -> Vec<u8> {
    [&(content.len() as u16).to_be_bytes(), content].concat()
}

/// Returns a ClientHello of TLS 1.0 that has an extension for each name.
fn old_hello(names: &[&str]) -> Vec<u8> {
    let mut body = [&[3, 1][..], &[7; 32], &[0, 0, 2, 0, 0x2f, 1, 0]].concat();
    let extension = |name: &&str| {
        let entry = [vec![0], vector(name.as_bytes())].concat();
        [vec![0, 0], vector(&vector(&entry))].concat()
    };
    if !names.is_empty() {
        body.extend(vector(&names.iter().flat_map(extension).collect::<Vec<_>>()));
    }
    [vec![1, 0], vector(&body)].concat()
}

fn records(message: &[u8], size: usize) -> Vec<u8> {
    message.chunks(size).flat_map(|fragment| [vec![22, 3, 1], vector(fragment)].concat()).collect()
}

fn read(mut bytes: &[u8]) -> Result<Option<String>, HelloError> {
    let mut buffer = Vec::new();
    let result = read_server_name(&mut bytes, &mut buffer).now_or_never().unwrap();
    assert!(buffer.len() <= MAX_HELLO_BYTES);
    result
}

#[tokio::test]
async fn fragmented_hello_is_read_and_kept() {
    for (record, segment, already_read) in [(9999, 9999, 0), (9999, 1, 3), (1, 7, 0), (3, 1, 50)] {
        let bytes = records(&real_hello("a.test"), record);
        let (mut client, mut server) = tokio::io::duplex(segment);
        let mut buffer = bytes[..already_read].to_vec();
        let send = client.write_all(&bytes[already_read..]);
        let (_, name) = tokio::join!(send, read_server_name(&mut server, &mut buffer));
        assert_eq!(name.unwrap().as_deref(), Some("a.test"));
        assert_eq!(buffer, bytes);
    }
}

#[test]
fn tls10_and_clients_without_sni_are_accepted() {
    assert_eq!(read(&records(&old_hello(&["A.Test."]), 999)).unwrap().as_deref(), Some("a.test"));
    assert_eq!(read(&records(&old_hello(&[]), 999)).unwrap(), None);
    assert_eq!(read(&records(&real_hello("192.0.2.1"), 999)).unwrap(), None);
}

#[test]
fn malformed_hello_is_rejected() {
    let named = |names: &[&str]| records(&old_hello(names), 999);
    for bytes in [
        b"G".to_vec(),
        vec![22, 3, 1, 0, 0],
        vec![22, 3, 1, 0xff, 0xff],
        records(&[2, 0, 0, 9], 999),
        records(&[1, 0, 0, 1, 3], 999),
        named(&["a.test", "b.test"]),
        named(&["a\n.test"]),
        named(&[""]),
    ] {
        assert!(matches!(read(&bytes), Err(HelloError::Malformed)), "{bytes:?}");
    }
    assert!(matches!(read(&named(&["a.test"])[..30]), Err(HelloError::Io(_))));
}

#[test]
fn oversized_hello_is_rejected() {
    assert!(matches!(read(&records(&[1, 1, 0, 0], 999)), Err(HelloError::TooLarge)));
    let message = [vec![1, 0], vector(&[0; 20_000])].concat();
    assert!(matches!(read(&records(&message, 1)), Err(HelloError::TooLarge)));
}

proptest! {
    #[test]
    fn corrupted_hello_never_panics(changes in prop::collection::vec(any::<(usize, u8)>(), 1..6)) {
        let mut bytes = records(&old_hello(&["a.test"]), 40);
        let length = bytes.len();
        for (index, byte) in changes { bytes[index % length] = byte; }
        let _ = read(&bytes);
    }
}
