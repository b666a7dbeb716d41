//! Wraps the kernel's AF_XDP objects and network interfaces in a thin layer.
//!
//! [`Socket`] is an AF_XDP socket that is bound to one receive queue. `Umem` is the packet memory that the socket
//! shares with the kernel, and `ring` implements the four rings between the process and the kernel. [`Interface`]
//! queries and configures the network interface.
//!
//! In this crate, `unsafe` appears only in this module and in the modules that map and prefetch the session table.

mod error;
mod ethtool;
mod interface;
mod keeper;
mod native;
mod netlink;
mod offloads;
mod pair;
mod redirect;
pub(crate) mod ring;
mod shared_words;
mod socket;
mod statistics;
pub(crate) mod sys;
mod tap;
pub(crate) mod umem;

pub use error::XdpError;
pub use ethtool::Queues;
pub(crate) use interface::{DisabledFeatures, KERNEL_HEADROOM};
pub use interface::{FrameLayout, Interface};
pub(crate) use keeper::Keeper;
pub(crate) use native::native_obstacle;
pub(crate) use netlink::{egress_filter_handles, has_filter, remove_unused_clsact};
pub(crate) use pair::PrivatePair;
pub(crate) use redirect::RedirectPath;
pub(crate) use shared_words::SharedWords;
pub(crate) use socket::Rings;
pub use socket::{KernelStatistics, MAX_QUEUES, Socket, SocketConfig};
pub use statistics::UnsentFrames;
pub(crate) use sys::lift_memlock_limit;
pub use sys::monotonic_ns;
pub(crate) use tap::{Slots, Tap};
