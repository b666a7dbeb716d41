//! Tests how the packet core admits a new session and chooses its backend.

mod backend_events;
mod director;
mod draining_backends;
mod fences;
mod flow_lifetime;
mod groups;
mod holding;
mod limits;
mod persistence;
mod port_reuse;
mod ports;
mod priorities;
mod quic_lb;
mod retries;
mod schedulers;
mod split_handshake;
mod split_syn;
mod udp_replies;
