//! Parses the values of command-line options. An option that corresponds to a key of the cluster file is validated by
//! that key's entry in the key table. The key table (`config/keys.rs` in the schema crate) defines the type, range and
//! default of every configuration key.

use std::ffi::OsStr;
use std::net::{IpAddr, SocketAddr};

use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::ErrorKind;
use holdfast_schema::config::keys::{Key, Kind, Section};
use holdfast_schema::config::{
    DurationError, check_name, parse_address, parse_millis, parse_socket,
};

/// A parser for a configuration key whose value is one of a fixed set of words.
#[derive(Clone, Copy)]
pub struct KeywordParser(&'static Key);

/// Returns the parser for a key's allowed words.
pub fn keyword(section: &'static Section, key: &str) -> KeywordParser {
    KeywordParser(key_of(section, key))
}

fn key_of(section: &'static Section, key: &str) -> &'static Key {
    section.key(key).expect("the key must be in the key table")
}

impl TypedValueParser for KeywordParser {
    type Value = &'static str;

    fn parse_ref(
        &self,
        cmd: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<&'static str, clap::Error> {
        self.0.word(&value.to_string_lossy()).map_err(|e| {
            let arg = arg.map(ToString::to_string).unwrap_or_default();
            let message = format!("{arg}: `{}` {} ({})\n", self.0.name, e.message, e.hint);
            clap::Error::raw(ErrorKind::InvalidValue, message).with_cmd(cmd)
        })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        match &self.0.kind {
            Kind::OneOf(words, _) => Some(Box::new(words.iter().map(PossibleValue::new))),
            _ => None,
        }
    }
}

/// Returns a parser for a duration in the key's range, in milliseconds.
pub fn millis(
    section: &'static Section,
    key: &str,
) -> impl Fn(&str) -> Result<u32, String> + Clone {
    let key = key_of(section, key);
    move |text| key.millis(text)?.ok_or_else(|| "it must be a duration".to_owned())
}

/// A duration in milliseconds, or `None` for `never`.
#[derive(Clone, Copy, Debug)]
pub struct MillisOrNever(pub Option<u32>);

/// Returns a parser for a duration in the key's range, or `never`.
pub fn millis_or_never(
    section: &'static Section,
    key: &str,
) -> impl Fn(&str) -> Result<MillisOrNever, String> + Clone {
    let key = key_of(section, key);
    move |text| key.millis(text).map(MillisOrNever)
}

/// Returns a parser for a number in the key's range.
pub fn number<T: TryFrom<u32>>(
    section: &'static Section,
    key: &str,
) -> impl Fn(&str) -> Result<T, String> + Clone {
    let key = key_of(section, key);
    move |text| T::try_from(key.number(text)?).map_err(|_| "it is too large".to_owned())
}

/// Parses a name. The same rules apply to all names in Holdfast.
pub fn name(text: &str) -> Result<String, String> {
    check_name(text).map(|()| text.to_owned())
}

/// Parses an IP address, with the same error hints as in configuration files.
pub fn address(text: &str) -> Result<IpAddr, String> {
    parse_address(text).map_err(|e| e.hint)
}

/// Parses an address and port, with the same error hints as in configuration files.
pub fn socket(text: &str) -> Result<SocketAddr, String> {
    parse_socket(text).map_err(|e| e.hint)
}

/// Parses the reason given with `--force`, which must not be empty.
pub fn reason(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("the reason must not be empty, because it is recorded".to_owned()),
        reason => Ok(reason.to_owned()),
    }
}

/// Parses a non-zero timeout or lifetime, in milliseconds.
pub fn time(text: &str) -> Result<u32, String> {
    match parse_millis(text).map_err(|e| e.to_string())? {
        0 => Err("it must be longer than 0".to_owned()),
        millis => Ok(millis),
    }
}

/// Parses the lifetime of a join token. As in the admin API, it must be a whole number of seconds and at most 31 days.
pub fn expiry(text: &str) -> Result<u64, String> {
    match parse_millis(text) {
        Ok(millis) if millis > 0 && millis % 1_000 == 0 && millis <= 31 * 86_400_000 => {
            Ok(u64::from(millis / 1_000))
        }
        Ok(_) | Err(DurationError::TooLong) => {
            Err("it must be whole seconds, from 1s to 31d".to_owned())
        }
        Err(e) => Err(e.to_string()),
    }
}
