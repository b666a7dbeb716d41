//! Runs a Raft driver on its own thread, and provides the driver's input queue, clock and shutdown.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::driver::{Driver, DriverConfig, Input, Peers, Routes};
use super::feed::Feed;
use super::group::Group;
use super::machine::Machine;
use super::status::GroupState;
use super::writer;
use crate::codec::wire::Address;
use crate::metrics::{Metrics, count};
use crate::peer::TrafficClass;
use crate::sealing::Sealing;
use crate::storage::Database;
use crate::transport::Transport;

/// The maximum number of inputs that may wait for a driver.
const MAX_INPUTS: usize = 16_384;
/// The maximum total size, in bytes, of the messages from peers that may wait in a driver's queue.
const INPUT_BYTES: usize = 256 << 20;
/// Maximum number of inputs that are handled between two polls.
const INPUTS_PER_ROUND: usize = 256;
/// Retry interval for reporting a snapshot's outcome while the driver's queue is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the key with which the secrets for a peer must be sealed, if they must be.
pub type SealingFor = Box<dyn Fn(DirectorId) -> Option<Sealing> + Send + Sync>;

/// The resources that a driver's thread uses.
pub struct Environment {
    /// The driver's database.
    pub db: Database,
    /// The connections to the other directors.
    pub transport: Arc<dyn Transport>,
    /// Selects the peers that receive sealed entries and snapshots.
    pub sealing: SealingFor,
    /// The runtime that sends snapshots.
    pub runtime: tokio::runtime::Handle,
    /// Notified when a group's leader, term, configuration or readiness changes.
    pub changes: watch::Sender<()>,
    /// Called at the start of the driver's thread.
    pub on_thread: fn(),
}

impl Input {
    /// The size in bytes of an input from a peer, or 0 for other inputs.
    fn size(&self) -> usize {
        match self {
            Input::Raft(_, messages) => messages.iter().map(|m| m.message.len()).sum(),
            Input::Snapshot(_, _, _, image) => image.len(),
            Input::Subscriptions(_, batch) => batch.size(),
            Input::Forwarded(_, batch) => batch.len(),
            _ => 0,
        }
    }
}

/// Updates that bypass the driver's queue, because they must not be lost when the queue is full. Only the latest update
/// of each kind is kept.
#[derive(Default)]
struct Updates {
    members: Mutex<Option<Arc<Routes>>>,
    attached: AtomicBool,
    steady: AtomicBool,
}

impl Updates {
    fn take(&self) -> impl Iterator<Item = Input> {
        let members = self.members.lock().take().map(Input::Members);
        let attached = self.attached.swap(false, Ordering::AcqRel).then_some(Input::SinkAttached);
        let steady = Input::Steady(self.steady.load(Ordering::Acquire));
        members.into_iter().chain(attached).chain([steady])
    }
}

/// A handle for sending inputs to a driver.
#[derive(Clone)]
pub struct Handle {
    inputs: SyncSender<Input>,
    updates: Arc<Updates>,
    metrics: Arc<Metrics>,
    stopped: Arc<AtomicBool>,
    bytes: Arc<AtomicUsize>,
}

impl Handle {
    /// Queues an input. Returns false if the driver has stopped or its queue is full. An input that does not fit in the
    /// queue is counted as a dropped message.
    pub fn send(&self, input: Input) -> bool {
        let size = input.size();
        if size > 0 && self.bytes.fetch_add(size, Ordering::Relaxed) > INPUT_BYTES {
            self.bytes.fetch_sub(size, Ordering::Relaxed);
            count(&self.metrics.messages_dropped);
            return false;
        }
        let sent = self.try_send(input);
        if !sent {
            self.bytes.fetch_sub(size, Ordering::Relaxed);
        }
        sent
    }

