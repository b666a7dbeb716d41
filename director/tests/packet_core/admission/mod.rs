//! Tests how the packet core admits a new session and chooses its backend.

mod director;
mod draining_backends;
mod groups;
mod holding;
mod limits;
mod persistence;
mod port_reuse;
mod ports;
mod retries;
mod schedulers;
mod split_handshake;
mod split_syn;
