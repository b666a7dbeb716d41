//! Tests of whole stores, with RocksDB and real threads.

mod changes;
mod cluster;
mod commits;
mod crash;
mod damage;
mod data;
mod edits;
mod history;
mod lab;
mod lookups;
mod membership;
mod pair;
mod permissions;
mod placement;
mod quic;
mod recover;
mod revert;
mod sealing;
mod threads;
mod young;
