//! Defines the errors that can occur while XDP is set up. Their messages include the remedy.

use std::io;

/// The reason why XDP could not be set up on an interface.
#[derive(Debug, thiserror::Error)]
pub enum XdpError {
    /// There is no such interface in this network namespace.
    #[error(
        "interface `{interface}` does not exist in this network namespace; \
         set `interface` in the node file to one that `ip -br link` lists"
    )]
    NoInterface {
        /// The interface.
        interface: String,
    },
    /// The interface is down.
    #[error(
        "interface `{interface}` is down, so an AF_XDP socket cannot be bound to it; \
         run `ip link set {interface} up`"
    )]
    InterfaceDown {
        /// The interface.
        interface: String,
    },
    /// The interface is a member of a bond, so its packets are delivered to the bond.
    #[error("interface `{interface}` is part of a bond: name the bond itself in the node file")]
    BondMember {
        /// The interface.
        interface: String,
    },
    /// Two interfaces have the same MAC address.
    #[error(
        "interfaces `{interface}` and `{other}` have the same MAC address, but the source MAC address selects a \
         packet's outgoing interface; change one with `ip link set {interface} address`"
    )]
    SameMacAddress {
        /// The second interface.
        interface: String,
        /// The first interface.
        other: String,
    },
    /// The interface has fewer queues than there are workers.
    #[error(
        "interface `{interface}` has {available} queue(s) to receive and send on, but {requested} worker(s) are configured; \
         lower `workers` in the node file, or add queues with \
         `ethtool -L {interface} combined {requested}`"
    )]
    TooFewQueues {
        /// The interface.
        interface: String,
        /// The number of receive queues that the interface has.
        available: u32,
        /// The configured number of workers.
        requested: u32,
    },
    /// The number of workers is out of range.
    #[error(
        "{workers} workers are configured, but `workers` in the node file must be between 1 and {max}"
    )]
    WorkerCount {
        /// The configured number of workers.
        workers: u32,
        /// The maximum number of workers.
        max: u32,
    },
    /// The interface's MTU is too large.
    #[error(
        "interface `{interface}` has an MTU of {mtu}, but the maximum is {max}; \
         run `ip link set {interface} mtu {max}` (or use a smaller value)"
    )]
    MtuTooLarge {
        /// The interface.
        interface: String,
        /// The interface's MTU.
        mtu: u32,
        /// The largest supported MTU.
        max: u32,
    },
    /// A system call on the interface failed.
    #[error("interface `{interface}`: {operation} failed: {source}{}", remedy(source))]
    Query {
        /// The interface.
        interface: String,
        /// The operation that failed.
        operation: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// Another XDP program is attached.
    #[error(
        "interface `{interface}` already has an XDP program, from other software or a daemon that is still running; \
         `ip -details link show {interface}` shows it, and `ip link set {interface} xdp off` removes it \
         unless a process holds it"
    )]
    Occupied {
        /// The interface.
        interface: String,
    },
    /// The XDP program could not be attached to the interface.
    #[error("interface `{interface}`: attaching the XDP program in {mode} mode failed: {reason}")]
    Attach {
        /// The interface.
        interface: String,
        /// The attach mode: "native" or "SKB".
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
    /// There are more virtual IPs (VIPs) and local IPs (LIPs) than the XDP program's address map can hold.
    #[error("{requested} VIPs and LIPs, but the XDP program supports at most {max}")]
    TooManyAddresses {
        /// The total number of VIPs and LIPs.
        requested: usize,
        /// The capacity of the map.
        max: usize,
    },
    /// An AF_XDP socket could not be set up.
    #[error("AF_XDP socket on queue {queue}: {operation} failed: {source}{}", remedy(source))]
    Socket {
        /// The receive queue.
        queue: u32,
        /// The step that failed.
        operation: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
    /// Packet memory could not be allocated.
    #[error("cannot allocate {bytes} bytes of packet memory: {source}")]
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
            "; raise the memlock limit (LimitMEMLOCK=infinity) or grant CAP_IPC_LOCK".into()
        }
        Some(libc::EAFNOSUPPORT) => "; this kernel lacks AF_XDP (CONFIG_XDP_SOCKETS)".into(),
        _ => String::new(),
    }
}
