//! Decodes the datagrams of commits, and encodes them again.

use holdfast_schema::protection::Datagram;
use holdfast_state_store::codec;
use holdfast_state_store::codec::datagram::{DatagramFrame, encode_frames};

/// Takes the body of a frame.
pub fn check(body: &[u8]) {
    let Some(DatagramFrame(datagram)) = codec::decode_body(body) else { return };
    let mut received = Vec::new();
    encode_frames(datagram.clone(), &mut |frame| {
        received.extend(items(codec::decode::<DatagramFrame>(frame).unwrap().0));
    });
    assert_eq!(received, items(datagram));
}

/// Makes one datagram for each item of a list.
fn items(datagram: Datagram) -> Vec<Datagram> {
    match datagram {
        Datagram::Commits(origin, all) => {
            all.into_iter().map(|commit| Datagram::Commits(origin, vec![commit])).collect()
        }
        Datagram::Verdicts(origin, all) => {
            all.into_iter().map(|verdict| Datagram::Verdicts(origin, vec![verdict])).collect()
        }
        other => vec![other],
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let list = |tag: u8, item: &[u8]| [vec![tag; 11], vec![150, 0], item.repeat(150)].concat();
    let seeds = vec![
        // Commits whose records set one byte of an address.
        list(0, &[7, 0, 0, 0, 1, 2, 0, 0, 1, 9]),
        list(1, &[7, 0, 0, 0, 1, 0, 0, 0]),
        codec::encode_body(&DatagramFrame(Datagram::Probe(1))),
        codec::encode_body(&DatagramFrame(Datagram::ProbeReply { sent_us: 1, accepts: true })),
    ];
    assert!(seeds.iter().all(|seed| codec::decode_body::<DatagramFrame>(seed).is_some()));
    seeds
}
