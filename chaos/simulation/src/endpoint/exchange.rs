//! Implements a simulated client's application protocol: sends the requests and verifies the responses.

use super::dialogue::{Dialogue, HEAD_LEN, Head};
use super::event::EventKind;
use super::payload::{self, Direction};

/// A client's progress in its dialogue.
#[derive(Clone, Debug)]
pub(super) struct Exchange {
    pub(super) dialogue: Dialogue,
    /// The part of the server's greeting that has yet to arrive.
    pub(super) greeting: &'static [u8],
    /// Number of requests written.
    sent: u32,
    sent_bytes: u64,
    /// Number of complete responses received.
    answered: u32,
    /// The stream offset at which the current response begins. `offset` is the offset of the next expected byte.
    response_offset: u64,
    offset: u64,
    head: Vec<u8>,
    backend: Option<u32>,
    broken: bool,
}

impl Exchange {
    pub(super) fn new(dialogue: Dialogue) -> Exchange {
        Exchange {
            dialogue,
            greeting: &[],
            sent: 0,
            sent_bytes: 0,
            answered: 0,
            response_offset: 0,
            offset: 0,
            head: Vec::new(),
            backend: None,
            broken: false,
        }
    }

    pub(super) fn expecting(self, greeting: &'static [u8]) -> Exchange {
        Exchange { greeting, ..self }
    }

    fn requests(&self) -> u32 {
        u32::from(self.dialogue.requests)
    }

    /// Whether all responses have arrived.
    pub(super) fn complete(&self) -> bool {
        self.answered == self.requests()
    }

    /// Whether the last request was written.
    pub(super) fn all_sent(&self) -> bool {
        self.sent == self.requests()
    }

    /// Whether at least half of the last response has arrived.
    pub(super) fn is_in_last_response(&self) -> bool {
        let last = self.answered + 1 == self.requests() && self.all_sent();
        let half = self.dialogue.response_len(self.answered) as u64 / 2;
        self.complete() || last && self.offset - self.response_offset >= half
    }

    /// Number of complete responses received.
    pub(super) fn answered(&self) -> u32 {
        self.answered
    }

    /// The next request's bytes.
    pub(super) fn next_request(&mut self) -> Vec<u8> {
        let request = self.dialogue.request(self.sent, self.sent_bytes);
        self.sent += 1;
        self.sent_bytes += request.len() as u64;
        request
    }

    /// Consumes bytes of the backend's stream. Returns false once the stream is corrupt.
    pub(super) fn consume(&mut self, mut bytes: &[u8], note: &mut dyn FnMut(EventKind)) -> bool {
        let matching = bytes.iter().zip(self.greeting).take_while(|(a, b)| a == b).count();
        (bytes, self.greeting) = (&bytes[matching..], &self.greeting[matching..]);
        while !bytes.is_empty() && !self.broken {
            if self.answered == self.sent {
                self.corrupt(bytes, note); // no request is outstanding
                break;
            }
            let received_len = (self.offset - self.response_offset) as usize;
            let len = self.dialogue.response_len(self.answered);
            let needed =
                if received_len < HEAD_LEN { HEAD_LEN - received_len } else { len - received_len };
            let (chunk, rest) = bytes.split_at(needed.min(bytes.len()));
            if received_len < HEAD_LEN {
                self.head.extend_from_slice(chunk);
                if let Ok(head) = <[u8; HEAD_LEN]>::try_from(self.head.as_slice()) {
                    self.check_head(&Head::parse(&head), chunk, note);
                }
            } else if let Err(offset) =
                payload::verify(self.dialogue.id.0, Direction::Down, self.offset, chunk)
            {
                let wrong = &chunk[(offset - self.offset) as usize..];
                self.offset = offset;
                self.corrupt(wrong, note);
            }
            bytes = rest;
            if self.broken {
                break;
            }
            self.offset += chunk.len() as u64;
            if self.offset - self.response_offset == len as u64 {
                note(EventKind::Delivered { number: self.answered, bytes: len as u64 });
                self.answered += 1;
                self.response_offset = self.offset;
                self.head.clear();
            }
        }
        !self.broken
    }

    fn check_head(&mut self, head: &Head, bytes: &[u8], note: &mut dyn FnMut(EventKind)) {
        if head.id != self.dialogue.id || head.number != self.answered {
            let id = self.dialogue.id.0;
            match payload::belongs_to(id, Direction::Down, self.offset, bytes) {
                None if head.id != self.dialogue.id => {
                    note(EventKind::CrossTalk { of: head.id });
                    self.broken = true;
                }
                _ => self.corrupt(bytes, note),
            }
        } else if let Some(from) = self.backend.replace(head.identity)
            && from != head.identity
        {
            note(EventKind::BackendChanged { from, to: head.identity });
        }
    }

