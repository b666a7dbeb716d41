//! Defines the errors that can occur while XDP is set up. Their messages include the remedy.

use std::io;

/// The reason why XDP could not be set up on an interface.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum XdpError {
    /// There is no such interface in this network namespace.
    #[error(
        "interface `{interface}` does not exist in this network namespace; \
         create it, or name one in the node file that `ip -br link` lists"
    )]
    NoInterface { interface: String },
    /// The interface is down.
    #[error("interface `{interface}` is down; run `ip link set {interface} up`")]
    InterfaceDown { interface: String },
    /// The interface is a member of a bond or bridge. The addresses and routes belong to that device, not to its
    /// members.
    #[error(
        "interface `{interface}` is part of a bond or bridge: name that device in the node file"
    )]
    BondMember { interface: String },
    /// The interface's frames have no Ethernet header.
    #[error("interface `{interface}` is not an Ethernet interface")]
    NotEthernet { interface: String },
    /// The interface's frames do not fit into the packet memory.
    #[error(
        "interface `{interface}` has an MTU of {mtu}, but the daemon has started with buffers for {max}; restart holdfastd"
    )]
    MtuRaised { interface: String, mtu: u32, max: u32 },
    /// Another daemon still has AF_XDP sockets on the private veth pair.
    #[error("a running holdfastd uses interface `{interface}`")]
    InUse { interface: String },
    /// The private veth pair could not be set up.
    #[error(
        "setting up the workers' veth pair failed: {0}; it needs the kernel module veth and CAP_NET_ADMIN"
    )]
    Pair(io::Error),
    /// The descriptors of the attached programs could not be stored for other processes.
    #[error("storing the links of the BPF programs failed: {0}")]
    Keeper(io::Error),
    /// The number of workers is out of range.
    #[error(
        "{workers} workers are configured, but `workers` in the node file must be between 1 and {max}"
    )]
    WorkerCount { workers: u32, max: u32 },
    /// The interface's MTU is too large.
    #[error(
        "interface `{interface}` has an MTU of {mtu}, but the maximum is {max}; \
         run `ip link set {interface} mtu {max}` (or use a smaller value)"
    )]
    MtuTooLarge { interface: String, mtu: u32, max: u32 },
    /// A system call on the interface failed.
    #[error("interface `{interface}`: {operation} failed: {source}{}", remedy(source))]
    Query { interface: String, operation: &'static str, source: io::Error },
    /// A program could not be attached to the interface.
    #[error("interface `{interface}`: attaching to {hook} failed: {reason}")]
    Attach {
        interface: String,
        /// "native XDP" or "tc".
        hook: &'static str,
        reason: String,
    },
    /// Loading the program or its maps failed.
    #[error("loading the BPF program failed: {reason}; {REMEDY_PRIVILEGE}")]
    Load {
        /// The kernel's or the loader's error.
        reason: String,
    },
    /// A map of the program could not be used.
    #[error("XDP map `{map}`: {reason}")]
    Map { map: &'static str, reason: String },
    /// There are more virtual IPs (VIPs) and local IPs (LIPs) than the XDP program's address map can hold.
    #[error("{requested} VIPs and LIPs, but the XDP program supports at most {max}")]
    TooManyAddresses {
        /// The total number of VIPs and LIPs.
        requested: usize,
        max: usize,
    },
    /// An AF_XDP socket could not be set up.
    #[error("AF_XDP socket on queue {queue}: {operation} failed: {source}{}", remedy(source))]
    Socket { queue: u32, operation: &'static str, source: io::Error },
    /// Packet memory could not be allocated.
    #[error("cannot allocate {bytes} bytes of packet memory: {source}")]
    Memory { bytes: usize, source: io::Error },
    /// A worker's thread could not be started.
    #[error("starting the thread of worker {worker} failed: {source}")]
    Thread { worker: u32, source: io::Error },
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