    fn try_send(&self, input: Input) -> bool {
        match self.inputs.try_send(input) {
            Ok(()) => true,
            Err(TrySendError::Full(_)) => {
                count(&self.metrics.messages_dropped);
                false
            }
            Err(TrySendError::Disconnected(_)) => {
                self.stopped.store(true, Ordering::Relaxed);
                false
            }
        }
    }

    /// Reports a membership change. The update is never lost. `routes` is called under a lock. If two threads report a
    /// change concurrently, the driver therefore gets the membership that was read later.
    pub fn set_members(&self, routes: impl FnOnce() -> Routes) {
        let mut members = self.updates.members.lock();
        *members = Some(Arc::new(routes()));
        drop(members);
        self.wake();
    }

    /// Reports that a sink, the receiver of applied session changes, has been attached. The update is never lost.
    pub fn notify_attached(&self) {
        self.updates.attached.store(true, Ordering::Release);
        self.wake();
    }

    /// Notifies the driver whether the cluster is *steady*: no member is down, and every member has recent heartbeats
    /// from all others. Returns whether the value has changed. The update cannot be lost, because it bypasses the input
    /// queue.
    pub fn set_steady(&self, steady: bool) -> bool {
        let has_changed = self.updates.steady.swap(steady, Ordering::AcqRel) != steady;
        if has_changed {
            self.wake();
        }
        has_changed
    }

    /// The value of the last call to [`Handle::set_steady`].
    pub fn is_steady(&self) -> bool {
        self.updates.steady.load(Ordering::Acquire)
    }

    fn wake(&self) {
        // A failed send is harmless. A driver with a full queue is already awake, and checks for updates in each loop.
        let _ = self.inputs.try_send(Input::Written);
    }

    /// Whether the driver has ended.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }
}

/// Creates a driver's input queue. The queue is created before the driver, so that the driver's state machines can be
/// given the queue's handle.
pub fn inputs(metrics: &Arc<Metrics>) -> (Handle, Receiver<Input>) {
    let (inputs, queue) = sync_channel(MAX_INPUTS);
    let handle = Handle {
        inputs,
        updates: Arc::default(),
        metrics: metrics.clone(),
        stopped: Arc::default(),
        bytes: Arc::default(),
    };
    (handle, queue)
}

/// A running driver.
pub struct DriverThread {
    /// The handle for sending inputs to the driver.
    pub handle: Handle,
    /// The published states of the groups, in order.
    pub states: Vec<Arc<GroupState>>,
    thread: Option<JoinHandle<()>>,
}

impl DriverThread {
    /// Stops the driver and waits for its thread to exit.
    pub fn stop(&mut self) {
        if let Some(thread) = self.thread.take() {
            // The stop request must not be lost, so block while the queue is full.
            let _ = self.handle.inputs.send(Input::Stop);
            let _ = thread.join();
        }
    }
}

impl Drop for DriverThread {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Sends a driver's messages and snapshots through the transport.
struct Network {
    transport: Arc<dyn Transport>,
    sealing: SealingFor,
    runtime: tokio::runtime::Handle,
    driver: Handle,
}

async fn send_sealed(
    transport: Arc<dyn Transport>,
    sealing: Sealing,
    to: DirectorId,
    mut header: Bytes,
    mut image: Bytes,
) -> Result<(), String> {
    let seal = move || sealing.snapshot(&mut header, &mut image).map(|()| (header, image));
    let (header, image) = tokio::task::spawn_blocking(seal).await.map_err(|e| e.to_string())??;
    transport.send_snapshot(to, header, image).await
}

impl Peers for Network {
    fn send(&self, to: DirectorId, class: TrafficClass, message: Bytes) {
        // Only this class carries entries.
        let sealing = (self.sealing)(to).filter(|_| class == TrafficClass::Log);
        match sealing.map(|sealing| sealing.batch(&message)).unwrap_or(Ok(message)) {
            Ok(message) => self.transport.send(to, class, message),
            Err(reason) => tracing::error!(director = %to, reason, "cannot seal log entries"),
        }
    }

