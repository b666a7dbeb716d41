//! Parses and displays values in the plain form of the command line, which needs no quotes or brackets.

use toml::de::DeValue;

use super::keys::{HEALTH, Key, Kind, RULE};
use super::numbers::joined;
use super::owner::parse_prefixes;
use super::read::read_inline;
use super::values::{ValueError, check_name, parse_address, parse_endpoint, parse_socket};
use super::{NumberSet, Setting, Settings, Value, format_millis, parse_rule};

/// A list with more items than this is displayed as a count.
const SHOWN_ITEMS: usize = 8;

impl Key {
    /// Parses the argument of this key's flag. The items of a list are separated by commas.
    pub fn parse_flag(&self, text: &str) -> Result<Value, String> {
        let hint = |error: ValueError| error.hint;
        let items = || text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let value = match &self.kind {
            Kind::Name => check_name(text).map(|()| Value::text(text))?,
            Kind::Text | Kind::Path | Kind::Interface => Value::text(text),
            // A TOML list allows items that contain commas.
            Kind::Texts if text.starts_with('[') => {
                let list = DeValue::parse(text).map_err(|e| e.message().to_owned())?;
                self.read(list.get_ref()).map_err(|problem| format!("it {}", problem.message))?
            }
            // Do not split a single error page at its commas, because they separate the page's status codes.
            Kind::Texts if self.name == "error-page" && text.matches(':').count() == 1 => {
                Value::List(vec![Value::text(text)])
            }
            Kind::Texts => Value::List(items().map(Value::text).collect()),
            Kind::Bool => Value::Bool(text.parse().map_err(|_| "it must be true or false")?),
            Kind::Integer(_) => Value::Number(self.number(text)?),
            Kind::Numbers(range) => {
                NumberSet::parse(text, range).map_err(|e| format!("it {e}"))?.into()
            }
            Kind::Millis(_) | Kind::MillisOrNever(_) => {
                self.millis(text)?.map_or_else(|| Value::text("never"), Value::Number)
            }
            Kind::OneOf(_) => Value::text(
                self.word(text)
                    .map_err(|e| format!("`{}` {} ({})", self.name, e.message, e.hint))?,
            ),
            Kind::Address => Value::text(parse_address(text).map_err(hint)?),
            Kind::Socket => Value::text(parse_socket(text).map_err(hint)?),
            Kind::Endpoint => {
                parse_endpoint(text).map_err(hint)?.to_value().ok_or("it is empty")?
            }
            Kind::Prefixes => {
                let ranges: Result<Vec<_>, _> =
                    items().map(|item| parse_prefixes(self.name, item)).collect();
                let prefixes = ranges.map_err(|error| error.to_string())?.into_iter().flatten();
                Value::List(prefixes.map(|prefix| Value::text(prefix.unmapped())).collect())
            }
            // The flag of a rule is repeated, so its argument is one item of the key's value.
            Kind::Tables(section) if std::ptr::eq(*section, &RULE) => {
                return Ok(Value::Table(parse_rule(text)?.to_fields("")));
            }
            Kind::Tables(_) if !self.is_nested() => {
                let list =
                    if text.starts_with('[') { text.to_owned() } else { format!("[{text}]") };
                read_inline(&format!("steps = {list}"), &HEALTH, |table| table.steps())?
            }
            Kind::Table(_) | Kind::Tables(_) | Kind::Overrides(_) => {
                return Err("it is a table".to_owned());
            }
        };
        self.check(&value).map_err(|error| format!("it {}", error.message))?;
        Ok(value)
    }

    /// Displays a value of this key on one line. A long list is displayed as the number of its items.
    pub fn display(&self, value: Option<&Value>) -> String {
        match (value, &self.kind) {
            (None, Kind::MillisOrNever(_)) => "never".to_owned(),
            (None, _) => "unset".to_owned(),
            (Some(Value::Text(name)), Kind::Name) if name.is_empty() => "unset".to_owned(),
            (Some(Value::Number(millis)), Kind::Millis(_) | Kind::MillisOrNever(_)) => {
                format_millis(*millis)
            }
            (Some(Value::List(items)), Kind::Prefixes) if items.len() > SHOWN_ITEMS => {
                format!("{} prefixes", items.len())
            }
            (Some(value), Kind::Texts | Kind::Overrides(_) | Kind::Table(_) | Kind::Tables(_)) => {
                self.kind.toml(value)
            }
            (Some(value), _) => joined(value).escape_debug().to_string(),
        }
    }
}
