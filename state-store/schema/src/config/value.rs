//! Defines [`Value`], the untyped form in which files, flags and the binary encoding exchange the value of a key, and
//! [`Setting`], which converts between that form and the type of a field.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::prefix::{Prefix, PrefixList};

/// The value of a key. Durations are numbers of milliseconds. The binary encoding of this type never changes.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Value {
    /// `true` or `false`.
    Bool(bool),
    /// A whole number or a duration.
    Number(u32),
    /// A name, keyword, address or other text.
    Text(String),
    /// A list.
    List(Vec<Value>),
    /// A nested table.
    Table(Fields),
}

/// The values of a table, by key.
pub type Fields = BTreeMap<String, Value>;

impl Value {
    /// Creates a text value.
    pub fn text(text: impl ToString) -> Value {
        Value::Text(text.to_string())
    }

    /// The text, if the value is a text.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }
}

/// The type of a field that holds a key's value.
pub trait Setting: Sized {
    /// Converts the field to a value. `None` means that the key is not set.
    fn to_value(&self) -> Option<Value>;

    /// Converts a value to the field's type. Returns `None` if the type cannot hold the value. The key's range is not
    /// checked, because a later release may have widened it.
    fn from_value(value: &Value) -> Option<Self>;

    /// The key level that introduced this value, if it is newer than its key.
    fn since(&self) -> u16 {
        1
    }
}

impl Setting for bool {
    fn to_value(&self) -> Option<Value> {
        Some(Value::Bool(*self))
    }

    fn from_value(value: &Value) -> Option<bool> {
        match value {
            Value::Bool(value) => Some(*value),
            _ => None,
        }
    }
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Setting for $type {
            fn to_value(&self) -> Option<Value> {
                Some(Value::Number(u32::from(*self)))
            }

            fn from_value(value: &Value) -> Option<$type> {
                match value {
                    Value::Number(number) => <$type>::try_from(*number).ok(),
                    _ => None,
                }
            }
        }
    )*};
}
numbers!(u8, u16, u32);

macro_rules! texts {
    ($($type:ty),*) => {$(
        impl Setting for $type {
            fn to_value(&self) -> Option<Value> {
                Some(Value::text(self))
            }

            fn from_value(value: &Value) -> Option<$type> {
                value.as_text()?.parse().ok()
            }
        }
    )*};
}
texts!(String, IpAddr, Prefix);

impl Setting for PathBuf {
    fn to_value(&self) -> Option<Value> {
        Some(Value::text(self.display()))
    }

    fn from_value(value: &Value) -> Option<PathBuf> {
        value.as_text().map(PathBuf::from)
    }
}

/// Port 0 stands for an address without a port.
impl Setting for SocketAddr {
    fn to_value(&self) -> Option<Value> {
        Some(if self.port() == 0 { Value::text(self.ip()) } else { Value::text(self) })
    }

    fn from_value(value: &Value) -> Option<SocketAddr> {
        let text = value.as_text()?;
        text.parse().ok().or_else(|| Some(SocketAddr::new(text.parse().ok()?, 0)))
    }

    fn since(&self) -> u16 {
        if self.port() == 0 { 4 } else { 1 }
    }
}

/// The keyword `never` stands for an absent duration.
impl<T: Setting> Setting for Option<T> {
    fn to_value(&self) -> Option<Value> {
        self.as_ref()?.to_value()
    }

    fn from_value(value: &Value) -> Option<Option<T>> {
        T::from_value(value).map(Some).or_else(|| (value.as_text()? == "never").then_some(None))
    }

    fn since(&self) -> u16 {
        self.as_ref().map_or(1, T::since)
    }
}

fn list_value<T: Setting>(items: &[T]) -> Option<Value> {
    (!items.is_empty()).then(|| Value::List(items.iter().filter_map(T::to_value).collect()))
}

impl<T: Setting> Setting for Vec<T> {
    fn to_value(&self) -> Option<Value> {
        list_value(self)
    }

    fn from_value(value: &Value) -> Option<Vec<T>> {
        match value {
            Value::List(items) => items.iter().map(T::from_value).collect(),
            _ => None,
        }
    }

    fn since(&self) -> u16 {
        self.iter().map(T::since).max().unwrap_or(1)
    }
}

impl<T: Setting + Eq> Setting for crate::shared::Shared<T> {
    fn to_value(&self) -> Option<Value> {
        T::to_value(self)
    }

    fn from_value(value: &Value) -> Option<Self> {
        T::from_value(value).map(Self::from)
    }

    fn since(&self) -> u16 {
        T::since(self)
    }
}

impl Setting for PrefixList {
    fn to_value(&self) -> Option<Value> {
        list_value(self)
    }

    fn from_value(value: &Value) -> Option<PrefixList> {
        Vec::from_value(value).map(PrefixList::from)
    }
}

impl Setting for Fields {
    fn to_value(&self) -> Option<Value> {
        (!self.is_empty()).then(|| Value::Table(self.clone()))
    }

    fn from_value(value: &Value) -> Option<Fields> {
        match value {
            Value::Table(fields) => Some(fields.clone()),
            _ => None,
        }
    }

    /// Returns the highest `since` (the version that introduced a key) among the map's keys. The keys are looked up in
    /// `HEALTH`, because this map only ever holds overrides of a health check.
    fn since(&self) -> u16 {
        let keys = self.keys().filter_map(|name| super::keys::HEALTH.key(name));
        keys.map(|key| key.since).max().unwrap_or(1)
    }
}

/// Declares the keyword of each variant of an enum, and optionally the key level that introduced the keyword.
macro_rules! keywords {
    ($type:ident { $($variant:ident = $word:literal $(since $since:literal)?,)* }) => {
        impl $type {
            /// The keywords of all variants.
            pub const WORDS: &[&str] = &[$($word),*];

            /// The keyword in files and flags.
            pub fn word(self) -> &'static str {
                match self { $($type::$variant => $word,)* }
            }
        }

        impl $crate::config::Setting for $type {
            fn to_value(&self) -> Option<$crate::config::Value> {
                Some($crate::config::Value::text(self.word()))
            }

            fn from_value(value: &$crate::config::Value) -> Option<$type> {
                match value.as_text()? {
                    $($word => Some($type::$variant),)*
                    _ => None,
                }
            }

            fn since(&self) -> u16 {
                match self { $($type::$variant => [$($since,)? 1][0],)* }
            }
        }
    };
}
pub(super) use keywords;