    fn send_periodic(&self, to: DirectorId, message: Bytes) {
        self.transport.send_periodic(to, message);
    }

    fn send_with_next_heartbeat(&self, to: DirectorId, message: Bytes) {
        self.transport.send_with_next_heartbeat(to, message);
    }

    fn is_congested(&self, to: DirectorId, class: TrafficClass) -> bool {
        self.transport.is_congested(to, class)
    }

    fn send_snapshot(&self, to: DirectorId, address: Address, header: Bytes, image: Bytes) {
        let driver = self.driver.clone();
        let sent: BoxFuture<'static, _> = match (self.sealing)(to) {
            Some(sealing) => {
                Box::pin(send_sealed(self.transport.clone(), sealing, to, header, image))
            }
            None => self.transport.send_snapshot(to, header, image),
        };
        self.runtime.spawn(async move {
            let result = sent.await;
            if let Err(reason) = &result {
                tracing::warn!(director = %to, reason, "snapshot not sent");
            }
            while !driver.send(Input::SnapshotSent(address, result.is_ok())) {
                if driver.is_stopped() {
                    break;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        });
    }
}

/// Starts a driver on a thread of its own.
pub fn start<M: Machine>(
    config: DriverConfig,
    groups: Vec<Group<M>>,
    environment: Environment,
    routes: Routes,
    feed: Option<Arc<Feed>>,
    (handle, inputs): (Handle, Receiver<Input>),
) -> std::io::Result<DriverThread> {
    let (name, metrics) = (config.name, config.metrics.clone());
    let Environment { db, transport, sealing, runtime, changes, on_thread } = environment;
    let disk = writer::start(name, db, metrics, handle.inputs.clone())?;
    let peers = Arc::new(Network { transport, sealing, runtime, driver: handle.clone() });
    let driver = Driver::new(config, groups, disk, peers, routes, feed, Duration::ZERO);
    let states = driver.states();
    let started = Instant::now();
    let mut driver_loop = DriverLoop { driver, inputs, handle: handle.clone(), changes, started };
    let published = states.clone();
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        on_thread();
        // raft-rs panics on violated invariants. Catch the panic and mark the replicas as halted.
        let result = catch_unwind(AssertUnwindSafe(|| driver_loop.run()));
        let reason = match result {
            Ok(Ok(())) => return,
            Ok(Err(reason)) => reason,
            Err(panic) => panic_text(panic.as_ref()),
        };
        tracing::error!(driver = name, reason, "the Raft driver failed");
        for s in published.iter() {
            s.halt(&reason);
        }
        driver_loop.changes.send_replace(());
    })?;
    Ok(DriverThread { handle, states, thread: Some(thread) })
}

struct DriverLoop<M: Machine> {
    driver: Driver<M>,
    inputs: Receiver<Input>,
    handle: Handle,
    changes: watch::Sender<()>,
    started: Instant,
}

impl<M: Machine> DriverLoop<M> {
    fn run(&mut self) -> Result<(), String> {
        loop {
            let wait = self.driver.next_deadline().saturating_sub(self.started.elapsed());
            let first = self.inputs.recv_timeout(wait);
            let now = self.started.elapsed();
            match first {
                Ok(input) => {
                    let more = std::iter::from_fn(|| self.inputs.try_recv().ok());
                    for input in std::iter::once(input).chain(more.take(INPUTS_PER_ROUND)) {
                        self.handle.bytes.fetch_sub(input.size(), Ordering::Relaxed);
                        if !self.driver.handle_input(input, now)? {
                            return self.driver.finish(now);
                        }
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.driver.finish(now),
            }
            for update in self.handle.updates.take() {
                self.driver.handle_input(update, now)?;
            }
            self.driver.poll(self.started.elapsed())?;
            if self.driver.groups.iter().filter(|g| g.state.take_changed()).count() > 0 {
                self.changes.send_replace(());
            }
        }
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    format!("internal error: {}", text.unwrap_or("panic"))
}
