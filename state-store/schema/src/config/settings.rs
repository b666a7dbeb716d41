//! Declares each key of a listener, group, backend, health check, discovery source or node file in one place.
//!
//! The macro `settings!` turns a declaration into a struct field, its JSON form, its default and its entry in the key
//! table ([`super::keys`]). The trait [`Settings`] then lets generic code read, write and compare the keys by name.

use super::keys::{Key, Only, Section};
use super::value::{Fields, Value};
use super::values::{ValueError, list};

/// Gives access by name to the fields that `settings!` declares. The macro implements this trait.
pub trait Keys: Clone + Default + PartialEq {
    /// The value of a key, or `None` if the key is not set or does not exist.
    fn get(&self, key: &str) -> Option<Value>;

    /// Sets a key, or resets it to its default if `value` is `None`. Returns false, and changes nothing, if the key
    /// does not exist or cannot hold the value.
    fn set(&mut self, key: &str, value: Option<&Value>) -> bool;

    /// Whether a key has the same value in `other`.
    fn same(&self, other: &Self, key: &str) -> bool;

    /// Calls `visit` with the name and the key level of each key whose value needs key level 4 or later.
    fn for_each_newer_key(&self, visit: &mut dyn FnMut(&'static str, u16));
}

/// The keys of one table of a cluster file.
pub trait Settings: Keys {
    /// The table's section of the key table.
    fn section() -> &'static Section;

    /// The keys that a later release has set and that this release does not support. They are kept, so that this
    /// director stores and sends the same configuration as the others.
    fn unknown(&self) -> &Fields;

    /// Mutable access to [`Settings::unknown`].
    fn unknown_mut(&mut self) -> &mut Fields;

    /// Derives the values that depend on other keys. `given` returns whether the user has just set a key.
    fn complete(&mut self, _given: &dyn Fn(&str) -> bool) {}

    /// The reason why the value of a key contradicts the other keys, if it does.
    fn conflict(&self, _key: &str) -> Option<ValueError> {
        None
    }

    /// The reason why a key must not be given: it has no effect, or its value contradicts the other keys.
    fn objection(&self, key: &Key) -> Option<ValueError> {
        let unmet = |only: &Only| {
            let other = only.key();
            let (message, hint) = match (only, self.get(other)) {
                (Only::Is(_, words), Some(Value::Text(word)))
                    if !words.contains(&word.as_str()) =>
                {
                    (
                        format!("has no effect with {other} = \"{word}\""),
                        format!("omit it; it applies to {other} {}", list(words.iter().copied())),
                    )
                }
                (Only::With(_), None) => (
                    format!("has no effect without `{other}`"),
                    format!("omit it, or set `{other}`"),
                ),
                (Only::Without(_), Some(_)) => {
                    (format!("cannot be combined with `{other}`"), "omit one of them".to_owned())
                }
                _ => return None,
            };
            Some(ValueError { message, hint })
        };
        self.conflict(key.name).or_else(|| key.only.iter().find_map(unmet))
    }

    /// Sets the given keys, and derives the values that depend on them. Keys that an earlier value of another key made
    /// effective, and that now have no effect, are left as they are.
    fn update(&mut self, fields: &Fields) {
        for (key, value) in fields {
            self.set(key, Some(value));
        }
        self.complete(&|key| fields.contains_key(key));
    }

    /// Resets the keys that have no effect, except those that `keep` selects.
    fn reset_ineffective(&mut self, keep: &dyn Fn(&Key) -> bool) {
        for key in Self::section().keys().filter(|key| !key.only.is_empty() && !keep(key)) {
            if self.objection(key).is_some() {
                self.set(key.name, None);
            }
        }
    }

    /// The key level that a director needs for these settings, or 1 if every release can encode them.
    fn key_level(&self) -> u16 {
        let mut level = if self.unknown().is_empty() { 1 } else { super::keys::KEY_LEVEL + 1 };
        self.for_each_newer_key(&mut |_, since| level = level.max(since));
        level
    }

    /// The keys whose values differ from their defaults, including unknown keys, but without the key `except`. The
    /// defaults are part of the binary encoding, because it omits these values.
    fn to_fields(&self, except: &str) -> Fields {
        let defaults = Self::default();
        let keys = Self::section().keys().map(|key| key.name);
        let changed = keys.filter(|key| *key != except && !self.same(&defaults, key));
        let known = changed.filter_map(|key| Some((key.to_owned(), self.get(key)?)));
        known.chain(self.unknown().clone()).collect()
    }

    /// The inverse of [`Settings::to_fields`].
    fn from_fields(fields: Fields) -> Self {
        let mut settings = Self::default();
        for (key, value) in fields {
            if !settings.set(&key, Some(&value)) {
                settings.unknown_mut().insert(key, value);
            }
        }
        settings
    }
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Declares a struct whose fields are keys. A key has this form, and its doc comment is its text in the reference:
///
/// ```text
/// /// The backend's share of new sessions.
/// "weight" weight: u16 = 100 => Kind::Integer(limits::WEIGHT), since(3), only(CONDITIONS);
/// ```
///
/// The modifiers after the kind are the builder methods of [`Key`]. New keys belong in a block `since LEVEL { }`. They
/// have no `= default`, because their default is that of their type, and the admin API omits them at that value.
///
/// `nested` names a field whose type holds further keys of the same table. `other` lists fields that are not keys.
#[macro_export]
macro_rules! settings {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            $(
                $(#[doc = $doc:literal])+ $(#[serde($($serde:tt)*)])?
                $key:literal $field:ident: $type:ty = $default:expr => $kind:expr $(, $with:ident($($arg:expr)?))*;
            )*
        }
        $(since $level:literal {
            $(
                $(#[doc = $new_doc:literal])+
                $new_key:literal $new_field:ident: $new_type:ty => $new_kind:expr
                    $(, $new_with:ident($($new_arg:expr)?))*;
            )*
        })*
        $(nested { $(#[$nested_meta:meta])* $nested:ident: $nested_type:ty })?
        $(other { $($(#[$other_meta:meta])* $other:ident: $other_type:ty,)* })?
    ) => {
        #[derive(PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
        $(#[$meta])*
        pub struct $name {
            $($(#[doc = $doc])+ $(#[serde($($serde)*)])? pub $field: $type,)*
            $($(
                $(#[doc = $new_doc])+
                #[serde(default, skip_serializing_if = "crate::config::settings::is_default")]
                pub $new_field: $new_type,
            )*)*
            $($(#[$nested_meta])* pub $nested: $nested_type,)?
            $($($(#[$other_meta])* pub $other: $other_type,)*)?
        }

        // A derived `clone` is `#[inline]`, so every caller's codegen unit would compile it again.
        impl Clone for $name {
            fn clone(&self) -> $name {
                $name {
                    $($field: Clone::clone(&self.$field),)*
                    $($($new_field: Clone::clone(&self.$new_field),)*)*
                    $($nested: self.$nested.clone(),)?
                    $($($other: Clone::clone(&self.$other),)*)?
                }
            }
        }

        impl Default for $name {
            fn default() -> $name {
                $name {
                    $($field: $default,)*
                    $($($new_field: Default::default(),)*)*
                    $($nested: Default::default(),)?
                    $($($other: Default::default(),)*)?
                }
            }
        }

        impl $name {
            pub(super) const KEYS: &[$crate::config::keys::Key] = &[
                $($crate::config::keys::Key::new($key, $kind, concat!($($doc),+))
                    .field(stringify!($field))$(.$with($($arg)?))*,)*
                $($($crate::config::keys::Key::new($new_key, $new_kind, concat!($($new_doc),+))
                    .field(stringify!($new_field)).since($level)$(.$new_with($($new_arg)?))*,)*)*
            ];
        }

        impl $crate::config::Keys for $name {
            fn get(&self, key: &str) -> Option<$crate::config::Value> {
                match key {
                    $($key => $crate::config::Setting::to_value(&self.$field),)*
                    $($($new_key => $crate::config::Setting::to_value(&self.$new_field),)*)*
                    _ => None$(.or(self.$nested.get(key)))?,
                }
            }

            fn set(&mut self, key: &str, value: Option<&$crate::config::Value>) -> bool {
                use $crate::config::assign;
                match key {
                    $($key => assign(&mut self.$field, value, || $default),)*
                    $($($new_key => assign(&mut self.$new_field, value, Default::default),)*)*
                    _ => [$(self.$nested.set(key, value),)? false][0],
                }
            }

            fn same(&self, other: &Self, key: &str) -> bool {
                match key {
                    $($key => self.$field == other.$field,)*
                    $($($new_key => self.$new_field == other.$new_field,)*)*
                    _ => [$(self.$nested.same(&other.$nested, key),)? true][0],
                }
            }

            fn for_each_newer_key(&self, visit: &mut dyn FnMut(&'static str, u16)) {
                use $crate::config::Setting;
                $(if self.$field.since() > 1 {
                    visit($key, self.$field.since());
                })*
                $($(if !$crate::config::settings::is_default(&self.$new_field) {
                    visit($new_key, self.$new_field.since().max($level));
                })*)*
                $(self.$nested.for_each_newer_key(visit);)?
            }
        }
    };
}
pub(super) use settings;

/// Sets a field from a value, or to its default if there is no value. Returns false if the field cannot hold the value.
pub fn assign<T: super::Setting>(
    field: &mut T,
    value: Option<&Value>,
    default: impl FnOnce() -> T,
) -> bool {
    let new = value.map_or_else(|| Some(default()), T::from_value);
    new.map(|new| *field = new).is_some()
}

/// Implements the methods of [`Settings`] that every table implements in the same way.
macro_rules! section {
    ($section:ident) => {
        fn section() -> &'static $crate::config::keys::Section {
            &$section
        }

        fn unknown(&self) -> &$crate::config::Fields {
            &self.unknown
        }

        fn unknown_mut(&mut self) -> &mut $crate::config::Fields {
            &mut self.unknown
        }
    };
}
pub(super) use section;

/// Lets a table be the value of another table's key.
macro_rules! nested_table {
    ($type:ty) => {
        impl $crate::config::Setting for $type {
            fn to_value(&self) -> Option<$crate::config::Value> {
                Some($crate::config::Value::Table(self.to_fields("")))
            }

            fn from_value(value: &$crate::config::Value) -> Option<$type> {
                $crate::config::Fields::from_value(value).map(<$type>::from_fields)
            }

            fn since(&self) -> u16 {
                self.key_level()
            }
        }
    };
}
pub(super) use nested_table;
