//! Moves bodies through HTTP/2 streams, for connections to clients and to backends.
//!
//! Flow control limits the bytes that a stream holds, but every DATA frame also costs a few hundred bytes of memory,
//! however small it is. The modules here therefore limit the number of frames too, without ending the connection.

mod paced;
mod receiver;
mod sender;

pub(crate) use self::paced::Pace;
pub(crate) use self::receiver::Receiver;
pub(crate) use self::sender::{Fragment, Sender, Unsent};
