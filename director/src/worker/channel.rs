//! Describes the sockets that a worker serves. One socket is on the private veth pair, and the others are on the
//! network cards' receive queues that are assigned to the worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::IoCounters;
use super::queue_pair::QueuePair;
use crate::fast_lane::layout::CARD_QUEUES;
use crate::steering::attach::Programs;
use crate::xdp::ring::RxObserver;
use crate::xdp::{Interface, MAX_QUEUES, Socket, SocketConfig, XdpError};

/// The part of a channel that other threads can access.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) socket: Socket,
    pub(super) receive_ring: RxObserver,
    /// The number of the network interface that the socket is bound to, or `None` for the private veth pair.
    pub(super) card: Option<u8>,
    /// The socket's index in the BPF socket map, which covers the queues of all interfaces.
    pub(super) index: u32,
    /// Whether the card has a transmit queue with the same number as this receive queue.
    pub(super) can_send: AtomicBool,
    /// Whether the worker must stop using the socket.
    pub(super) is_retired: AtomicBool,
}

impl Endpoint {
    /// Returns and clears the pending error of a socket on the private veth pair.
    pub(super) fn take_error(&self) -> Option<std::io::Error> {
        let error = self.socket.take_error()?;
        Some(std::io::Error::other(format!("the veth pair to the workers was removed: {error}")))
    }
}

/// A socket with its rings.
#[derive(Debug)]
pub(super) struct Channel {
    pub(super) queue_pair: QueuePair,
    pub(super) endpoint: Arc<Endpoint>,
    /// The number of frames that the program had redirected to the socket when the worker last measured its backlog.
    pub(super) offered: Option<u64>,
}

impl Channel {
    /// Opens a socket, and steers the queue's frames to that socket.
    pub(super) fn open(
        (interface, card): (&Interface, Option<u8>),
        queue: u32,
        size: SocketConfig,
        counters: &Arc<IoCounters>,
        programs: &mut Programs,
    ) -> Result<Channel, XdpError> {
        let (socket, rings) = Socket::open(interface, queue, size)?;
        let queue_pair = QueuePair::new(rings, counters.clone());
        let index = card.map_or(CARD_QUEUES, |port| u32::from(port) * MAX_QUEUES) + queue;
        programs.add_socket(index, &socket)?;
        let (receive_ring, (can_send, is_retired)) = (queue_pair.observer(), Default::default());
        let endpoint = Endpoint { socket, receive_ring, card, index, can_send, is_retired };
        Ok(Channel { queue_pair, endpoint: Arc::new(endpoint), offered: None })
    }

    /// The alias (see the `port` module) of this channel's card, if the channel can transmit directly on that card.
    #[inline]
    pub(super) fn egress(&self) -> Option<[u8; 6]> {
        self.queue_pair
            .card
            .filter(|_| self.endpoint.can_send.load(Ordering::Relaxed))
            .map(|(alias, _)| alias)
    }
}
