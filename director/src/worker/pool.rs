//! Starts and stops the worker threads, and the BPF programs that pass frames to them.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use holdfast_schema::cluster::ListenerId;
use holdfast_schema::config::XdpMode;
use holdfast_schema::flow::Addr;
use parking_lot::Mutex;

use super::backlog::Backlog;
use super::channel::Channel;
use super::control::{Control, Waker};
use super::counters::IoSnapshot;
use super::interfaces::{InterfaceState, Interfaces, Port};
use super::moderation::Moderation;
use super::monitor::InterfaceMonitor;
use super::run::Worker;
use super::{Heartbeat, PacketCore};
use crate::fast_lane::FastLane;
use crate::hook::Hook;
use crate::port;
use crate::steering::{RequestMaps, SteerCounters, Steering, SynMaps, Wiring};
use crate::tables::{AccessLists, DirectTraffic, DnatSources};
use crate::xdp::{
    FrameLayout, Interface, Keeper, KernelStatistics, MAX_QUEUES, PrivatePair, SocketConfig,
    XdpError, lift_memlock_limit,
};

/// Default number of packet memory chunks per worker.
pub const DEFAULT_CHUNKS: u32 = 4096;

/// The configuration of a worker pool.
#[derive(Clone, Debug)]
pub struct PoolConfig {
    /// The name of the network interface.
    pub interface: String,
    /// The names of the data interfaces after the first, in the order of their [ports](port).
    pub other_interfaces: Vec<String>,
    /// Whether the frames that this machine sends to itself return to their interface, as LAN mode needs.
    pub loops_back: bool,
    /// Whether this machine's kernel translates VIPs, so that it can be a `dsr-l2` backend.
    pub translates_vips: bool,
    /// The packets that are left to such a kernel from the start.
    pub direct: DirectTraffic,
    /// Number of workers.
    pub workers: u16,
    /// The hook to which the program is attached.
    pub mode: XdpMode,
    /// Whether tcx is preferred to a classic filter.
    pub tcx: bool,
    /// Chunks of packet memory per worker, a power of two; see [`DEFAULT_CHUNKS`].
    pub chunks: u32,
    /// Nice value of the workers' threads, if it is to be changed.
    pub nice: Option<i32>,
    /// The fast lane's capacity, in sessions.
    pub fast_lane_sessions: u32,
    /// The shared memory cell in which each worker records its heartbeat. Workers without an entry use a private cell.
    pub heartbeats: Vec<&'static AtomicU64>,
}

impl PoolConfig {
    /// Creates a configuration with one worker on `interface` and defaults for everything else.
    pub fn new(interface: impl Into<String>) -> PoolConfig {
        PoolConfig {
            interface: interface.into(),
            other_interfaces: Vec::new(),
            loops_back: false,
            translates_vips: false,
            direct: DirectTraffic::default(),
            workers: 1,
            mode: XdpMode::Auto,
            tcx: true,
            chunks: DEFAULT_CHUNKS,
            nice: None,
            fast_lane_sessions: 0,
            heartbeats: Vec::new(),
        }
    }

    fn interfaces(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.interface).chain(&self.other_interfaces).map(String::as_str)
    }

    /// Returns a frame layout that fits the largest MTU among the existing interfaces.
    pub(crate) fn frame_layout(&self) -> FrameLayout {
        FrameLayout::for_mtu(
            self.interfaces().flat_map(|name| Interface::open(name)?.mtu()).max().unwrap_or(0),
        )
    }
}

/// The counters of one worker and its socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueCounters {
    /// The worker's counters.
    pub io: IoSnapshot,
    /// The kernel's counters for the worker's socket.
    pub kernel: KernelStatistics,
}

/// The counters of all workers and of the XDP program.
#[derive(Clone, Debug, Default)]
pub struct PoolCounters {
    /// The XDP program's counters.
    pub steer: SteerCounters,
    /// The counters of each worker.
    pub queues: Vec<QueueCounters>,
}

