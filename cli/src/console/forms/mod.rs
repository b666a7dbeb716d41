//! Derives forms from the declarations of the configuration keys, so that a new key gets its field without any change
//! here.
//!
//! The browser submits only the fields that the user has changed, and an emptied field resets its key. Like a command's
//! flags, a form therefore sets only some keys, and does not undo another user's changes to other keys.

pub mod faults;
pub mod fields;
pub mod plain;
mod text;
mod topics;

use holdfast_schema::config::keys::{Key, Kind, Presence};
use holdfast_schema::config::{
    BackendSpec, DiscoverySpec, Fields, GroupSpec, HealthSpec, ListenerProtocol, ListenerSpec,
    RuleSpec, Settings, SiteSpec, Value,
};

use super::problem::Problem;
use super::visit::Parameters;
use crate::flags::{self, FlagSet};

/// The prefixes of form field names: one for an item's own keys, and one for the keys of its health check.
pub const OWN_PREFIX: &str = "key.";
pub const HEALTH_PREFIX: &str = "health.";

/// A configuration table that the console can edit with a form.
pub trait Table: Settings {
    /// The keys that can be set only when an item is created.
    const FIXED: &[&str];

    /// Whether the form has a field for a key. Nested tables have forms of their own.
    fn has_field(key: &Key) -> bool {
        !key.is_nested()
    }

    /// Returns the protocols to which a key is restricted, if the key's declaration does not already state them.
    fn protocols(_: &Key) -> Option<Vec<&'static str>> {
        None
    }
}

impl Table for ListenerSpec {
    const FIXED: &[&str] = flags::ChangedListener::EXCLUDED;

    fn has_field(key: &Key) -> bool {
        // The key `header-variables` has no effect.
        !key.is_nested() && key.name != "header-variables"
    }

    fn protocols(key: &Key) -> Option<Vec<&'static str>> {
        let applies = |word: &&str| {
            let mut listener = ListenerSpec::default();
            listener.update(&[("protocol".to_owned(), Value::text(*word))].into_iter().collect());
            let has_effect = listener
                .conflict(key.name)
                .is_none_or(|error| !error.message.starts_with("has no effect with "));
            has_effect && !(key.name == "mode" && listener.protocol.is_proxied())
        };
        Some(ListenerProtocol::WORDS.iter().copied().filter(applies).collect())
    }
}

impl Table for SiteSpec {
    const FIXED: &[&str] = &["name"];

    fn has_field(key: &Key) -> bool {
        // The keys `servers` and `check` are stored as the site's group, which has its own forms.
        !key.is_nested()
            && !matches!(key.name, "servers" | "check")
            && !SiteSpec::LISTENER_KEYS.contains(&key.name)
    }
}

impl Table for GroupSpec {
    const FIXED: &[&str] = flags::Group::EXCLUDED;
}

impl Table for HealthSpec {
    const FIXED: &[&str] = flags::Health::EXCLUDED;
}

impl Table for DiscoverySpec {
    const FIXED: &[&str] = flags::ChangedSource::EXCLUDED;
}

impl Table for BackendSpec {
    const FIXED: &[&str] = flags::Backend::EXCLUDED;

    fn has_field(key: &Key) -> bool {
        // The key `drain` gets no field, because a separate button drains a backend.
        key.name != "drain" && !key.is_nested() && !matches!(key.kind, Kind::Overrides(_))
    }
}

impl Table for RuleSpec {
    const FIXED: &[&str] = &[];

    fn has_field(_: &Key) -> bool {
        true
    }
}

/// The keys of one table that a submitted form sets or resets.
pub struct Edits {
    form: Parameters,
    prefix: &'static str,
    is_new: bool,
    pub set: Fields,
    pub reset: Vec<&'static str>,
    /// The command-line flags that make the same edits. Keys that the command takes as positional arguments are
    /// omitted.
    pub flags: Vec<String>,
}

impl Edits {
    pub fn read<T: Table>(
        form: &Parameters,
        prefix: &'static str,
        is_new: bool,
    ) -> Result<Edits, Problem> {
        let mut edits = Edits {
            form: form.clone(),
            prefix,
            is_new,
            set: Fields::new(),
            reset: Vec::new(),
            flags: Vec::new(),
        };
        for key in T::section().keys().filter(|key| T::has_field(key)) {
            let (field, is_fixed) = (format!("{prefix}{}", key.name), T::FIXED.contains(&key.name));
            let Some(input) = form.0.get(&field).map(|input| input.trim()) else { continue };
            if is_fixed && !is_new {
                return Err(edits.problem(key, "cannot be changed", ""));
            }
            if !input.is_empty() {
                let (value, argument) = text::parse(key, input).map_err(|cause| {
                    if cause.starts_with("is ") {
                        edits.problem(key, &cause, "")
                    } else {
                        Problem::in_field(field, cause)
                    }
                })?;
                edits.set.insert(key.name.to_owned(), value);
                if !(is_fixed && matches!(key.presence, Presence::Required)) {
                    edits.flags.extend([format!("--{}", key.flag), argument]);
                }
            } else if !is_new {
                edits.reset.push(key.name);
                if !is_required(key) {
                    edits.flags.extend(["--unset".to_owned(), key.flag.to_owned()]);
                }
            }
        }
        Ok(edits)
    }

    /// Applies the edits to `settings`. Fails if the form sets a key that has no effect, or if a required key is
    /// missing.
    pub fn apply<T: Table>(&self, settings: &mut T) -> Result<(), Problem> {
        if !self.is_new {
            fields::Fieldset::of(self.prefix, Some(settings)).require_unchanged(&self.form)?;
        }
        self.reset.iter().for_each(|key| flags::reset(settings, key));
        settings.update(&self.set);
        // Reset the keys again, because their defaults can depend on a key that `update` has just set.
        self.reset.iter().for_each(|key| flags::reset(settings, key));
        self.check(settings)?;
        let is_missing = |key: &&Key| {
            let is_empty =
                self.reset.contains(&key.name) || self.is_new && !self.set.contains_key(key.name);
            is_empty && is_required(key) && settings.objection(key).is_none()
        };
        T::section()
            .keys()
            .find(is_missing)
            .map_or(Ok(()), |key| Err(self.problem(key, "is required", "")))
    }

    /// Fails if the form sets a key that has no effect with the rest of `settings`.
    pub fn check<T: Table>(&self, settings: &T) -> Result<(), Problem> {
        let mut given = T::section().keys().filter(|key| self.set.contains_key(key.name));
        match given.find_map(|key| Some((key, settings.objection(key)?))) {
            Some((key, error)) => Err(self.problem(key, &error.message, &error.hint)),
            None => Ok(()),
        }
    }

    fn problem(&self, key: &Key, cause: &str, hint: &str) -> Problem {
        let problem = Problem::in_field(
            format!("{}{}", self.prefix, key.name),
            format!("`{}` {cause}", key.name),
        );
        Problem { hint: hint.to_owned(), ..problem }
    }
}

/// Whether the user must enter a value for a key. A key that takes one of several keywords is never required in a form,
/// because it always has a default there.
fn is_required(key: &Key) -> bool {
    matches!(key.presence, Presence::Required) && !matches!(key.kind, Kind::OneOf(_))
}
