//! Converts TOML values to the values of keys.

use std::ops::RangeInclusive;

use holdfast_schema::config::keys::{Key, Kind};
use holdfast_schema::config::values::{
    EMPTY_CONDITION_HINT, NUMBERS_HINT, expected_integer, problem, range_message,
};
use holdfast_schema::config::{
    DurationError, NumberSet, Setting, Value, ValueError, format_millis, limits, parse_address,
    parse_endpoint, parse_millis, parse_socket,
};
use holdfast_schema::prefix::{Prefix, PrefixError, parse_range};
use toml::de::{DeInteger, DeValue};

pub(super) fn string<'v>(value: &'v DeValue<'_>) -> Result<&'v str, ValueError> {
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

/// Joins the numbers and ranges in a TOML value with commas.
fn numbers_text(value: &DeValue<'_>) -> String {
    match value {
        DeValue::Integer(number) => {
            in_range(number, &(0..=u32::MAX)).map_or(number.to_string(), |n| n.to_string())
        }
        DeValue::String(text) => text.to_string(),
        DeValue::Array(items) => {
            items.iter().map(|item| numbers_text(item.get_ref())).collect::<Vec<_>>().join(",")
        }
        other => type_name(other).to_owned(),
    }
}

fn integer(value: &DeValue<'_>, range: &RangeInclusive<u32>) -> Result<u32, ValueError> {
    let number = value.as_integer().ok_or_else(|| {
        let hint = match value.as_str() {
            Some(text) if text.parse::<u32>().is_ok() => "write it without quotes",
            Some(_) | None if *range == limits::PORT => {
                "for a listener with several ports, use the key `ports`"
            }
            _ => "",
        };
        problem(format!("must be {}, not {}", expected_integer(range), type_name(value)), hint)
    })?;
    in_range(number, range)
        .ok_or_else(|| problem(format!("is {number}; it must be {}", expected_integer(range)), ""))
}

fn in_range(number: &DeInteger<'_>, range: &RangeInclusive<u32>) -> Option<u32> {
    let number = i128::from_str_radix(number.as_str(), number.radix()).ok()?;
    u32::try_from(number).ok().filter(|number| range.contains(number))
}

fn duration(value: &DeValue<'_>, range: &RangeInclusive<u32>) -> Result<u32, ValueError> {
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

/// Converts a TOML value to a value of a key. The file reader handles tables and lists of prefixes itself,
/// because it reports the position of each invalid item.
pub(super) fn read_value(key: &Key, value: &DeValue<'_>) -> Result<Value, ValueError> {
    let read = match &key.kind {
        Kind::Name | Kind::Text | Kind::Path | Kind::Interface | Kind::OneOf(_) => {
            Value::text(string(value)?)
        }
        Kind::Texts if key.accepts_single && value.is_str() => {
            Value::List(vec![Value::text(string(value)?)])
        }
        Kind::Texts => {
            let message = || format!("must be a list of strings, not {}", type_name(value));
            let hint = if key.name.starts_with("set-") {
                "write it as [\"Name: value\"]"
            } else {
                "write it in brackets"
            };
            let items = value.as_array().ok_or_else(|| problem(message(), hint))?;
            if items.is_empty() && matches!(key.name, "method" | "header" | "cookie" | "query") {
                return Err(problem("is empty", EMPTY_CONDITION_HINT));
            }
            Value::List(
                items
                    .iter()
                    .map(|item| string(item.get_ref()).map(Value::text))
                    .collect::<Result<_, _>>()?,
            )
        }
        Kind::Bool => Value::Bool(value.as_bool().ok_or_else(|| {
            problem(
                format!("must be true or false, not {}", type_name(value)),
                "write it without quotes",
            )
        })?),
        Kind::Integer(range) => Value::Number(integer(value, range)?),
        Kind::Numbers(_) if value.as_array().is_some_and(|items| items.is_empty()) => {
            return Err(problem("is empty", NUMBERS_HINT));
        }
        Kind::Numbers(range) => NumberSet::parse(&numbers_text(value), range)
            .map_err(|e| problem(e, NUMBERS_HINT))?
            .into(),
        Kind::Millis(range) => Value::Number(duration(value, range)?),
        Kind::MillisOrNever(_) if value.as_str() == Some("never") => Value::text("never"),
        Kind::MillisOrNever(range) => {
            Value::Number(duration(value, range).map_err(|error| match error.hint.as_str() {
                "" => problem(error.message, "or \"never\""),
                _ => error,
            })?)
        }
        Kind::Address => Value::text(parse_address(string(value)?)?),
        Kind::Socket => Value::text(parse_socket(string(value)?)?),
        Kind::Endpoint => {
            parse_endpoint(string(value)?)?.to_value().ok_or_else(|| problem("is empty", ""))?
        }
        Kind::Prefixes | Kind::Table(_) | Kind::Tables(_) | Kind::Overrides(_) => {
            return Err(problem("cannot be given here", ""));
        }
    };
    // The first releases set no limit on the length of their texts.
    if key.since > 1 || !matches!(key.kind, Kind::Text) {
        key.check(&read)?;
    }
    Ok(read)
}

/// Parses an item of a list of prefixes. Only `vip-pool` accepts address ranges. Access lists do not, because each
/// range can expand to many prefixes and would make the list much larger.
pub(super) fn parse_prefixes(key: &str, text: &str) -> Result<Vec<Prefix>, PrefixError> {
    if key == "vip-pool" { parse_range(text) } else { Ok(vec![text.parse()?]) }
}