    fn corrupt(&mut self, bytes: &[u8], note: &mut dyn FnMut(EventKind)) {
        let id = self.dialogue.id.0;
        let belongs_to = payload::belongs_to(id, Direction::Down, self.offset, bytes);
        note(EventKind::Corrupt { offset: self.offset, belongs_to });
        self.broken = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::dialogue::{Ending, Volume};
    use crate::endpoint::event::ConnectionId;
    use crate::endpoint::service::Service;

    fn dialogue(id: u64) -> Dialogue {
        Dialogue {
            id: ConnectionId(id),
            client: "192.0.2.1:5".parse().unwrap(),
            requests: 3,
            volume: Volume::Small,
            ending: Ending::ClientCloses,
        }
    }

    /// Returns a client that has sent two requests, and the two responses that the backend would send.
    fn exchange_with_two_requests() -> (Exchange, Vec<u8>, Vec<u8>) {
        let mut exchange = Exchange::new(dialogue(1));
        exchange.next_request();
        exchange.next_request();
        let first = dialogue(1).response(0, 0, 7);
        let second = dialogue(1).response(1, first.len() as u64, 7);
        (exchange, first, second)
    }

    fn kinds(exchange: &mut Exchange, bytes: &[u8]) -> Vec<EventKind> {
        let mut kinds = Vec::new();
        exchange.consume(bytes, &mut |kind| kinds.push(kind));
        kinds
    }

    fn delivered(number: u32, bytes: &[u8]) -> EventKind {
        EventKind::Delivered { number, bytes: bytes.len() as u64 }
    }

    #[test]
    fn responses_are_delivered_for_any_segmentation() {
        for cut in [1, 3, 16, 17, 100, 5_000] {
            let (mut exchange, first, second) = exchange_with_two_requests();
            let mut got = Vec::new();
            for chunk in [first.as_slice(), &second].concat().chunks(cut) {
                got.extend(kinds(&mut exchange, chunk));
            }
            assert_eq!(got, [delivered(0, &first), delivered(1, &second)], "{cut}");
            assert!(!exchange.complete());
        }
    }

    #[test]
    fn backend_change_within_stream_is_reported() {
        let (mut exchange, first, _) = exchange_with_two_requests();
        let second = dialogue(1).response(1, first.len() as u64, 8);
        kinds(&mut exchange, &first);
        let got = kinds(&mut exchange, &second);
        assert_eq!(got, [EventKind::BackendChanged { from: 7, to: 8 }, delivered(1, &second)]);
    }

    #[test]
    fn response_of_another_connection_is_reported_as_cross_talk() {
        let (mut exchange, ..) = exchange_with_two_requests();
        let of = ConnectionId(2);
        let got = kinds(&mut exchange, &dialogue(2).response(0, 0, 7));
        assert_eq!(got, [EventKind::CrossTalk { of }]);
    }

    #[test]
    fn repeated_or_premature_or_damaged_response_is_reported_as_corrupt() {
        let (mut exchange, first, second) = exchange_with_two_requests();
        kinds(&mut exchange, &first);
        let got = kinds(&mut exchange, &first);
        assert!(matches!(got[..], [EventKind::Corrupt { .. }]), "{got:?}");

        let (mut exchange, ..) = exchange_with_two_requests();
        let got = kinds(&mut exchange, &second);
        assert!(matches!(got[..], [EventKind::Corrupt { offset: 0, .. }]), "{got:?}");

        let (mut exchange, first, _) = exchange_with_two_requests();
        let mut damaged = first;
        let last = damaged.len() - 1;
        damaged[last] ^= 1;
        let got = kinds(&mut exchange, &damaged);
        assert_eq!(got, [EventKind::Corrupt { offset: last as u64, belongs_to: None }]);
        assert_eq!(kinds(&mut exchange, &second), []);

        // A third response arrives although only two requests were sent.
        let (mut exchange, first, second) = exchange_with_two_requests();
        let third = dialogue(1).response(2, (first.len() + second.len()) as u64, 7);
        kinds(&mut exchange, &[first, second].concat());
        let got = kinds(&mut exchange, &third);
        assert!(matches!(got[..], [EventKind::Corrupt { .. }]), "{got:?}");
    }

    #[test]
    fn backend_verifies_requests_and_answers_each_once() {
        for cut in [1, 47, 48, 49, 9_000] {
            let (mut exchange, mut service) = (Exchange::new(dialogue(1)), Service::new(7));
            let mut notes = 0;
            for number in 0..3 {
                for chunk in exchange.next_request().chunks(cut) {
                    assert!(service.consume(1_000, chunk, &mut |_| notes += 1));
                }
                assert_eq!(notes, number + 1);
                let response = service.respond(1_000_000).unwrap();
                assert!(exchange.consume(&response, &mut |_| {}));
                assert_eq!(service.respond(1_000_000), None);
            }
            assert!(exchange.complete() && service.all_answered());
            let mut wrong = Vec::new();
            assert!(!service.consume(2_000_000, b"more", &mut |kind| wrong.push(kind)));
            assert!(matches!(wrong[..], [EventKind::Corrupt { .. }]), "{wrong:?}");
        }
    }
}
