//! Converts a cluster configuration to the TOML text of a cluster file.

use std::fmt::Write;

use super::keys::{Key, Kind, Presence, Section};
use super::numbers::joined;
use super::{ClusterSpec, Fields, RuleSpec, Settings, Value, format_millis};

/// The text that replaces a secret.
pub const REDACTED: &str = "[redacted]";

/// A list with more items than this is written with one item on each line.
const INLINE_ITEMS: usize = 6;

/// Quotes text as a TOML basic string on one line.
fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            c if c.is_control() => out += &format!("\\u{:04X}", u32::from(c)),
            c => out.push(c),
        }
    }
    out + "\""
}

/// Formats a keyword in TOML syntax.
fn keyword(word: &str) -> String {
    if word.parse::<u32>().is_ok() { word.to_owned() } else { quoted(word) }
}

impl Kind {
    /// The keywords that this kind accepts, in TOML syntax.
    pub fn keywords(&self) -> Vec<String> {
        let Kind::OneOf(words) = self else { return Vec::new() };
        words.iter().copied().map(keyword).collect()
    }

    /// Formats a value of this kind in TOML syntax.
    pub fn toml(&self, value: &Value) -> String {
        match (value, self) {
            (Value::Bool(value), _) => value.to_string(),
            (Value::Number(millis @ 1..), Kind::Millis(_) | Kind::MillisOrNever(_)) => {
                quoted(&format_millis(*millis))
            }
            (Value::Number(number), _) => number.to_string(),
            (Value::Text(text), _) => quoted(text),
            (Value::List(items), Kind::Prefixes) if items.len() > INLINE_ITEMS => {
                let lines: String =
                    items.iter().map(|item| format!("    {},\n", self.toml(item))).collect();
                format!("[\n{lines}]")
            }
            (Value::List(items), _) => {
                format!(
                    "[{}]",
                    items.iter().map(|item| self.toml(item)).collect::<Vec<_>>().join(", ")
                )
            }
            (
                Value::Table(fields),
                Kind::Overrides(section) | Kind::Table(section) | Kind::Tables(section),
            ) => inline_table(in_order(section, fields)),
            (Value::Table(_), _) => "{}".to_owned(),
        }
    }
}

/// A list with more items than this is displayed as a count.
const SHOWN_ITEMS: usize = 8;

impl Key {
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

fn in_order(section: &Section, fields: &Fields) -> Vec<(&'static Key, Value)> {
    section.keys().filter_map(|key| Some((key, fields.get(key.name)?.clone()))).collect()
}

fn inline_table(mut entries: Vec<(&Key, Value)>) -> String {
    // A health check with `also` is written as a list of checks.
    if let Some(at) = entries.iter().position(|(key, _)| key.name == "also")
        && let (key, Value::List(also)) = entries.remove(at)
    {
        let further: String =
            also.iter().map(|check| format!(", {}", key.kind.toml(check))).collect();
        return format!("[{}{further}]", inline_table(entries));
    }
    let pairs =
        entries.iter().map(|(key, value)| format!("{} = {}", key.name, key.kind.toml(value)));
    format!("{{ {} }}", pairs.collect::<Vec<_>>().join(", "))
}

/// The keys to write, without the nested tables that get a header. Keys that were added after the first release are omitted at their
/// defaults, so that older releases can read the file too.
fn entries<T: Settings>(settings: &T) -> Vec<(&'static Key, Value)> {
    let defaults = T::default();
    let is_written = |key: &&Key| {
        let always = key.since == 1 && !matches!(key.kind, Kind::Bool);
        let wanted = always
            || matches!(key.presence, Presence::Required)
            || !settings.same(&defaults, key.name);
        let is_inline = !key.is_nested() || key.name == "split";
        // Write a redacted value even if the redaction made it invalid, because omitting a rule's condition would
        // change the rule's meaning.
        let is_redacted =
            || settings.get(key.name).is_some_and(|v| key.kind.toml(&v).contains(REDACTED));
        wanted && is_inline && (settings.objection(key).is_none() || is_redacted())
    };
    T::section()
        .keys()
        .filter(is_written)
        .filter_map(|key| Some((key, settings.get(key.name)?)))
        // A listener without a group has an empty name in that key.
        .filter(|(key, value)| key.name != "group" || value.as_text() != Some(""))
        .collect()
}

/// Formats a table as it appears in a cluster file, with its header but without its nested tables.
pub fn table_text<T: Settings>(settings: &T) -> String {
    titled(T::section().title, settings)
}

fn titled<T: Settings>(title: &str, settings: &T) -> String {
    let mut out = format!("\n{title}\n");
    for (key, value) in entries(settings) {
        // Writing to a String cannot fail.
        let _ = writeln!(out, "{} = {}", key.name, key.kind.toml(&value));
    }
    out
}

impl RuleSpec {
    /// Formats the rule as an inline TOML table.
    pub fn to_inline(&self) -> String {
        inline_table(entries(self))
    }
}

impl ClusterSpec {
    /// Like `to_toml`, but includes the configuration's version number, `revision`. With that number, `holdfast apply`
    /// can detect that the cluster's configuration has changed since the file was written.
    pub fn to_toml_at(&self, revision: u64) -> String {
        self.to_toml().replacen('\n', &format!("\nrevision = {revision}\n"), 1)
    }

    /// Returns the text of the equivalent cluster file. For a valid `spec`, `parse_cluster(&spec.to_toml(), "")`
    /// returns `spec`.
    pub fn to_toml(&self) -> String {
        let pool: Vec<String> = self.lip_pool.iter().map(|p| quoted(&p.to_string())).collect();
        let mut out = String::from("kind = \"cluster\"\n");
        let _ = writeln!(out, "lip-pool = [{}]", pool.join(", "));
        let _ = writeln!(out, "lips-per-director = {}", self.lips_per_director);
        if !self.session_copies.is_default() {
            let _ = writeln!(out, "session-copies = {}", keyword(&self.session_copies.to_string()));
        }
        for site in &self.sites {
            out += &table_text(site);
            out.extend(site.http.rules.iter().map(|rule| titled("[[site.rule]]", rule)));
        }
        for listener in &self.listeners {
            out += &table_text(listener);
            out.extend(listener.options.http.rules.iter().map(table_text));
        }
        for group in &self.groups {
            out += &table_text(group);
            let _ = writeln!(out, "health = {}", inline_table(entries(&group.health)));
            out.extend(group.backends.iter().map(table_text));
            out.extend(group.discovery.iter().map(table_text));
        }
        out.extend(self.owners.iter().map(table_text));
        out
    }
}
