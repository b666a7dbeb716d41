//! Parses, validates and writes configuration files. The first key, `kind`, distinguishes the two kinds of file. A node
//! file configures one machine, and a cluster file configures the services of the whole cluster.
//!
//! [`spec`] holds the types. [`keys`] is the table of all keys, from which the parsers, the defaults and the reference
//! in docs/configuration.md are derived. [`mod@validate`] checks the rules that involve more than one key. The parsers
//! do not stop at the first error: they report every error, each with its line and a hint.

mod cluster_file;
mod defaults;
mod duration;
mod error;
mod forwarding;
pub mod keys;
pub mod limits;
mod node_file;
mod options;
mod read;
pub mod reference;
pub mod spec;
mod suggest;
mod text;
pub mod validate;
mod values;
mod write;

pub use cluster_file::{CheckedCluster, check_cluster, parse_cluster};
pub use duration::{DurationError, format_millis, parse_millis};
pub use error::{ConfigError, ConfigErrors};
pub use forwarding::groups_of;
pub use node_file::parse_node;
pub use options::{ClientAddress, ListenerOptions, Tunnel};
pub use read::{FileKind, kind_of};
pub use spec::*;
pub use suggest::{closest, list_existing};
pub use text::{TextError, decode};
pub use validate::{Location, SpecError, validate, validate_for, warnings};
pub use values::{ValueError, check_name, parse_address, parse_socket};
