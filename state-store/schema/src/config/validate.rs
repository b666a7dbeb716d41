//! Validates a cluster configuration against the rules that do not depend on the state of a running cluster.
//!
//! The parsers apply the rules to files. The control group applies the same rules to changes from the admin API, so the
//! rules cannot be bypassed. Validation is deterministic and takes linear time, except for the checks of the few
//! prefixes in the LIP pool.

use std::collections::HashMap;
use std::fmt;

use super::ClusterSpec;
use crate::flow::Protocol;
use crate::format::Format;

/// A rule that the configuration breaks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpecError {
    /// The location of the error.
    pub location: Location,
    /// A description of the error that names every object involved.
    pub message: String,
    /// A hint on how to fix the error. The hint may be empty.
    pub hint: String,
    /// Whether the only problem is that Holdfast does not support the feature yet.
    pub unsupported: bool,
}

impl SpecError {
    /// Returns the message to display. The wording of `message` itself may be replicated state.
    pub fn text(&self) -> String {
        super::first_keys::reworded(&self.message)
    }
}

impl fmt::Display for SpecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}

/// A location in a [`ClusterSpec`]. The numbers are indexes into its lists, and the string is the name of a TOML key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Location {
    /// A top-level key.
    Cluster(&'static str),
    /// A prefix of the LIP pool.
    LipPool(usize),
    /// A listener's key.
    Listener(usize, &'static str),
    /// A rule's key. The indexes are those of the listener and of the rule within the listener.
    Rule(usize, usize, &'static str),
    /// A site's key.
    Site(usize, &'static str),
    /// The key of a site's rule. The indexes are those of the site and of the rule within the site.
    SiteRule(usize, usize, &'static str),
    /// A key of a group or of its health check.
    Group(usize, &'static str),
    /// A backend's key. The indexes are those of the group and of the backend within the group.
    Backend(usize, usize, &'static str),
    /// A discovery source's key. The indexes are those of the group and of the source within the group.
    Discovery(usize, usize, &'static str),
    /// A configuration key of the owner with this index.
    Owner(usize, &'static str),
}

impl Location {
    /// The location of another key of the same table. The empty key stands for the table's header.
    pub fn with_key(self, key: &'static str) -> Location {
        match self {
            Location::Cluster(_) | Location::LipPool(_) => self,
            Location::Listener(index, _) => Location::Listener(index, key),
            Location::Rule(listener, index, _) => Location::Rule(listener, index, key),
            Location::Site(index, _) => Location::Site(index, key),
            Location::SiteRule(site, index, _) => Location::SiteRule(site, index, key),
            Location::Group(index, _) => Location::Group(index, key),
            Location::Backend(group, index, _) => Location::Backend(group, index, key),
            Location::Discovery(group, index, _) => Location::Discovery(group, index, key),
            Location::Owner(index, _) => Location::Owner(index, key),
        }
    }
}

/// The additional rules under which the entries of an old log were validated.
#[derive(Clone, Copy, Default, Debug)]
pub struct Restrictions {
    /// IPv6 and the modes other than full NAT are refused.
    pub only_ipv4_full_nat: bool,
    /// Tagged keys are not checked, and every backend needs a port.
    pub only_first_keys: bool,
    /// A check's timeout may not exceed its interval.
    pub only_short_timeouts: bool,
}

/// Returns an error for every rule that the configuration breaks. The list is empty if the configuration is valid.
pub fn validate(spec: &ClusterSpec) -> Vec<SpecError> {
    let format = Format::NEWEST;
    let restrictions = Restrictions::default();
    let errors = validate_for(spec, format, restrictions);
    let mut validator = Validator { spec, format, restrictions, errors };
    validator.check_level_3_values();
    validator.errors
}

/// Returns an error for every rule that the configuration breaks in a cluster of this format.
pub fn validate_for(
    spec: &ClusterSpec,
    format: Format,
    restrictions: Restrictions,
) -> Vec<SpecError> {
    let mut validator = Validator { spec, format, restrictions, errors: Vec::new() };
    let within_limits = validator.check_first_keys();
    if !restrictions.only_first_keys {
        validator.check_newer_keys();
        validator.check_patterns_and_steps();
        validator.check_further_checks();
        validator.check_tracking();
        validator.check_sites();
    }
    if within_limits {
        validator.check_owners();
    }
    validator.errors
}

/// For each group that a listener uses, returns whether all of the group's listeners are UDP, keyed by group name.
pub(super) fn only_udp(spec: &ClusterSpec) -> HashMap<&str, bool> {
    let mut groups = HashMap::new();
    for (group, listener) in spec.group_uses() {
        *groups.entry(group).or_insert(true) &= listener.transport() == Protocol::Udp;
    }
    groups
}

pub(super) struct Validator<'s> {
    pub(super) spec: &'s ClusterSpec,
    pub(super) format: Format,
    pub(super) restrictions: Restrictions,
    pub(super) errors: Vec<SpecError>,
}

impl Validator<'_> {
    pub(super) fn add(&mut self, location: Location, message: String, hint: impl Into<String>) {
        self.errors.push(SpecError { location, message, hint: hint.into(), unsupported: false });
    }
}
