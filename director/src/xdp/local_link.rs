//! Defines the *local link*: a veth pair over which the workers exchange packets with this machine's own kernel.

/// The end that the kernel uses.
pub const KERNEL_END: &str = "hf-local";

/// The end to which the workers' sockets are bound.
pub const WORKER_END: &str = "hf-local-xdp";

/// The MAC address of both ends. A frame with this source address leaves through the local link.
pub const MAC: [u8; 6] = [0x02, b'H', b'F', 0, 0, 1];

/// The number of queues of the workers' end. Each worker sends on its own, and the kernel sends to the first.
pub const QUEUES: u32 = 128;

/// The local link's number among a worker's interfaces.
pub(crate) const PORT: u32 = 2;
