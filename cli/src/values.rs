//! Parses the values of command-line arguments that are not keys of the cluster file.

use std::net::SocketAddr;

use holdfast_schema::cluster::{
    CONFIRM_WITHIN_MS, ServiceName, check_message, discovered_name, source_of,
};
use holdfast_schema::config::{DurationError, check_name, limits, parse_endpoint, parse_millis};

/// Parses a name. The same rules apply to all names in Holdfast.
pub fn name(text: &str) -> Result<String, String> {
    match ServiceName::of(text).filter(|_| running_name(text).is_ok()) {
        Some(service) => {
            Err(format!("this name belongs to service {service}, which only its owner changes"))
        }
        None => check_name(text).map(|()| text.to_owned()),
    }
}

/// Parses an item's name: either a plain name, or `OWNER:SERVICE:NAME` for an item that an owner created.
pub fn running_name(text: &str) -> Result<String, String> {
    text.splitn(3, ':').try_for_each(check_name).map(|()| text.to_owned())
}

/// Parses the group of a backend. Output names backends as `GROUP/NAME`, so that form gets a hint.
pub fn backend_group(text: &str) -> Result<String, String> {
    match text.split_once('/') {
        Some((group, backend)) if check_name(group).is_ok() => {
            any_backend(backend)?;
            Err(format!("give the group and the backend as two arguments: `{group} {backend}`"))
        }
        _ => name(text),
    }
}

/// Parses the name of a backend that a command changes. A discovered backend can be changed only through its source.
pub fn declared_backend(text: &str) -> Result<String, String> {
    match source_of(text).filter(|source| check_name(source).is_ok()) {
        Some(source) => Err(format!(
            "this backend is discovered; to remove it, delete its address from source \"{source}\", or \
             change all the source's backends with `holdfast discovery set GROUP {source}`"
        )),
        None => name(text),
    }
}

/// Parses the name of a declared or a discovered backend.
pub fn any_backend(text: &str) -> Result<String, String> {
    match text.split_once('@') {
        Some((source, address)) => {
            let hint = "write SOURCE@ADDRESS, as `holdfast backend list` shows it";
            Ok(discovered_name(&name(source)?, parse_endpoint(address).map_err(|_| hint)?))
        }
        None => name(text),
    }
}

/// Parses the deadline of a backend's drain, in milliseconds.
pub fn drain_deadline(text: &str) -> Result<u32, String> {
    match parse_millis(text) {
        Ok(millis) if limits::DRAIN_DEADLINE_MS.contains(&millis) => Ok(millis),
        Ok(_) | Err(DurationError::TooLong) => Err("it must be from 0s to 7d".to_owned()),
        Err(e) => Err(e.to_string()),
    }
}

/// Parses an address with an optional port, with the same error hints as in configuration files.
pub fn endpoint(text: &str) -> Result<SocketAddr, String> {
    parse_endpoint(text).map_err(|e| e.hint)
}

/// Parses the reason given with `--force`, which must not be empty.
pub fn reason(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("the reason must not be empty, because it is recorded".to_owned()),
        reason => Ok(reason.to_owned()),
    }
}

/// Parses the message of a revision.
pub fn message(text: &str) -> Result<String, String> {
    check_message(text.trim()).map(|()| text.trim().to_owned())
}

/// Parses the time within which a change must be confirmed, in milliseconds.
pub fn confirm_within(text: &str) -> Result<u32, String> {
    match parse_millis(text) {
        Ok(millis) if CONFIRM_WITHIN_MS.contains(&millis) => Ok(millis),
        Ok(_) | Err(DurationError::TooLong) => Err("it must be from 5s to 1d".to_owned()),
        Err(e) => Err(e.to_string()),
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

/// Splits a list at commas and white space. Ignores a byte order mark, because the list may come from a file.
pub fn list_items(text: &str) -> impl Iterator<Item = &str> {
    let is_separator = |c: char| c == ',' || c == '\u{feff}' || c.is_whitespace();
    text.split(is_separator).filter(|item| !item.is_empty())
}
