//! Wraps the operating system and the other processes on this machine.
#![deny(unsafe_code)]

pub mod bird;
pub mod clock;
pub mod disk;
pub mod fd_store;
pub mod guard;
pub mod heartbeat;
pub mod interface;
pub mod netlink;
pub mod privileges;
pub mod shm;
pub mod sys;
