//! Defines the *key table*, which describes every key of a cluster file. `holdfast-config` adds the node file.
//!
//! The file parser, the file writer, the command-line flags, the comparison of configurations and the reference
//! (docs/configuration.md) all follow this table. The keys of listeners, groups, backends, health checks and discovery
//! sources are declared together with their types, by the macro in `settings.rs`.

mod cluster;

use std::ops::RangeInclusive;

pub use cluster::CLUSTER;

pub use super::backend::BACKEND;
pub use super::discovery::DISCOVERY;
pub use super::group::GROUP;
pub use super::health::{FURTHER_CHECK, HEALTH, STEP};
pub use super::http::{RULE, SPLIT};
pub use super::listener::LISTENER;
pub use super::owner::OWNER;
pub use super::site::SITE;

/// The *key level* of this release. Every key and keyword names the level that introduced it, and every director
/// reports its level to the others. A release that adds a key raises this number.
///
/// Levels 1 to 4 equal the formats that introduced their keys. Later levels need no new format.
pub const KEY_LEVEL: u16 = 9;

/// The key level of the releases that report no level.
pub const UNREPORTED_KEY_LEVEL: u16 = 3;

/// One TOML table of a file.
#[derive(Debug)]
pub struct Section {
    /// The header as written in the file, such as `[[listener]]`; empty for the top level.
    pub title: &'static str,
    /// The text that introduces the section in the reference.
    pub intro: &'static str,
    /// The section's keys, in one list for each type that holds some of them.
    pub parts: &'static [&'static [Key]],
    /// Names that other programs use as keys, each with a hint on what to write instead.
    pub unsupported: &'static [Unsupported],
}

impl Section {
    /// The section's keys.
    pub fn keys(&self) -> impl Iterator<Item = &'static Key> + Clone + use<> {
        self.parts.iter().flat_map(|part| part.iter())
    }

    /// Finds the key with this name.
    pub fn key(&self, name: &str) -> Option<&'static Key> {
        self.keys().find(|key| key.name == name)
    }
}

/// One key.
#[derive(Debug)]
pub struct Key {
    /// The key's name in a file.
    pub name: &'static str,
    /// The key's name in the admin API.
    pub field: &'static str,
    /// The key's command-line flag, without the leading dashes.
    pub flag: &'static str,
    /// The type and range of the key's value.
    pub kind: Kind,
    /// The behaviour when the key is absent.
    pub presence: Presence,
    /// The conditions that must all hold for the key to have an effect.
    pub only: &'static [Only],
    /// The [key level](KEY_LEVEL) that introduced the key.
    pub since: u16,
    /// Whether a single string stands for a list with one item.
    pub accepts_single: bool,
    /// The key's description in the reference. Its first sentence is also the flag's help text.
    pub description: &'static str,
}

impl Key {
    /// An optional key of level 1.
    pub const fn new(name: &'static str, kind: Kind, description: &'static str) -> Key {
        Key {
            name,
            field: name,
            flag: name,
            kind,
            presence: Presence::Optional,
            only: &[],
            since: 1,
            accepts_single: false,
            description: description.trim_ascii_start(),
        }
    }

    /// Names the key's field.
    pub const fn field(self, field: &'static str) -> Key {
        Key { field, ..self }
    }

    pub(super) const fn flag(self, flag: &'static str) -> Key {
        Key { flag, ..self }
    }

    /// Makes the key mandatory.
    pub const fn required(self) -> Key {
        Key { presence: Presence::Required, ..self }
    }

    /// Sets the default, in TOML syntax.
    pub const fn default(self, toml: &'static str) -> Key {
        Key { presence: Presence::Default(toml), ..self }
    }

    /// Describes the behaviour without the key.
    pub const fn absent(self, behaviour: &'static str) -> Key {
        Key { presence: Presence::Absent(behaviour), ..self }
    }

    pub(super) const fn only(self, only: &'static [Only]) -> Key {
        Key { only, ..self }
    }

    pub(super) const fn since(self, since: u16) -> Key {
        Key { since, ..self }
    }

    pub(super) const fn or_single(self) -> Key {
        Key { accepts_single: true, ..self }
    }

    /// The key's name in JSON. This is the name of its Rust field, except for `type`, which is a Rust keyword.
    pub fn json_name(&self) -> &'static str {
        if self.name == "type" { self.name } else { self.field }
    }

    /// Whether the admin API fills in a default if a request omits the key. The fields of later keys are already
    /// optional. `backends` has no default, because an empty list would remove all of the group's backends.
    pub fn has_json_default(&self) -> bool {
        self.since == 1 && self.name != "backend" && !matches!(self.presence, Presence::Required)
    }

    /// The first sentence of the description.
    pub fn summary(&self) -> &'static str {
        self.description.find(". ").map_or(self.description, |end| &self.description[..=end])
    }

    /// Whether the key's value consists of tables that have keys of their own. A check's `steps` and `also` do not
    /// count, because files, flags and overrides set them as one value.
    pub fn is_nested(&self) -> bool {
        matches!(self.kind, Kind::Table(_) | Kind::Tables(_))
            && !matches!(self.name, "steps" | "also")
    }
}

/// The type and range of a value.
#[derive(Debug)]
pub enum Kind {
    /// A name, which consists of letters, digits, `.`, `_` and `-`.
    Name,
    /// Any text.
    Text,
    /// A list of texts.
    Texts,
    /// `true` or `false`.
    Bool,
    /// A whole number.
    Integer(RangeInclusive<u32>),
    /// A number, a range of numbers such as `"8000-8100"`, a list of both, or `"all"`.
    Numbers(RangeInclusive<u32>),
    /// A duration. The range is in milliseconds.
    Millis(RangeInclusive<u32>),
    /// Either a duration or `"never"`. The range is in milliseconds.
    MillisOrNever(RangeInclusive<u32>),
    /// One of these keywords.
    OneOf(&'static [&'static str]),
    /// An IP address.
    Address,
    /// A socket address in the form `ADDRESS:PORT`.
    Socket,
    /// An IP address with or without a port.
    Endpoint,
    /// A list of prefixes.
    Prefixes,
    /// An absolute path.
    Path,
    /// The name of a network interface.
    Interface,
    /// A table.
    Table(&'static Section),
    /// Any number of tables.
    Tables(&'static Section),
    /// A table with some keys of a section. These keys override those of an enclosing table.
    Overrides(&'static Section),
}

/// The behaviour when a key is absent.
#[derive(Debug)]
pub enum Presence {
    /// The key must be present.
    Required,
    /// The key takes the default value of the field that holds it.
    Optional,
    /// The key takes this default value, which is written in TOML syntax.
    Default(&'static str),
    /// The key has no fixed default. The text describes what happens when the key is absent.
    Absent(&'static str),
}

/// A condition on another key of the same table.
#[derive(Debug)]
pub enum Only {
    /// The other key has one of these keywords as its value.
    Is(&'static str, &'static [&'static str]),
    /// The other key is set.
    With(&'static str),
    /// The other key is not set.
    Without(&'static str),
}

impl Only {
    /// The name of the other key.
    pub fn key(&self) -> &'static str {
        match self {
            Only::Is(key, _) | Only::With(key) | Only::Without(key) => key,
        }
    }
}

/// A name that is recognised, but is not a key.
#[derive(Debug)]
pub struct Unsupported {
    /// The name.
    pub name: &'static str,
    /// A sentence that suggests an alternative.
    pub hint: &'static str,
}
