//! Parses, edits and generates single packets. These functions do not depend on [`Core`](super::Core).

pub(super) mod frame;
pub(super) mod local_reply;
pub(super) mod packet_meta;
pub(super) mod proxy_header;
pub(super) mod tcp_edit;
pub(super) mod tcp_state;
pub(super) mod toa;
