//! Loads and attaches the BPF programs that steer frames to the AF_XDP sockets, and maintains their maps.
//!
//! The program steers the frames that are addressed to a VIP or a LIP.

mod access;
#[cfg(test)]
mod access_tests;
pub(crate) mod attach;
mod direct;
mod plan;
mod plan_maps;
mod requests;
mod sources;
mod syns;
#[cfg(test)]
pub(crate) mod tests;
mod trie;

use std::collections::hash_map::RandomState;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, Hasher};
use std::os::fd::AsFd;
use std::sync::Arc;

use aya::maps::{HashMap, Map, MapData, PerCpuArray};
use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported};
use aya::util::KernelVersion;
use aya::{Ebpf, EbpfLoader};
use caps::{CapSet, Capability};
use holdfast_schema::flow::Addr;
use parking_lot::Mutex;

use crate::counter_slots::COUNTER_SLOTS;
use crate::fast_lane::layout::{GROUP_BYTES, Setup};
use crate::fast_lane::syns::NOTES_PER_GROUP;
use crate::fast_lane::{FastLane, Memory};
use crate::tables::{DirectTraffic, DnatSources};
use crate::xdp::sys::{self, Mapping};
use crate::xdp::{FrameLayout, SharedWords, XdpError};
pub use access::AccessMaps;
use attach::Programs;
pub use attach::{AttachedMode, remove_leftovers};
use direct::DirectMaps;
pub(crate) use requests::RequestMaps;
use sources::SourceMaps;
pub(crate) use syns::SynMaps;

/// The compiled `bpf/steer.bpf.c`.
static PROGRAM: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/steer.bpf.o"));

/// The same program for multi-buffer frames, which not every kernel supports.
static JUMBO_PROGRAM: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/jumbo.bpf.o"));

/// [`PROGRAM`] for a disabled fast lane. It has no barriers, because Linux 5.10 rejects them even in unreachable code.
#[cfg(target_arch = "aarch64")]
static UNORDERED_PROGRAM: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/unordered.bpf.o"));
#[cfg(not(target_arch = "aarch64"))]
static UNORDERED_PROGRAM: &[u8] = PROGRAM;

/// Maximum number of VIPs and LIPs together. Must match `bpf/classify.h`.
pub const MAX_ADDRESSES: usize = 16_384;

/// Above this number of sessions, a failure to load the programs may be due to the size of the flow table.
const LARGE_TABLE_SESSIONS: u32 = 1 << 20;

/// Value of a VIP in the map of addresses.
const KIND_VIP: u32 = 1;
/// Value of a LIP in the map of addresses.
const KIND_LIP: u32 = 2;
/// Value of this machine's own addresses in the map of addresses. Packets to them are never replies to clients.
const KIND_OWN: u32 = 3;
/// The number of bits of these values. The higher bits hold the ID of a VIP's filter ([`AccessMaps`]).
const KIND_BITS: u32 = 2;

/// The program's counters, summed over all CPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SteerCounters {
    /// Frames passed to the kernel.
    pub passed: u64,
    /// Frames for a VIP or LIP that were redirected to a socket. If the socket has no room for a frame, the socket
    /// counts that loss itself.
    pub redirected: u64,
    /// Frames for a VIP or LIP that were dropped because their queue has no socket.
    pub dropped_no_socket: u64,
    /// Frames that were dropped because they are too short for their own headers.
    pub dropped_malformed: u64,
    /// Frames for a VIP or LIP that were dropped because they have a VLAN tag.
    pub dropped_vlan: u64,
    /// Frames that were dropped because their listener denies the client.
    pub dropped_denied: u64,
    /// SYNs that were dropped because their worker was behind.
    pub dropped_overload: u64,
    /// Frames that a BPF program could not send. Also includes the frames that the driver did not send, if the driver
    /// counts those.
    pub unsent: u64,
    /// Frames that the director's private veth pair has dropped.
    pub dropped_in_pair: u64,
    /// The machine's own frames that could not be returned after other programs at tc egress.
    pub lost_in_relays: u64,
}

/// The facts about the director's interfaces that the BPF programs need at load time.
#[derive(Clone, Copy, Debug)]
pub struct Wiring {
    /// The number of data interfaces.
    pub interfaces: u32,
    /// The interface index of the private veth pair's kernel-side end.
    pub pair: u32,
    /// The number of workers.
    pub workers: u32,
    /// See [`PoolConfig::translates_vips`](crate::worker::PoolConfig::translates_vips).
    pub translates_vips: bool,
}