/// The running workers. Dropping the pool stops them and detaches the programs.
#[derive(Debug)]
pub struct Pool {
    workers: Vec<Arc<Control>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    monitor: InterfaceMonitor,
    steering: Mutex<Steering>,
    fast_lane: Arc<FastLane>,
    /// For each card, whether the fast lane has sent packets on it.
    has_sent: Vec<AtomicBool>,
    link: OwnedFd,
    on_failure: Arc<Hook>,
}

impl Pool {
    /// Like [`Pool::start_replacing`], without a previous program to replace.
    pub fn start<C: PacketCore + 'static>(
        config: &PoolConfig,
        vips: impl IntoIterator<Item = Addr>,
        lips: impl IntoIterator<Item = Addr>,
        core: impl FnMut(u32, Waker) -> C,
    ) -> Result<Pool, XdpError> {
        Pool::start_replacing(None, config, vips, lips, core)
    }

    /// Loads the XDP program, binds a socket to each queue, attaches the program, and starts a thread per worker.
    ///
    /// `previous_link` comes from [`Pool::link`] in the previous process; the programs attached through it are
    /// replaced. `core` creates a worker's packet core. On an error, everything that was set up is undone.
    pub fn start_replacing<C: PacketCore + 'static>(
        previous_link: Option<OwnedFd>,
        config: &PoolConfig,
        vips: impl IntoIterator<Item = Addr>,
        lips: impl IntoIterator<Item = Addr>,
        mut core: impl FnMut(u32, Waker) -> C,
    ) -> Result<Pool, XdpError> {
        let workers = u32::from(config.workers);
        if workers == 0 || workers > MAX_QUEUES {
            return Err(XdpError::WorkerCount { workers, max: MAX_QUEUES });
        }
        if let Err(e) = lift_memlock_limit() {
            tracing::info!(
                "cannot raise the locked-memory limit: {e}; if opening a socket fails, set \
                 LimitMEMLOCK=infinity or grant CAP_IPC_LOCK"
            );
        }
        let size = SocketConfig {
            chunks: config.chunks.max(64).next_power_of_two(),
            layout: config.frame_layout(),
        };
        let pair = PrivatePair::create(&config.interface, workers, size.layout.mtu())?;
        let count = config.interfaces().count();
        let wiring = Wiring {
            interfaces: count as u32,
            pair: pair.kernel_end.index(),
            workers,
            translates_vips: config.translates_vips,
        };
        let mut steering = Steering::load(config.fast_lane_sessions, size.layout, wiring)?;
        steering.set_direct(&config.direct)?;
        steering.set_addresses(vips, lips)?;
        let (programs, fast_lane) = (steering.programs.clone(), steering.fast_lane().clone());
        programs.lock().tries_tcx = config.tcx;
        let mut pair_links = Default::default();
        programs.lock().attach_pair(&pair, &mut pair_links)?;

        let on_failure = Arc::new(Hook::default());
        let make_worker = |queue: u32| -> Result<Worker<C>, XdpError> {
            let heartbeat = Arc::new(match config.heartbeats.get(queue as usize) {
                Some(cell) => Heartbeat::in_shared_cell(cell),
                None => Heartbeat::new(),
            });
            let thread_failed = |source| XdpError::Thread { worker: queue, source };
            let control =
                Arc::new(Control::new(heartbeat, on_failure.clone()).map_err(thread_failed)?);
            control.add(Channel::open(
                (&pair.worker_end, None),
                queue,
                size,
                &control.counters,
                &mut programs.lock(),
            )?);
            Ok(Worker {
                queue,
                channels: Vec::new(),
                poll_entries: Vec::new(),
                core: core(queue, Waker(control.clone())),
                fast_lane: fast_lane.clone(),
                control,
                nice: config.nice,
                moderation: Moderation::new(size.chunks / 2),
                backlog: Backlog::new(size.chunks / 2),
                handshake_ns: 0,
            })
        };
        let ready = (0..workers).map(make_worker).collect::<Result<Vec<_>, _>>()?;
        let workers = Vec::from_iter(ready.iter().map(|worker| worker.control.clone()));

        let keeper = Keeper::new().map_err(XdpError::Keeper)?;
        let link = keeper.holder().map_err(XdpError::Keeper)?;
        let interfaces = Interfaces {
            mode: config.mode,
            loops_back: config.loops_back,
            lost_in_relays: Arc::default(),
            translates_vips: config.translates_vips,
            size,
            workers: workers.clone(),
            programs,
            fast_lane: fast_lane.clone(),
            pair,
            pair_links,
            keeper,
            previous: previous_link.map(Keeper::unpack).unwrap_or_default(),
            retired: Vec::new(),
            disabled: Default::default(),
        };
        let ports = (0..port::COUNT).zip(config.interfaces());
        let monitor = InterfaceMonitor::start(
            interfaces,
            ports.map(|(number, name)| Port::new(number, name)).collect(),
        )?;
        let has_sent = (0..count.min(port::CARDS)).map(|_| false.into()).collect();
        let (steering, threads) = (Mutex::new(steering), Mutex::default());
        let pool =
            Pool { workers, threads, monitor, steering, fast_lane, has_sent, link, on_failure };
        for worker in ready {
            let (queue, control) = (worker.queue, worker.control.clone());
            let run = move || {
                if catch_unwind(AssertUnwindSafe(|| worker.run())).is_err() {
                    control.fail("the worker's thread has panicked");
                }
            };
            let thread = std::thread::Builder::new().name(format!("hf-worker-{queue}")).spawn(run);
            pool.threads
                .lock()
                .push(thread.map_err(|source| XdpError::Thread { worker: queue, source })?);
        }
        Ok(pool)
    }

    /// The state of each data interface.
    pub fn interfaces(&self) -> Arc<Vec<InterfaceState>> {
        self.monitor.observations.interfaces.load_full()
    }

    /// Duplicates the descriptor that keeps the programs attached to all interfaces.
    pub fn link(&self) -> Option<OwnedFd> {
        self.link.try_clone().ok()
    }

    /// The fast lane of the pool's programs.
    pub fn fast_lane(&self) -> Arc<FastLane> {
        self.fast_lane.clone()
    }

    /// The XDP program's maps for SYNs that get no session.
    pub(crate) fn syns(&self) -> Arc<Mutex<SynMaps>> {
        self.steering.lock().syns().clone()
    }

    /// The maps with which the BPF program forwards UDP requests.
    pub(crate) fn requests(&self) -> Arc<Mutex<RequestMaps>> {
        self.steering.lock().requests().clone()
    }

    /// The workers' heartbeats.
    pub fn heartbeats(&self) -> Vec<&Heartbeat> {
        self.workers.iter().map(|worker| &*worker.heartbeat).collect()
    }

    /// Records a heartbeat for each sleeping worker whose receive rings are empty. A worker that keeps sleeping
    /// although a frame is waiting gets no heartbeat, so it counts as hung. Never blocks.
    ///
    /// The first call allows the workers to take long sleeps. The caller must then repeat the call at an interval well
    /// below both the guard's timeout and the stall threshold.
    pub fn supervise(&self, now_ns: u64) {
        for (queue, control) in self.workers.iter().enumerate() {
            if !control.asleep.load(Ordering::Acquire) {
                control.supervised.store(true, Ordering::Relaxed);
                continue;
            }
            let endpoints = control.endpoints.load();
            // Check for a socket error on the sleeping worker's behalf, because removing the private pair does not wake
            // a worker from poll(). The removal affects all queues, so checking queue 0 suffices.
            match endpoints.first().filter(|_| queue == 0).and_then(|pair| pair.take_error()) {
                Some(error) => control.fail(error),
                None if endpoints.iter().all(|endpoint| endpoint.receive_ring.is_empty()) => {
                    control.heartbeat.advance(now_ns)
                }
                None => {}
            }
        }
        // When the fast lane first sends on a card, wake the monitor to check the driver's counters at once. If the
        // driver cannot send these packets, they are lost until the monitor notices.
        for (card, has_sent) in (0..).zip(&self.has_sent) {
            if !has_sent.load(Ordering::Relaxed) && self.fast_lane.sent_by(card) > 0 {
                has_sent.store(true, Ordering::Relaxed);
                self.monitor.wake();
            }
        }
    }

    /// Reads the interfaces at once, instead of within a second.
    pub fn check_interfaces(&self) {
        self.monitor.wake();
    }

    /// Replaces the destination addresses whose packets the XDP program passes to the workers.
    pub fn set_addresses(
        &self,
        vips: impl IntoIterator<Item = Addr>,
        lips: impl IntoIterator<Item = Addr>,
    ) -> Result<(), XdpError> {
        self.steering.lock().set_addresses(vips, lips)
    }

    /// Replaces the sources whose packets the XDP program passes to the workers regardless of their destination.
    pub fn set_sources(&self, sources: &DnatSources) -> Result<(), XdpError> {
        self.steering.lock().set_sources(sources)
    }

    /// Replaces the description of the packets that the programs leave to a local `dsr-l2` backend.
    pub fn set_direct(&self, traffic: &DirectTraffic) -> Result<(), XdpError> {
        self.steering.lock().set_direct(traffic)
    }

    /// Replaces the lists of clients whose packets the XDP program drops. Call this method after `set_addresses`.
    pub fn set_access(&self, access: &AccessLists) -> Result<(), XdpError> {
        // Writing a long list is slow, so it must not hold the lock that reading the counters needs.
        let maps = self.steering.lock().access().clone();
        maps.install(access, |filters| self.steering.lock().set_filters(&filters))
    }

    /// The number of packets that the XDP program has dropped, for each listener with an `allow` or `deny` list.
    pub fn denied_packets(&self) -> Result<BTreeMap<ListenerId, u64>, XdpError> {
        let maps = self.steering.lock().access().clone();
        maps.dropped()
    }

    /// Discards the frames in the receive rings, for use after the process has stalled.
    pub fn discard_rings(&self) {
        self.workers.iter().for_each(|w| w.request(&w.discard));
    }

    /// The reason why a worker exited on its own, if any did. That worker's heartbeats have stopped too.
    pub fn failure(&self) -> Option<String> {
        self.workers
            .iter()
            .enumerate()
            .find_map(|(queue, w)| Some(format!("queue {queue}: {}", w.failure.get()?)))
    }

    /// The hook that is called after a failure. [`Pool::failure`] then returns the reason.
    pub fn on_failure(&self) -> &Hook {
        &self.on_failure
    }

    /// Returns a snapshot of the counters.
    pub fn counters(&self) -> Result<PoolCounters, XdpError> {
        let mut steer = self.steering.lock().counters()?;
        steer.unsent += self.monitor.observations.unsent.load(Ordering::Relaxed);
        steer.dropped_in_pair = self.monitor.observations.dropped_in_pair.load(Ordering::Relaxed);
        steer.lost_in_relays = self.monitor.observations.lost_in_relays.load(Ordering::Relaxed);
        let queues = (0..).zip(&self.workers).map(|(queue, worker)| {
            let operation = "reading its statistics (XDP_STATISTICS)";
            let kernel = worker.statistics().map_err(|source| XdpError::Socket {
                queue,
                operation,
                source,
            })?;
            Ok(QueueCounters { io: worker.counters.snapshot(), kernel })
        });
        Ok(PoolCounters { steer, queues: queues.collect::<Result<_, XdpError>>()? })
    }

    /// Stops the workers, and detaches the programs.
    pub fn stop(&self) {
        self.shut_down(true);
    }

    /// Stops the workers. The fast lane continues while a process holds the descriptor of [`Pool::link`].
    pub fn hand_over(&self) {
        self.shut_down(false);
    }

    fn shut_down(&self, detaches: bool) {
        self.workers.iter().for_each(|worker| worker.request(&worker.stop));
        self.threads.lock().drain(..).for_each(|thread| _ = thread.join());
        self.workers.iter().for_each(|worker| worker.close());
        self.monitor.stop(detaches);
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.stop();
    }
}
