//! Converts between a key's value and the text of its field.
//!
//! A list has one item on each line. A text is written as a quoted TOML string if it contains control characters,
//! begins with a quote, or has leading or trailing whitespace.

use holdfast_config::parse_rule;
use holdfast_schema::config::keys::{Key, Kind};
use holdfast_schema::config::{Keys, Value};

/// Whether the field has several lines.
pub fn is_list(key: &Key) -> bool {
    matches!(key.kind, Kind::Texts | Kind::Prefixes | Kind::Tables(_))
}

pub fn format(key: &Key, value: &Value) -> String {
    match (value, &key.kind) {
        (Value::List(items), _) if is_list(key) => {
            items.iter().map(|item| format(key, item)).collect::<Vec<_>>().join("\n")
        }
        (Value::Table(_), kind) => kind.toml(value),
        (Value::Text(text), kind)
            if text.contains(char::is_control) || text.starts_with('"') || text.trim() != text =>
        {
            kind.toml(value)
        }
        (Value::Text(text), _) => text.clone(),
        _ => key.display(Some(value)),
    }
}

fn unquote(text: &str) -> Result<String, String> {
    if !text.starts_with('"') {
        return Ok(text.to_owned());
    }
    let value = toml::de::DeValue::parse(text).ok();
    let unquoted = value.and_then(|value| value.get_ref().as_str().map(str::to_owned));
    unquoted.ok_or_else(|| {
        "a text that begins with a quote must be one TOML string, such as \"PING\\r\\n\"".to_owned()
    })
}

/// Parses a form field. Returns the key's value, and the equivalent argument for the key's command-line flag.
pub fn parse(key: &Key, input: &str) -> Result<(Value, String), String> {
    let lines = || input.lines().map(str::trim).filter(|line| !line.is_empty());
    let argument = match &key.kind {
        Kind::Text => unquote(input)?,
        // Messages about a cluster file suggest a list in its syntax.
        Kind::Texts if input.trim_start().starts_with("[\"") => input.trim().to_owned(),
        Kind::Texts => {
            let items: Vec<String> = lines().map(unquote).collect::<Result<_, _>>()?;
            let is_plain = |item: &String| {
                !item.contains([',', '[']) && !item.is_empty() && item.trim() == item
            };
            if items.iter().all(is_plain) {
                items.join(",")
            } else {
                key.kind.toml(&Value::List(items.into_iter().map(Value::Text).collect()))
            }
        }
        Kind::Prefixes | Kind::Tables(_) => {
            lines().map(|line| line.trim_end_matches(',')).collect::<Vec<_>>().join(",")
        }
        _ => input.to_owned(),
    };
    let value = if key.is_nested() {
        parse_rule(&format!("{} = [{argument}]", key.name))?
            .get(key.name)
            .ok_or("the list is empty")?
    } else {
        holdfast_config::parse_flag(key, &argument)?
    };
    // Reject a list without items, because an empty `allow` list would admit every client.
    if value == Value::List(Vec::new()) {
        return Err("the list has no items; clear the field to remove the list".to_owned());
    }
    Ok((value, argument))
}
