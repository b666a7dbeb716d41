//! Implements the `quic_lb` target. It encodes connection IDs as a server does (draft-ietf-quic-load-balancers-21), and
//! checks where the director sends them.

use aes::Aes128;
use aes::cipher::{BlockCipherEncrypt, KeyInit};
use holdfast_schema::config::Scheduler;

use super::script::director;
use super::traffic::Input;
use crate::support::packet::{Packet, at, verified_endpoints};
use crate::support::{BACKENDS, CLIENT, DNS, VIP, cluster};

/// Returns seeds for every combined length of server ID and nonce, with and without encryption.
pub fn seeds() -> Vec<Vec<u8>> {
    (0..30).map(|n| [n, n / 4, n / 2 - n / 4, n].into_iter().chain(n..n + 60).collect()).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn encrypt(key: [u8; 16], plaintext: &[u8]) -> Vec<u8> {
    let aes = |block: [u8; 16]| {
        let mut block = aes::Block::from(block);
        Aes128::new(&key.into()).encrypt_block(&mut block);
        block.to_vec()
    };
    if let Ok(block) = plaintext.try_into() {
        return aes(block);
    }
    let (len, half) = (plaintext.len(), plaintext.len().div_ceil(2));
    let mut halves = [plaintext[..half].to_vec(), plaintext[len - half..].to_vec()];
    let divide_middle = |[left, right]: &mut [Vec<u8>; 2]| {
        if len % 2 == 1 {
            left[half - 1] &= 0xf0;
            right[0] &= 0x0f;
        }
    };
    divide_middle(&mut halves);
    for pass in 1..=4 {
        let mut block = [0; 16];
        block[..half].copy_from_slice(&halves[1 - pass % 2]);
        (block[14], block[15]) = (len as u8, pass as u8);
        halves[pass % 2].iter_mut().zip(aes(block)).for_each(|(byte, mask)| *byte ^= mask);
        divide_middle(&mut halves);
    }
    let [mut left, mut right] = halves;
    if len % 2 == 1 {
        left[half - 1] |= right.remove(0);
    }
    [left, right].concat()
}

pub fn check(data: &[u8]) {
    let mut input = Input(&data[..data.len().min(1_200)]);
    let (choice, id_len) = (input.byte(), 1 + input.byte() % 15);
    let (nonce_len, free_bits) = (4 + input.byte() % (16 - id_len), input.byte());
    let (config_id, key) = (choice / 2 % 7, (choice % 2 == 1).then_some(input.array()));
    let mut plaintext: Vec<u8> = (0..id_len + nonce_len).map(|_| input.byte()).collect();

    let mut cluster = cluster();
    let options = &mut cluster.listeners.get_mut("dns").unwrap().spec.options;
    (options.scheduler, options.quic_config_id) = (Scheduler::QuicLb, config_id);
    (options.quic_key, options.quic_nonce_length) = (key.map(|key| hex(&key)), Some(nonce_len));
    // Drain this backend, so that a datagram can reach it only through its server ID and not through the hash.
    let backends = &mut cluster.groups.get_mut("web").unwrap().backends;
    let backend = &mut backends.get_mut(&BACKENDS[0].to_string()).unwrap().spec;
    (backend.server_id, backend.draining) = (Some(hex(&plaintext[..id_len.into()])), true);

    let (mut lab, mut port) = (director(&cluster, 1), 2_000);
    let mut is_routed = |parts: &[&[u8]]| {
        port += 1;
        let datagram = parts.concat();
        let sent =
            lab.sent(&Packet::udp(at(CLIENT, port), at(VIP, DNS)).payload(&datagram).bytes());
        assert!(sent[42..].starts_with(&datagram), "the datagram was changed");
        *verified_endpoints(&sent).1.ip() == BACKENDS[0]
    };
    let encode = |config_id: u8, plaintext: &[u8]| {
        let body = key.map_or(plaintext.to_vec(), |key| encrypt(key, plaintext));
        [vec![config_id << 5 | free_bits >> 3], body].concat()
    };
    let (id, rest) = (encode(config_id, &plaintext), input.0);
    let (short, long) = ([free_bits & 0x7f], |len| [free_bits | 0x80, 0, 0, 0, 1, len]);
    assert!(is_routed(&[&short, &id, rest]) && is_routed(&[&long(id.len() as u8), &id, rest]));
    assert!(!is_routed(&[&long(id_len), &id, rest]), "bytes after the connection ID were read");
    assert!(!is_routed(&[&short, &encode(config_id + 1, &plaintext)]), "another configuration");
    plaintext[usize::from(free_bits % id_len)] ^= 1 << (free_bits >> 5);
    assert!(!is_routed(&[&short, &encode(config_id, &plaintext)]), "another server ID");
    is_routed(&[rest]);
}