/// The programs and their maps.
pub struct Steering {
    pub(crate) programs: Arc<Mutex<Programs>>,
    addresses: HashMap<MapData, [u8; 16], u32>,
    installed: BTreeMap<Addr, u32>,
    sources: SourceMaps,
    /// Present if this machine translates VIPs.
    direct: Option<DirectMaps>,
    access: Arc<AccessMaps>,
    syns: Arc<Mutex<SynMaps>>,
    requests: Arc<Mutex<RequestMaps>>,
    own: BTreeSet<Addr>,
    fast_lane: Arc<FastLane>,
    counters: PerCpuArray<MapData, u64>,
}

impl std::fmt::Debug for Steering {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Steering").field("addresses", &self.installed.len()).finish_non_exhaustive()
    }
}

/// Takes a map out of the loaded BPF object. The map always exists, because the object is embedded in this binary.
fn take<T>(ebpf: &mut Ebpf, name: &'static str) -> Result<T, XdpError>
where
    T: TryFrom<Map>,
    T::Error: std::fmt::Display,
{
    let map = ebpf
        .take_map(name)
        .ok_or(XdpError::Map { map: name, reason: "not in the compiled program".to_owned() })?;
    T::try_from(map).map_err(|e| XdpError::Map { map: name, reason: e.to_string() })
}

impl Steering {
    /// Loads the program into the kernel without attaching it. `sessions` is the fast lane's capacity, and `layout` is
    /// the frame layout of the sockets.
    pub fn load(sessions: u32, layout: FrameLayout, wiring: Wiring) -> Result<Steering, XdpError> {
        let key = random_key();
        let load_exactly = |sessions, enabled: bool| {
            let (program, hint) = match (layout.is_multi_buffer(), enabled) {
                (true, _) => (JUMBO_PROGRAM, " (with this MTU it needs Linux 6.6)"),
                (false, true) => (PROGRAM, ""),
                (false, false) => (UNORDERED_PROGRAM, ""),
            };
            let mut setup = FastLane::setup(sessions, layout.chunk_bytes, key, enabled);
            let copies_headers = !enabled
                && is_helper_supported(ProgramType::Xdp, BpfHelper::BPF_FUNC_xdp_load_bytes)
                    .unwrap_or(false);
            let Wiring { interfaces, pair, workers, translates_vips } = wiring;
            setup[7..].copy_from_slice(&[
                interfaces,
                pair,
                workers,
                copies_headers.into(),
                translates_vips.into(),
            ]);
            Steering::load_as(program, setup).map_err(|error| match error {
                XdpError::Load { reason } => XdpError::Load { reason: reason + hint },
                other => other,
            })
        };
        // The kernel may refuse a large table. Linux 5.10, for example, has no arrays of 4 GiB.
        let load = |mut sessions: u32, enabled| loop {
            match load_exactly(sessions, enabled) {
                Err(error) if sessions > LARGE_TABLE_SESSIONS => {
                    tracing::warn!(%error, sessions, "cannot load the fast lane; trying half its size");
                    sessions /= 2;
                }
                result => break result,
            }
        };
        if let Some(reason) = missing_barriers().or_else(missing_capability) {
            let steering = load(sessions, false)?;
            steering.fast_lane.close(reason);
            return Ok(steering);
        }
        // A kernel that rejects the fast lane, or lacks the memory for it, may still accept the program with the fast
        // lane disabled.
        let error = match load(sessions, true) {
            Ok(steering) => return Ok(steering),
            Err(error) => error,
        };
        let steering = load(sessions, false).or_else(|_| load(0, false))?;
        tracing::warn!(%error, "the kernel rejected the XDP program with the fast lane enabled");
        steering.fast_lane.close("the kernel rejected it (see the log for the reason)");
        Ok(steering)
    }

    fn load_as(program: &[u8], setup: Setup) -> Result<Steering, XdpError> {
        let failed = |e: &dyn std::error::Error| XdpError::Load { reason: error_chain(e) };
        let cpus = aya::util::nr_cpus()
            .map_err(|(file, e)| XdpError::Load { reason: format!("reading {file}: {e}") })?
            .get();
        crate::memory_hints::prefault_kernel_memory(setup[4] as usize * GROUP_BYTES);
        let mut ebpf = EbpfLoader::new()
            .override_global("setup", &setup, true)
            .map_max_entries("lines", setup[4])
            .map_max_entries("notice_rings", cpus * setup[9])
            .map_max_entries("progress_cells", crate::fast_lane::progress_cells(&setup))
            .map_max_entries("tallies", cpus)
            .map_max_entries("accounts", cpus * COUNTER_SLOTS as u32)
            .map_max_entries("request_counts", cpus * COUNTER_SLOTS as u32)
            .map_max_entries("syn_counts", cpus * plan::PLAN_LISTENERS as u32)
            .map_max_entries("syn_notes", setup[4] * NOTES_PER_GROUP as u32)
            .load(program)
            .map_err(|e| failed(&e))?;
        let (addresses, sources, counters) = (
            take(&mut ebpf, "addresses")?,
            SourceMaps::take(&mut ebpf)?,
            take(&mut ebpf, "counters")?,
        );
        let access = Arc::new(AccessMaps::take(&mut ebpf, cpus as usize)?);
        let mut memory = Memory::allocate(&setup, cpus as usize, |name, words| {
            map_shared_array(&ebpf, name, words)
        })?;
        memory.syn_notes = map_shared_array(&ebpf, "syn_notes", memory.syn_notes.get().len())?;
        let fast_lane = Arc::new(FastLane::new(memory, setup));
        Ok(Steering {
            direct: (setup[11] != 0).then(|| DirectMaps::take(&mut ebpf)).transpose()?,
            syns: Arc::new(Mutex::new(SynMaps::take(&mut ebpf, cpus as usize)?)),
            requests: Arc::new(Mutex::new(RequestMaps::take(&mut ebpf, fast_lane.clone())?)),
            programs: Arc::new(Mutex::new(Programs::new(ebpf)?)),
            addresses,
            installed: BTreeMap::new(),
            sources,
            access,
            own: BTreeSet::new(),
            fast_lane,
            counters,
        })
    }

    /// Replaces the steered addresses. New addresses are added before old ones are removed.
    pub fn set_addresses(
        &mut self,
        vips: impl IntoIterator<Item = Addr>,
        lips: impl IntoIterator<Item = Addr>,
    ) -> Result<(), XdpError> {
        let mut desired: BTreeMap<Addr, u32> = lips.into_iter().map(|a| (a, KIND_LIP)).collect();
        // A VIP keeps its filter.
        let filter = |vip| self.installed.get(&vip).map_or(0, |value| value >> KIND_BITS);
        desired.extend(vips.into_iter().map(|vip| (vip, filter(vip) << KIND_BITS | KIND_VIP)));
        if desired.len() > MAX_ADDRESSES {
            return Err(XdpError::TooManyAddresses {
                requested: desired.len(),
                max: MAX_ADDRESSES,
            });
        }
        let failed =
            |e: &dyn std::error::Error| XdpError::Map { map: "addresses", reason: error_chain(e) };
        // Remove the old addresses first only if both sets might not fit in the map together.
        let remove_first = desired.len() + self.installed.len() > MAX_ADDRESSES;
        if remove_first {
            self.remove_obsolete(&desired)?;
        }
        for (address, kind) in &desired {
            if self.installed.get(address) != Some(kind) {
                self.addresses.insert(&address.0, kind, 0).map_err(|e| failed(&e))?;
                self.installed.insert(*address, *kind);
            }
        }
        self.remove_obsolete(&desired)
    }

    /// The maps of the listeners' `allow` and `deny` lists.
    pub fn access(&self) -> &Arc<AccessMaps> {
        &self.access
    }

    /// The BPF maps that are used to handle SYNs without opening a session.
    pub(crate) fn syns(&self) -> &Arc<Mutex<SynMaps>> {
        &self.syns
    }

    /// The BPF maps that are used to forward UDP requests without opening a session.
    pub(crate) fn requests(&self) -> &Arc<Mutex<RequestMaps>> {
        &self.requests
    }

    /// Switches each steered VIP to the filter with the given ID. VIPs that are not in `filters` get no filter.
    pub fn set_filters(&mut self, filters: &BTreeMap<Addr, u32>) -> Result<(), XdpError> {
        let failed =
            |e: &dyn std::error::Error| XdpError::Map { map: "addresses", reason: error_chain(e) };
        for (address, value) in &mut self.installed {
            let kind = *value % (1 << KIND_BITS);
            let desired = filters.get(address).map_or(kind, |id| id << KIND_BITS | kind);
            if *value != desired {
                self.addresses.insert(&address.0, &desired, 0).map_err(|e| failed(&e))?;
                *value = desired;
            }
        }
        let is_steered = |(vip, _): &(&Addr, &u32)| self.installed.contains_key(*vip);
        let steered = filters.iter().filter(is_steered).map(|(vip, id)| (*vip, *id));
        self.requests.lock().filters = steered.collect();
        Ok(())
    }

    /// Replaces the set of sources whose packets are steered regardless of their destination. These sources are the
    /// backends that address their replies to clients.
    pub fn set_sources(&mut self, sources: &DnatSources) -> Result<(), XdpError> {
        // Replies to health checks come from the same sources, but go to this machine and must not be steered.
        let own = if sources.exact.is_empty() { Ok(Vec::new()) } else { sys::own_addresses() };
        let own = own.map_err(|e| XdpError::Map { map: "addresses", reason: e.to_string() })?;
        self.set_own(own.into_iter().collect())?;
        self.sources.install(sources)
    }

    /// Replaces the description of the packets that are left to the kernel, if this machine translates VIPs.
    pub fn set_direct(&mut self, traffic: &DirectTraffic) -> Result<(), XdpError> {
        self.direct.as_mut().map_or(Ok(()), |maps| maps.install(traffic))
    }

    fn set_own(&mut self, own: BTreeSet<Addr>) -> Result<(), XdpError> {
        let failed =
            |e: &dyn std::error::Error| XdpError::Map { map: "addresses", reason: error_chain(e) };
        for obsolete in self.own.difference(&own).filter(|a| !self.installed.contains_key(a)) {
            self.addresses.remove(&obsolete.0).map_err(|e| failed(&e))?;
        }
        for new in own.difference(&self.own).filter(|a| !self.installed.contains_key(a)) {
            self.addresses.insert(&new.0, &KIND_OWN, 0).map_err(|e| failed(&e))?;
        }
        self.own = own;
        Ok(())
    }

    fn remove_obsolete(&mut self, desired: &BTreeMap<Addr, u32>) -> Result<(), XdpError> {
        let obsolete: Vec<Addr> =
            self.installed.keys().filter(|a| !desired.contains_key(a)).copied().collect();
        for address in obsolete {
            self.addresses
                .remove(&address.0)
                .map_err(|e| XdpError::Map { map: "addresses", reason: error_chain(&e) })?;
            self.installed.remove(&address);
        }
        Ok(())
    }

    /// The program's fast lane.
    pub fn fast_lane(&self) -> &Arc<FastLane> {
        &self.fast_lane
    }

    /// The program's counters since it was loaded.
    pub fn counters(&self) -> Result<SteerCounters, XdpError> {
        let sum = |index: u32| -> Result<u64, XdpError> {
            let values = self
                .counters
                .get(&index, 0)
                .map_err(|e| XdpError::Map { map: "counters", reason: error_chain(&e) })?;
            Ok(values.iter().sum())
        };
        Ok(SteerCounters {
            passed: sum(0)?,
            redirected: sum(1)?,
            dropped_no_socket: sum(2)?,
            dropped_malformed: sum(3)?,
            dropped_vlan: sum(4)?,
            dropped_denied: sum(5)?,
            unsent: sum(6)?,
            dropped_overload: sum(7)?,
            dropped_in_pair: 0,
            lost_in_relays: 0,
        })
    }
}

/// The reason why the program cannot order its accesses to shared memory on this machine, if it cannot.
fn missing_barriers() -> Option<&'static str> {
    if cfg!(target_arch = "x86_64") {
        None
    } else if cfg!(target_arch = "aarch64") {
        // Linux 5.12 to 5.17 may accept the barriers, but would then interpret the whole program.
        let is_old = KernelVersion::current().is_ok_and(|v| v < KernelVersion::new(5, 18, 0));
        is_old.then_some("on arm64 it needs Linux 5.18")
    } else {
        Some("it is not supported on this CPU architecture yet")
    }
}

