//! Defines the *local link*: a veth pair over which the director exchanges packets with this machine's own kernel.

/// The end that the kernel uses.
pub const KERNEL_END: &str = "hf-local";

/// The end that the director treats like a data interface.
pub const WORKER_END: &str = "hf-local-xdp";

/// The MAC address of both ends.
pub const MAC: [u8; 6] = [0x02, b'H', b'F', 0, 0, 1];
