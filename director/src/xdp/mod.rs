//! AF_XDP: a thin layer over the kernel's own objects, on libc alone.
//!
//! [`Steering`] is the XDP program and its maps, [`Socket`] an AF_XDP socket bound to one receive
//! queue, `Umem` the packet memory it shares with the kernel, and `ring` the four rings between
//! the two. [`Interface`] queries and configures the network interface.
//!
//! Apart from the modules that map and prefetch shared memory, this is the only place in this crate with `unsafe`.

mod error;
mod ethtool;
mod interface;
pub(crate) mod ring;
mod socket;
mod statistics;
mod steer;
#[cfg(test)]
mod steer_tests;
pub(crate) mod sys;
pub(crate) mod umem;

pub use error::XdpError;
pub use ethtool::Queues;
pub(crate) use interface::KERNEL_HEADROOM;
pub use interface::{FrameLayout, Interface};
pub(crate) use socket::Rings;
pub use socket::{KernelStatistics, Socket, SocketConfig};
#[cfg(test)]
pub(crate) use steer::map_shared_array;
pub use steer::{AttachedMode, MAX_ADDRESSES, MAX_QUEUES, SteerCounters, Steering};
pub(crate) use sys::lift_memlock_limit;
pub use sys::monotonic_ns;
