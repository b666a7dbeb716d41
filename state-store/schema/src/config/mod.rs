//! Parses, validates and writes configuration files. The first key, `kind`, distinguishes the two kinds of file. A node
//! file configures one machine, and a cluster file configures the services of the whole cluster.
//!
//! [`keys`] is the table of all keys, from which the parsers, the writer, the flags and the reference in
//! docs/configuration.md are derived. [`mod@validate`] checks the rules that involve more than one key. The parsers do
//! not stop at the first error: they report every error, each with its line and a hint.

mod address_groups;
mod backend;
mod cluster_file;
mod discovery;
mod discovery_rules;
mod duration;
mod encoding;
mod error;
mod flag;
mod forwarding;
mod group;
mod group_rules;
mod health;
mod health_rules;
mod http;
mod http_bypass;
mod http_condition;
mod http_dependencies;
mod http_owned;
mod http_request;
mod http_rules;
mod http_syntax;
mod http_template;
mod http_warnings;
pub mod json_defaults;
pub mod keys;
pub mod limits;
mod list_warnings;
mod listener;
mod node;
mod node_file;
mod numbers;
mod owner;
mod peer;
mod policy;
mod read;
pub mod reference;
mod rules;
mod session_copies;
mod settings;
mod spec;
mod suggest;
mod text;
pub mod validate;
mod value;
mod values;
mod write;

pub use address_groups::AddressGroup;
pub use backend::{BackendSpec, endpoint_text};
pub use cluster_file::{CheckedCluster, check_cluster, parse_cluster, parse_rule};
pub use discovery::{AddressFamily, DiscoverySpec, DiscoveryType, EtcdEndpoint};
pub use duration::{DurationError, format_millis, parse_millis};
pub use error::{ConfigError, ConfigErrors};
pub use forwarding::{groups_of, is_unicast};
pub use group::{GroupKind, GroupSpec};
pub use health::{
    CheckProxyHeader, CheckStep, CheckType, HealthCheck, HealthSpec, implied_check_port,
};
pub use http::{
    AccessLog, BackendProtocol, BackendSni, CookieMode, Corrections, HttpOptions, LogFormat,
    PROXIED_IDLE_TIMEOUT_MS, RuleSpec, SameSite, SplitSpec,
};
pub use http_bypass::bypassed_rules;
pub use http_condition::{FieldCondition, FieldTest};
pub use http_request::{ErrorPage, RequestOptions, parse_size};
pub use http_syntax::split_header;
pub use http_template::{Template, Variable};
pub use http_warnings::shadowed_rules;
pub use listener::{
    ClientAddress, DEFAULT_GROUP, ListenerOptions, ListenerProtocol, ListenerSpec, NewUdp,
    NoBackend, ReplicateAfter, Scheduler, SynCookies, Tunnel, UnknownSession,
};
pub use node::{AnnounceMode, AnnounceSpec, DEFAULT_ADMIN_SOCKET, NodeSpec, XdpMode};
pub use node_file::parse_node;
pub use numbers::NumberSet;
pub use owner::OwnerSpec;
pub use peer::{PeerSpec, is_reserved_as};
pub use policy::PolicySpec;
pub use read::{FileKind, kind_of};
pub use session_copies::SessionCopies;
pub use settings::{Keys, Settings};
pub use spec::{ClusterSpec, UsedKey};
pub use suggest::{closest, list_existing};
pub use text::{TextError, decode};
pub use validate::{Location, SpecError, validate, validate_for, warnings};
pub use value::{Fields, Setting, Value};
pub use values::{ValueError, check_name, parse_address, parse_endpoint, parse_socket};
pub use write::table_text;
