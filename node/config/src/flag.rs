//! Parses values in the plain form of the command line, which needs no quotes or brackets.

use holdfast_schema::config::keys::{HEALTH, Key, Kind, RULE};
use holdfast_schema::config::{
    NumberSet, Setting, Settings, Value, ValueError, check_name, parse_address, parse_endpoint,
    parse_socket,
};
use toml::de::DeValue;

use super::parse_rule;
use super::read::read_inline;
use super::values::{parse_prefixes, read_value};

/// Parses the argument of a key's flag. The items of a list are separated by commas.
pub fn parse_flag(key: &Key, text: &str) -> Result<Value, String> {
    let hint = |error: ValueError| error.hint;
    let items = || text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let value = match &key.kind {
        Kind::Name => check_name(text).map(|()| Value::text(text))?,
        Kind::Text | Kind::Path | Kind::Interface => Value::text(text),
        // A TOML list allows items that contain commas.
        Kind::Texts if text.starts_with('[') => {
            let list = DeValue::parse(text).map_err(|e| e.message().to_owned())?;
            read_value(key, list.get_ref()).map_err(|problem| format!("it {}", problem.message))?
        }
        // Do not split a single error page at its commas, because they separate the page's status codes.
        Kind::Texts if key.name == "error-page" && text.matches(':').count() == 1 => {
            Value::List(vec![Value::text(text)])
        }
        Kind::Texts => Value::List(items().map(Value::text).collect()),
        Kind::Bool => Value::Bool(text.parse().map_err(|_| "it must be true or false")?),
        Kind::Integer(_) => Value::Number(key.number(text)?),
        Kind::Numbers(range) => {
            NumberSet::parse(text, range).map_err(|e| format!("it {e}"))?.into()
        }
        Kind::Millis(_) | Kind::MillisOrNever(_) => {
            key.millis(text)?.map_or_else(|| Value::text("never"), Value::Number)
        }
        Kind::OneOf(_) => Value::text(
            key.word(text).map_err(|e| format!("`{}` {} ({})", key.name, e.message, e.hint))?,
        ),
        Kind::Address => Value::text(parse_address(text).map_err(hint)?),
        Kind::Socket => Value::text(parse_socket(text).map_err(hint)?),
        Kind::Endpoint => parse_endpoint(text).map_err(hint)?.to_value().ok_or("it is empty")?,
        Kind::Prefixes => {
            let ranges: Result<Vec<_>, _> =
                items().map(|item| parse_prefixes(key.name, item)).collect();
            let prefixes = ranges.map_err(|error| error.to_string())?.into_iter().flatten();
            Value::List(prefixes.map(|prefix| Value::text(prefix.unmapped())).collect())
        }
        // The flag of a rule is repeated, so its argument is one item of the key's value.
        Kind::Tables(section) if std::ptr::eq(*section, &RULE) => {
            return Ok(Value::Table(parse_rule(text)?.to_fields("")));
        }
        Kind::Tables(_) if !key.is_nested() => {
            let list = if text.starts_with('[') { text.to_owned() } else { format!("[{text}]") };
            read_inline(&format!("{} = {list}", key.name), &HEALTH, |table| {
                table.inline_tables(key.name)
            })?
        }
        Kind::Table(_) | Kind::Tables(_) | Kind::Overrides(_) => {
            return Err("it is a table".to_owned());
        }
    };
    key.check(&value).map_err(|error| format!("it {}", error.message))?;
    Ok(value)
}
