//! Passes the requests and replies of UDP checks between the daemon and the workers. Each local port has one buffer for
//! each direction. A worker never waits for a buffer: the datagram is lost instead, and the daemon repeats its request.

use holdfast_schema::flow::FlowKey;
use parking_lot::Mutex;

use super::SLOTS;

/// The maximum length of a request, which fits every IPv6 path. A longer reply is cut to this length.
pub const MAX_DATAGRAM: usize = 1_200;

#[derive(Debug)]
struct Buffer {
    length: usize,
    bytes: [u8; MAX_DATAGRAM],
}

impl Buffer {
    const EMPTY: Buffer = Buffer { length: 0, bytes: [0; MAX_DATAGRAM] };

    fn assign(&mut self, data: &[u8]) {
        self.length = data.len().min(MAX_DATAGRAM);
        for (to, from) in self.bytes.iter_mut().zip(data) {
            *to = *from;
        }
    }

    fn data(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }
}

#[derive(Debug)]
struct Port {
    request: Buffer,
    /// The flow of `reply`, if there is a reply. It may belong to another director's check.
    replied: Option<FlowKey>,
    reply: Buffer,
}

/// The buffers of all local ports of checks.
#[derive(Debug)]
pub struct Datagrams(Vec<Mutex<Port>>);

impl Datagrams {
    pub(super) fn new() -> Datagrams {
        let port = || Port { request: Buffer::EMPTY, replied: None, reply: Buffer::EMPTY };
        Datagrams(std::iter::repeat_with(port).map(Mutex::new).take(SLOTS).collect())
    }

    fn port(&self, number: u16) -> Option<&Mutex<Port>> {
        self.0.get(usize::from(number))
    }

    /// Stores the request of a new check, and discards the reply to an earlier check.
    pub(super) fn store_request(&self, local_port: u16, request: &[u8]) {
        if let Some(mut port) = self.port(local_port).map(Mutex::lock) {
            port.request.assign(request);
            port.replied = None;
        }
    }

    /// Copies a request to the start of `to`, and returns its length.
    pub(crate) fn copy_request(&self, local_port: u16, to: &mut [u8]) -> Option<usize> {
        let port = self.port(local_port)?.try_lock()?;
        let request = port.request.data();
        to.get_mut(..request.len())?.copy_from_slice(request);
        Some(request.len())
    }

    pub(crate) fn store_reply(&self, key: &FlowKey, reply: &[u8]) {
        if let Some(mut port) = self.port(key.dst_port).and_then(Mutex::try_lock) {
            port.reply.assign(reply);
            port.replied = Some(*key);
        }
    }

    /// Removes and returns the latest reply of a flow.
    pub fn take_reply(&self, key: &FlowKey) -> Option<Vec<u8>> {
        let mut port = self.port(key.dst_port)?.lock();
        port.replied.take_if(|replied| replied == key)?;
        Some(port.reply.data().to_vec())
    }
}
