//! Passes the messages of one connection to the handler, in order.
//!
//! Waking another thread costs more CPU time than handling a small message. The thread `hf-peers` therefore offers each
//! message to the handler directly, unless earlier messages still wait. A rate limit moves the work to another thread
//! under heavy load, so that the work cannot delay heartbeats.
//!
//! Control connections offload their work to the thread `hf-messages`, which has the same priority as `hf-peers`. If
//! they used the handler's async runtime, queries and Raft heartbeats would be delayed on a busy machine.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_schema::cluster::DirectorId;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::TrafficClass;
use super::network::Shared;
use super::pacer::Pacer;
use crate::codec;
use crate::codec::compact::CompactRegister;
use crate::codec::wire::Lookups;

/// The rate at which `hf-peers` handles messages itself, in bytes per second. That is about 90,000 registrations.
const DIRECT_BYTES_PER_S: u64 = 16 << 20;

/// The amount that `hf-peers` handles itself at once, in bytes.
const DIRECT_BURST_BYTES: u64 = 64 << 10;

/// The maximum total size of a connection's messages that wait for the handler. A message above this size is queued
/// only when no other message waits.
const BACKLOG_BYTES: usize = 4 << 20;

/// The number of bytes that are added to each message's length, so that both limits also apply to empty messages.
const OVERHEAD_BYTES: usize = 256;

/// `CompactRegister` and `Lookups` messages cost about this many times as much work per byte as other messages.
const DENSITY: usize = 4;

/// Creates the rate limit, which all connections share.
pub(super) fn pacer() -> Pacer {
    Pacer::new(DIRECT_BYTES_PER_S, DIRECT_BURST_BYTES)
}

/// Starts the thread `hf-messages`, which runs until the transport stops.
pub(super) fn start_thread(
    on_start: fn(),
    mut stop: watch::Receiver<bool>,
) -> std::io::Result<Handle> {
    let runtime = Builder::new_current_thread().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name("hf-messages".to_owned()).spawn(move || {
        on_start();
        let _ = runtime.block_on(stop.wait_for(|stop| *stop));
    })?;
    Ok(handle)
}

pub(super) struct Dispatcher {
    shared: Arc<Shared>,
    from: DirectorId,
    class: TrafficClass,
    backlog: mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>,
    /// The free room in `backlog`, in bytes. A message occupies its room until the handler has returned.
    room: Arc<Semaphore>,
}

impl Dispatcher {
    pub(super) fn start(shared: &Arc<Shared>, from: DirectorId, class: TrafficClass) -> Dispatcher {
        let (backlog, mut waiting) = mpsc::unbounded_channel::<(Bytes, OwnedSemaphorePermit)>();
        let (handler, context) = (shared.handler.clone(), shared.handler_runtime.clone());
        let runtime = match class {
            TrafficClass::Control => &shared.message_runtime,
            TrafficClass::Log => &shared.handler_runtime,
        };
        shared.spawn(runtime, async move {
            while let Some((message, room)) = waiting.recv().await {
                let _context = context.enter();
                handler.message(from, class, message);
                drop(room);
            }
        });
        let room = Arc::new(Semaphore::new(BACKLOG_BYTES));
        Dispatcher { shared: shared.clone(), from, class, backlog, room }
    }

    /// Handles or queues a message. Waits while the backlog is full, so that QUIC's flow control stops the sender.
    pub(super) async fn dispatch(&self, message: Bytes) {
        let (shared, bytes) = (&self.shared, message.len() + OVERHEAD_BYTES);
        let is_dense = codec::is::<CompactRegister>(&message) || codec::is::<Lookups>(&message);
        let work = if is_dense { message.len() * DENSITY + OVERHEAD_BYTES } else { bytes };
        let is_next = self.room.available_permits() == BACKLOG_BYTES;
        let is_direct = is_next && shared.direct_pacer.lock().try_take(shared.now(), work as u64);
        if is_direct && shared.handler.try_message(self.from, self.class, &message) {
            return;
        }
        let room = self.room.clone().acquire_many_owned(bytes.min(BACKLOG_BYTES) as u32).await;
        if let Ok(room) = room {
            // The send fails only if the transport is stopping.
            let _ = self.backlog.send((message, room));
        }
    }
}
