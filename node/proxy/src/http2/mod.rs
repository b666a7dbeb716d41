//! Moves bodies through HTTP/2 streams, for connections to clients and to backends.
//!
//! Flow control limits the bytes that a stream holds, but every DATA frame also costs a few hundred bytes of memory,
//! however small it is. The modules here therefore limit the number of frames too, without ending the connection.

mod empty_frames;
mod paced;
mod receiver;
mod sender;

pub(crate) use self::empty_frames::WithoutEmptyFrames;
pub(crate) use self::paced::Pace;
pub(crate) use self::receiver::Receiver;
pub(crate) use self::sender::{Fragment, Sender, Unsent};

/// Disables h2's own limit on small DATA frames. Frames that arrive after a stream's reset use up a part of this budget
/// permanently, so any finite budget would eventually close a healthy connection.
pub(crate) const FRAME_BUDGET: usize = usize::MAX;
