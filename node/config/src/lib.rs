//! Parses configuration files and the flags of their keys. The first key, `kind`, distinguishes the two kinds of file.
//! A node file configures one machine, and a cluster file configures the services of the whole cluster.
//!
//! The parsers follow the [key table](holdfast_schema::config::keys). They do not stop at the first error: they report
//! every error, each with its line and a hint. The crate uses no I/O.
#![forbid(unsafe_code)]

mod cluster_file;
mod error;
mod flag;
mod node;
mod node_file;
mod peer;
pub mod peer_list;
mod policy;
mod read;
pub mod reference;
mod text;
mod values;

pub use cluster_file::{CheckedCluster, check_cluster, parse_cluster, parse_rule, read_service};
pub use error::{ConfigError, ConfigErrors};
pub use flag::parse_flag;
pub use node::{
    ANNOUNCE, AnnounceSpec, DEFAULT_ADMIN_SOCKET, GENERATED_NODE_FILE, LIST_WRITER_LOCK, NODE,
    NodeSpec,
};
pub use node_file::parse_node;
pub use peer::{PEER, PeerSpec, is_reserved_as};
pub use policy::{POLICY, PolicySpec};
pub use read::{FileKind, kind_of};
pub use text::{TextError, decode, decode_lossy};