/// The reason why this thread must not load the fast lane, if there is one. Without `CAP_PERFMON`, the verifier also
/// follows speculative paths. It then needs many seconds, and may accept the program for one hook but not for the other.
fn missing_capability() -> Option<&'static str> {
    let has = |capability| caps::has_cap(None, CapSet::Effective, capability).unwrap_or(true);
    (!has(Capability::CAP_PERFMON) && !has(Capability::CAP_SYS_ADMIN))
        .then_some("it needs CAP_PERFMON")
}

/// Maps into this process the memory of a BPF array that is shared with the program.
pub(crate) fn map_shared_array(
    ebpf: &Ebpf,
    name: &'static str,
    words: usize,
) -> Result<SharedWords, XdpError> {
    let failed = |reason| XdpError::Map { map: name, reason };
    match ebpf.map(name) {
        Some(Map::Array(map)) => Mapping::shared(map.fd().as_fd(), words * size_of::<u64>(), 0)
            .map(SharedWords)
            .map_err(|e| failed(format!("mapping its memory: {e}"))),
        _ => Err(failed("not in the compiled program".to_owned())),
    }
}

/// Returns a random hash key that clients cannot guess.
fn random_key() -> [u32; 4] {
    // The standard library seeds `RandomState` with random numbers from the operating system.
    let random = || RandomState::new().build_hasher().finish();
    let (one, other) = (random(), random());
    [one as u32, (one >> 32) as u32, other as u32, (other >> 32) as u32]
}

/// Formats an error and its causes as one line.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
