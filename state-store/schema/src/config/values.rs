//! Parses individual configuration values, and builds the error messages for invalid values.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use toml::de::{DeInteger, DeValue};

use super::keys::{Key, Kind, Unsupported};
use super::{DurationError, closest, format_millis, limits, parse_millis};

/// The reason why a value is invalid. The message continues a sentence that begins with the key's name. For example,
/// the message "is 0; it must be 1 to 65535" is printed after the name `port`.
pub(super) struct Problem {
    pub(super) message: String,
    pub(super) hint: String,
}

impl From<ValueError> for Problem {
    fn from(ValueError { message, hint }: ValueError) -> Problem {
        Problem { message, hint }
    }
}

pub(super) fn problem(message: impl Into<String>, hint: impl Into<String>) -> Problem {
    Problem { message: message.into(), hint: hint.into() }
}

/// Checks that a name is valid.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let valid_start = name.chars().next().is_some_and(|c| c.is_ascii_alphanumeric());
    if valid_start && name.chars().all(is_allowed) && name.len() <= limits::NAME_CHARS {
        return Ok(());
    }
    Err(format!(
        "is \"{}\"; a name has 1 to {} letters, digits, `.`, `_` or `-` and begins with a letter or digit",
        name.escape_debug(),
        limits::NAME_CHARS
    ))
}

pub(super) fn string<'v>(value: &'v DeValue<'_>) -> Result<&'v str, Problem> {
    value.as_str().ok_or_else(|| {
        problem(format!("must be a string, not {}", type_name(value)), "write it in quotes")
    })
}

pub(super) fn type_name(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) => "a whole number",
        DeValue::Float(_) => "a fraction",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}

pub(super) fn in_range(number: &DeInteger<'_>, range: &RangeInclusive<u32>) -> Option<u32> {
    let number = i128::from_str_radix(number.as_str(), number.radix()).ok()?;
    u32::try_from(number).ok().filter(|number| range.contains(number))
}

pub(super) fn duration(value: &DeValue<'_>, range: &RangeInclusive<u32>) -> Result<u32, Problem> {
    let millis = match value {
        DeValue::Integer(number) if number.as_str() == "0" => 0,
        DeValue::Integer(number) => {
            let message = format!("is {number} without a unit");
            return Err(problem(message, format!("\"{number}s\" or \"{number}ms\"?")));
        }
        DeValue::String(text) => match parse_millis(text) {
            Ok(millis) => millis,
            Err(DurationError::TooLong) => {
                return Err(problem(format!("is {text}; {}", range_message(range)), ""));
            }
            Err(e) => return Err(problem(format!("is \"{}\": {e}", text.escape_debug()), "")),
        },
        other => {
            let message = format!("must be a duration, not {}", type_name(other));
            return Err(problem(message, "for example \"3s\" or \"500ms\""));
        }
    };
    if range.contains(&millis) {
        return Ok(millis);
    }
    Err(problem(format!("is {}; {}", format_millis(millis), range_message(range)), ""))
}

fn range_message(range: &RangeInclusive<u32>) -> String {
    let (from, to) = (format_millis(*range.start()), format_millis(*range.end()));
    format!("it must be from {from} to {to}")
}

/// Parses an IP address. The error includes a hint.
pub fn parse_address(text: &str) -> Result<IpAddr, ValueError> {
    text.parse().map_err(|_| {
        let hint = match text.split_once('/') {
            Some((address, _)) if address.parse::<IpAddr>().is_ok() => {
                format!("one address, without a prefix length: \"{address}\"")
            }
            _ => "for example \"203.0.113.10\"".to_owned(),
        };
        let message = format!("is \"{}\", which is not an IP address", text.escape_debug());
        ValueError { message, hint }
    })
}

/// Builds a hint on how to write the IPv6 address in `text` with a port. The user may have meant the part after the
/// last colon as the port, so the hint also shows how to write that.
fn bracketed(text: &str) -> String {
    let alternative = text.rsplit_once(':').and_then(|(ip, port)| {
        let (ip, port) = (ip.parse::<Ipv6Addr>().ok()?, port.parse::<u16>().ok()?);
        Some(format!(", or \"[{ip}]:{port}\""))
    });
    format!(
        "put the address in brackets and add the port: \"[{text}]:8080\"{}",
        alternative.unwrap_or_default()
    )
}

/// Parses `ADDRESS:PORT`. The error includes a hint.
pub fn parse_socket(text: &str) -> Result<SocketAddr, ValueError> {
    let read: SocketAddr = text.parse().map_err(|_| {
        let hint = match text.parse::<IpAddr>() {
            Ok(IpAddr::V6(_)) => bracketed(text),
            Ok(ip) => format!("add the port: \"{}\"", SocketAddr::new(ip, 8080)),
            Err(_) => {
                "an IP address and a port: \"192.0.2.1:8080\"; names are not resolved".to_owned()
            }
        };
        let message = format!("is \"{}\", which is not ADDRESS:PORT", text.escape_debug());
        ValueError { message, hint }
    })?;
    if read.port() == 0 {
        let message = format!("is \"{read}\"; port 0 cannot be used");
        return Err(ValueError { message, hint: "use 1 to 65535".to_owned() });
    }
    Ok(read)
}

pub(super) fn list<'w>(words: impl Iterator<Item = &'w str>) -> String {
    words.map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ")
}

/// The reason why a text is not a valid value for a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValueError {
    /// The text that follows the key's name in the error message, for example `cannot be "tpc"`.
    pub message: String,
    /// A hint that tells the user what to write instead.
    pub hint: String,
}

impl Key {
    /// Returns the keyword that equals `text`, if this key accepts that keyword ([`Kind::OneOf`]).
    pub fn word(&self, text: &str) -> Result<&'static str, ValueError> {
        let Kind::OneOf(words, refused) = &self.kind else {
            let message = "does not take a keyword".to_owned();
            return Err(ValueError { message, hint: String::new() });
        };
        if let Some(word) = words.iter().find(|word| **word == text) {
            return Ok(*word);
        }
        if let Some(Unsupported { hint, .. }) = refused.iter().find(|r| r.name == text) {
            let message = format!("= \"{text}\" is not supported yet");
            return Err(ValueError { message, hint: (*hint).to_owned() });
        }
        let all = || words.iter().copied();
        let hint = match closest(text, all()) {
            Some(suggestion) => format!("did you mean \"{suggestion}\"?"),
            None => format!("it can be {}", list(all())),
        };
        Err(ValueError { message: format!("cannot be \"{}\"", text.escape_debug()), hint })
    }

    /// Parses a duration for this key, in milliseconds. `None` stands for `never`.
    pub fn millis(&self, text: &str) -> Result<Option<u32>, String> {
        let range = match &self.kind {
            Kind::MillisOrNever(_) if text == "never" => return Ok(None),
            Kind::MillisOrNever(range) | Kind::Millis(range) => range,
            _ => return Err("does not take a duration".to_owned()),
        };
        match parse_millis(text) {
            Ok(millis) if range.contains(&millis) => Ok(Some(millis)),
            Ok(_) | Err(DurationError::TooLong) => Err(range_message(range)),
            Err(e) => Err(e.to_string()),
        }
    }

    /// Parses a number within this key's range.
    pub fn number(&self, text: &str) -> Result<u32, String> {
        let Kind::Integer(range) = &self.kind else {
            return Err("does not take a number".to_owned());
        };
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| {
            format!("it must be a whole number from {} to {}", range.start(), range.end())
        })
    }
}
