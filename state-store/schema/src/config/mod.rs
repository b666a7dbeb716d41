//! Defines, validates and writes the cluster's configuration. The crate `holdfast-config` parses its files.
//!
//! [`keys`] is the table of all keys, from which the parsers, the writer, the flags and the reference in
//! docs/configuration.md are derived. [`mod@validate`] checks the rules that involve more than one key.

mod address_groups;
mod backend;
mod defaults;
mod discovery;
mod discovery_rules;
mod drains;
mod duration;
mod encoding;
mod first_keys;
mod forwarding;
mod further_checks;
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
mod http_summary;
mod http_syntax;
mod http_template;
mod http_warnings;
pub mod keys;
pub mod limits;
mod list_warnings;
mod listener;
mod modes;
mod numbers;
mod owner;
mod rules;
mod servers;
mod session_copies;
mod settings;
mod site;
mod site_adoption;
mod site_edits;
mod site_lowering;
mod site_rules;
mod spec;
mod suggest;
pub mod validate;
mod value;
pub mod values;
mod warnings;
mod write;

pub use address_groups::AddressGroup;
pub use backend::{BackendSpec, endpoint_text};
pub use discovery::{AddressFamily, DiscoverySpec, DiscoveryType, EtcdEndpoint};
pub use drains::DrainNames;
pub use duration::{DurationError, format_millis, parse_millis};
pub use forwarding::{groups_of, is_unicast};
pub use group::{FailbackDelay, GroupKind, GroupSpec};
pub use health::{
    CheckProxyHeader, CheckStep, CheckType, HealthCheck, HealthSpec, implied_check_port,
};
pub use http::{
    AccessLog, BackendProtocol, BackendSni, CookieMode, Corrections, HttpOptions, LogFormat,
    PROXIED_IDLE_TIMEOUT_MS, RuleSpec, SameSite, SplitSpec, TlsVersion,
};
pub use http_bypass::bypassed_rules;
pub use http_condition::{FieldCondition, FieldTest};
pub use http_request::{ErrorPage, RequestBody, RequestOptions, parse_size};
pub use http_summary::{RuleSummary, Rules};
pub use http_syntax::split_header;
pub use http_template::{Template, Variable};
pub use http_warnings::shadowed_rules;
pub use listener::{
    ClientAddress, DEFAULT_GROUP, ListenerOptions, ListenerProtocol, ListenerSpec, NewUdp,
    NoBackend, REQUEST_PORTS, ReplicateAfter, Scheduler, SynCookies, Tunnel, UdpRequests,
    UnknownSession,
};
pub use modes::{AnnounceMode, XdpMode};
pub use numbers::NumberSet;
pub use owner::OwnerSpec;
pub use servers::{Server, parse_port};
pub use session_copies::SessionCopies;
pub use settings::{Keys, Settings, assign};
pub use site::SiteSpec;
pub use site_lowering::{Fronts, SiteListener, SiteListeners};
pub use spec::{ClusterSpec, UsedKey};
pub use suggest::{closest, list_existing};
pub use validate::{Location, Restrictions, SpecError, validate, validate_for};
pub use value::{Fields, Setting, Value};
pub use values::{ValueError, check_name, parse_address, parse_endpoint, parse_socket};
pub use warnings::warnings;
pub use write::{REDACTED, table_text};
