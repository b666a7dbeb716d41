//! Errors in setting up XDP. Their messages include the remedy.

use std::io;

/// Why XDP could not be set up on an interface.
#[derive(Debug, thiserror::Error)]
pub enum XdpError {
    /// There is no such interface in this network namespace.
    #[error(
        "interface `{interface}`: there is none of this name in this network namespace; \
         `ip -br link` lists them, the node file's `interface` names it"
    )]
    NoInterface {
        /// The interface.
        interface: String,
    },
    /// The interface is down.
    #[error(
        "interface `{interface}` is down, an AF_XDP socket cannot be bound to it; \
         `ip link set {interface} up`"
    )]
    InterfaceDown {
        /// The interface.
        interface: String,
    },
    /// The interface is a member of a bond, which receives its packets.
    #[error("interface `{interface}` is part of a bond: name the bond itself in the node file")]
    PartOfBond {
        /// The interface.
        interface: String,
    },
    /// Two interfaces have the same MAC address.
    #[error(
        "interfaces `{interface}` and `{other}` have the same MAC address, so nobody could tell which one a packet \
         leaves by; give one of them another with `ip link set {interface} address`"
    )]
    SameStation {
        /// The second interface.
        interface: String,
        /// The first one.
        other: String,
    },
    /// Fewer receive queues than workers.
    #[error(
        "interface `{interface}` has {has} queue(s) to receive and send on, but {wanted} worker(s) are configured; \
         lower `workers` in the node file, or raise the queues with \
         `ethtool -L {interface} combined {wanted}`"
    )]
    TooFewQueues {
        /// The interface.
        interface: String,
        /// Its receive queues.
        has: u32,
        /// The workers that were configured.
        wanted: u32,
    },
    /// The number of workers is out of range.
    #[error("{workers} workers: between 1 and {most} are possible; see `workers` in the node file")]
    WorkerCount {
        /// The workers that were configured.
        workers: u32,
        /// The maximum.
        most: u32,
    },
    /// The interface's MTU is too large.
    #[error(
        "interface `{interface}` has an MTU of {mtu}, the largest possible one is {most}; \
         `ip link set {interface} mtu {most}` (or less)"
    )]
    MtuTooLarge {
        /// The interface.
        interface: String,
        /// Its MTU.
        mtu: u32,
        /// The largest supported MTU.
        most: u32,
    },
    /// A system call on the interface failed.
    #[error("interface `{interface}`: {what} failed: {source}{}", remedy(source))]
    Query {
        /// The interface.
        interface: String,
        /// The operation that failed.
        what: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// Another XDP program is attached.
    #[error(
        "interface `{interface}` has an XDP program of somebody else (or of a daemon that still runs); \
         `ip -details link show {interface}` names it, `ip link set {interface} xdp off` removes \
         one that is not held by a process"
    )]
    Occupied {
        /// The interface.
        interface: String,
    },
    /// Attaching failed.
    #[error("interface `{interface}`: attaching the XDP program in {mode} mode failed: {reason}")]
    Attach {
        /// The interface.
        interface: String,
        /// "native" or "SKB".
        mode: &'static str,
        /// The kernel's error.
        reason: String,
    },
    /// Loading the program or its maps failed.
    #[error("loading the XDP program failed: {reason}; {REMEDY_PRIVILEGE}")]
    Load {
        /// The kernel's or the loader's error.
        reason: String,
    },
    /// A map of the program could not be used.
    #[error("XDP map `{map}`: {reason}")]
    Map {
        /// The map.
        map: &'static str,
        /// The kernel's error.
        reason: String,
    },
    /// More VIPs and LIPs than the program's map holds.
    #[error("{wanted} VIPs and LIPs, but the XDP program holds {most} at the most")]
    TooManyAddresses {
        /// VIPs and LIPs together.
        wanted: usize,
        /// The maximum.
        most: usize,
    },
    /// An AF_XDP socket could not be set up.
    #[error("AF_XDP socket on queue {queue}: {what} failed: {source}{}", remedy(source))]
    Socket {
        /// The receive queue.
        queue: u32,
        /// The step that failed.
        what: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// Packet memory could not be allocated.
    #[error("packet memory of {bytes} bytes: {source}")]
    Memory {
        /// The requested size.
        bytes: usize,
        /// The kernel's error.
        source: io::Error,
    },
    /// A worker's thread could not be started.
    #[error("starting the thread of worker {worker} failed: {source}")]
    Thread {
        /// The worker.
        worker: u32,
        /// The kernel's error.
        source: io::Error,
    },
}

const REMEDY_PRIVILEGE: &str = "root is needed, or CAP_NET_ADMIN, CAP_NET_RAW and CAP_BPF";

/// Returns the remedy for errors whose errno identifies the cause.
fn remedy(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => format!("; {REMEDY_PRIVILEGE}"),
        Some(libc::EBUSY) => "; another process holds this queue: is a holdfastd running?".into(),
        Some(libc::ENOBUFS | libc::ENOMEM) => {
            "; raise the memlock limit (LimitMEMLOCK=infinity) or give CAP_IPC_LOCK".into()
        }
        Some(libc::EAFNOSUPPORT) => "; this kernel lacks AF_XDP (CONFIG_XDP_SOCKETS)".into(),
        _ => String::new(),
    }
}
