//! Parses individual configuration values, and builds the error messages for invalid values.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use super::keys::{Key, Kind};
use super::numbers::joined;
use super::{DurationError, NumberSet, Value, closest, format_millis, limits, parse_millis};

/// Builds an error from its message and hint.
pub fn problem(message: impl Into<String>, hint: impl Into<String>) -> ValueError {
    ValueError { message: message.into(), hint: hint.into() }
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

/// The hint for a rule's condition without items.
pub const EMPTY_CONDITION_HINT: &str =
    "to match every request, omit it; to match none, remove the rule";

/// The hint for an invalid [`NumberSet`].
pub const NUMBERS_HINT: &str =
    "write a number, a range in quotes such as \"200-299\", or a list of both";

/// Describes the valid numbers.
pub fn expected_integer(range: &RangeInclusive<u32>) -> String {
    format!("a whole number from {} to {}", range.start(), range.end())
}

/// Describes the valid durations.
pub fn range_message(range: &RangeInclusive<u32>) -> String {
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

/// Parses an IP address with an optional port. An address without a port gets port 0. The error includes a hint.
pub fn parse_endpoint(text: &str) -> Result<SocketAddr, ValueError> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    if let Ok(ip) = bare.parse() {
        return Ok(SocketAddr::new(ip, 0));
    }
    parse_socket(text).map_err(|error| {
        let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
        let is_host_name =
            check_name(host).is_ok() && host.contains(|c: char| c.is_ascii_alphabetic());
        let hint =
            format!("for a host name, add a [[group.discovery]] table with host = \"{host}\"");
        ValueError { hint: if is_host_name { hint } else { error.hint }, ..error }
    })
}

/// Joins words with commas, each in backquotes.
pub fn list<'w>(words: impl Iterator<Item = &'w str>) -> String {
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
    /// The maximum number of items, if this key is a list of texts.
    pub fn max_texts(&self) -> usize {
        if self.name == "certificates" { limits::CERTIFICATES } else { limits::TEXTS }
    }

    /// Checks that a value has this key's type and is within its range.
    pub fn check(&self, value: &Value) -> Result<(), ValueError> {
        match (&self.kind, value) {
            (Kind::Name, Value::Text(text)) => {
                let hint = match self.name {
                    "basic-auth" => {
                        "write the name of a file in the proxies' /etc/holdfast-proxy, without the folder"
                    }
                    "forward-auth" => {
                        "name a [[group]] with the servers, and set `forward-auth-path`"
                    }
                    _ => "for example `web-1`",
                };
                check_name(text).map_err(|e| problem(e, hint))
            }
            (Kind::Text | Kind::Texts, Value::Text(text)) if text.len() > limits::TEXT_BYTES => {
                Err(problem(
                    format!("has {} bytes; the limit is {}", text.len(), limits::TEXT_BYTES),
                    "shorten it",
                ))
            }
            (Kind::Texts, Value::List(items)) if items.len() > self.max_texts() => Err(problem(
                format!("has {} items; the limit is {}", items.len(), self.max_texts()),
                "shorten it",
            )),
            (Kind::Texts, Value::List(items)) => items.iter().try_for_each(|item| self.check(item)),
            (Kind::Tables(_), Value::List(checks)) if self.name == "also" => {
                super::further_checks::check_list(checks)
            }
            (Kind::Tables(_), Value::List(steps)) if !self.is_nested() => {
                super::health_rules::check_step_list(steps)
            }
            (Kind::Integer(range), Value::Number(number)) if !range.contains(number) => {
                Err(problem(format!("is {number}; it must be {}", expected_integer(range)), ""))
            }
            (Kind::Numbers(range), value) => NumberSet::parse(&joined(value), range)
                .map(drop)
                .map_err(|e| problem(e, NUMBERS_HINT)),
            (Kind::Millis(range) | Kind::MillisOrNever(range), Value::Number(ms))
                if !range.contains(ms) =>
            {
                Err(problem(format!("is {}; {}", format_millis(*ms), range_message(range)), ""))
            }
            (Kind::OneOf(_), Value::Text(text)) => self.word(text).map(drop),
            (Kind::Address, Value::Text(text)) => parse_address(text).map(drop),
            (Kind::MillisOrNever(_), Value::Text(text)) if text == "never" => Ok(()),
            (
                Kind::Text
                | Kind::Texts
                | Kind::Path
                | Kind::Interface
                | Kind::Socket
                | Kind::Endpoint,
                Value::Text(_),
            )
            | (Kind::Bool, Value::Bool(_))
            | (Kind::Integer(_) | Kind::Millis(_) | Kind::MillisOrNever(_), Value::Number(_))
            | (Kind::Prefixes | Kind::Tables(_), Value::List(_))
            | (Kind::Table(_) | Kind::Overrides(_), Value::Table(_)) => Ok(()),
            _ => Err(problem("has a value of the wrong type", "see docs/configuration.md")),
        }
    }

    /// Returns the keyword that equals `text`, if this key accepts that keyword ([`Kind::OneOf`]).
    pub fn word(&self, text: &str) -> Result<&'static str, ValueError> {
        let Kind::OneOf(words) = &self.kind else {
            let message = "does not take a keyword".to_owned();
            return Err(ValueError { message, hint: String::new() });
        };
        if let Some(word) = words.iter().find(|word| **word == text) {
            return Ok(*word);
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
