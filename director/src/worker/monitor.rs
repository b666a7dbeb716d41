//! Runs the thread that monitors the interfaces. Only this thread makes requests about an interface, because these
//! requests take a kernel lock that may be held for seconds while a card resets.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{JoinHandle, Thread};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::interfaces::{InterfaceState, Interfaces, Port};
use crate::xdp::XdpError;

/// How often the thread polls the interfaces, because the kernel does not report changes to some of their properties.
const PERIOD: Duration = Duration::from_secs(1);

/// The interface states and counters that the monitor thread last read.
#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) interfaces: ArcSwap<Vec<InterfaceState>>,
    pub(super) unsent: AtomicU64,
    pub(super) dropped_in_pair: AtomicU64,
    pub(super) lost_in_relays: AtomicU64,
    /// Set when the thread must end. If the value is true, the thread detaches the BPF programs before it ends.
    detaches: OnceLock<bool>,
}

impl Observations {
    fn record(&self, interfaces: &Interfaces, ports: &[Port]) {
        let new = Arc::new(Vec::from_iter(ports.iter().map(Port::state)));
        let old = self.interfaces.swap(new.clone());
        for fault in
            new.iter().filter(|state| !old.contains(state)).filter_map(|state| state.fault.as_ref())
        {
            tracing::warn!("{fault}");
        }
        self.unsent.store(ports.iter().map(|port| port.unsent.total).sum(), Ordering::Relaxed);
        self.lost_in_relays
            .store(interfaces.lost_in_relays.load(Ordering::Relaxed), Ordering::Relaxed);
        let dropped = interfaces.pair.dropped().unwrap_or(0);
        let before = self.dropped_in_pair.fetch_max(dropped, Ordering::Relaxed);
        interfaces.fast_lane.count_lost(dropped.saturating_sub(before));
    }
}

/// The running thread.
#[derive(Debug)]
pub(super) struct InterfaceMonitor {
    pub(super) observations: Arc<Observations>,
    thread: Thread,
    handle: Mutex<Option<JoinHandle<()>>>,
}

impl InterfaceMonitor {
    /// Attaches to the interfaces. An interface that is missing or down is tolerated, but any other fault is an error.
    pub(super) fn start(
        mut interfaces: Interfaces,
        mut ports: Vec<Port>,
    ) -> Result<InterfaceMonitor, XdpError> {
        let is_fatal = |fault: &mut XdpError| {
            !matches!(fault, XdpError::NoInterface { .. } | XdpError::InterfaceDown { .. })
        };
        let error = interfaces.update(&mut ports).err();
        if let Some(error) =
            error.or_else(|| ports.iter_mut().find_map(|port| port.fault.take_if(is_fatal)))
        {
            interfaces.detach_all(&mut ports);
            return Err(error);
        }
        let observations = Arc::new(Observations::default());
        observations.record(&interfaces, &ports);
        let shared = observations.clone();
        let run = move || loop {
            std::thread::park_timeout(PERIOD);
            match shared.detaches.get() {
                Some(true) => return interfaces.detach_all(&mut ports),
                Some(false) => return,
                None => {}
            }
            if let Err(error) = interfaces.update(&mut ports) {
                tracing::warn!("{error}");
            }
            shared.record(&interfaces, &ports);
        };
        let handle = std::thread::Builder::new().name("hf-interface".to_owned()).spawn(run);
        let handle = handle.map_err(|source| XdpError::Thread { worker: 0, source })?;
        Ok(InterfaceMonitor {
            observations,
            thread: handle.thread().clone(),
            handle: Some(handle).into(),
        })
    }

    /// Makes the thread read the interfaces at once.
    pub(super) fn wake(&self) {
        self.thread.unpark();
    }

    /// Stops the thread and waits for it. The thread removes the private veth pair as it exits.
    pub(super) fn stop(&self, detaches: bool) {
        self.observations.detaches.get_or_init(|| detaches);
        self.wake();
        let _ = self.handle.lock().take().map(JoinHandle::join);
    }
}
