//! Renders the fields for the keys of one table.

use holdfast_schema::config::keys::{Key, Kind, Only, Presence};
use holdfast_schema::config::{Fields, HealthSpec, Keys, Settings, Value};
use maud::{Html, html};
use serde_json::json;

use super::topics::{TOPICS, label, topic};
use super::{HEALTH_PREFIX, Table, is_required, text};
use crate::console::html::prose;
use crate::console::problem::Problem;
use crate::console::visit::Parameters;

/// The optional keys whose fields are visible at first. The others are folded away unless they have a value.
const COMMON_KEYS: [&str; 11] = [
    "name",
    "protocol",
    "group",
    "scheduler",
    "certificates",
    "weight",
    "type",
    "host",
    "path",
    "path-prefix",
    "interval",
];

struct Field {
    key: &'static Key,
    /// The text of the value. It is empty if the key has its default.
    value: String,
    /// The text of the value that applies if the field is empty.
    default: String,
    /// A description of the default, shown while the field is empty.
    placeholder: String,
    is_fixed: bool,
    is_common: bool,
    protocols: Option<Vec<&'static str>>,
}

pub struct Fieldset {
    prefix: &'static str,
    fields: Vec<Field>,
}

fn text_of(key: &Key, value: Option<&Value>) -> String {
    value.map(|value| text::format(key, value)).unwrap_or_default()
}

impl Fieldset {
    /// Builds the fields for editing `item`, or for creating an item if `item` is `None`.
    pub fn of<T: Table>(prefix: &'static str, item: Option<&T>) -> Fieldset {
        let defaults = T::default();
        let field = |key: &'static Key| {
            let is_fixed = item.is_some() && T::FIXED.contains(&key.name);
            let shown = item.filter(|item| {
                // Leave a field empty if its value is derived from another key. For example, a listener's `port` is
                // derived from `ports` if that key is set.
                let is_derived = is_required(key) && item.objection(key).is_some();
                is_fixed || !item.same(&defaults, key.name) && !is_derived
            });
            let value = text_of(key, shown.and_then(|item| item.get(key.name)).as_ref());
            let default = if is_required(key) {
                String::new()
            } else {
                text_of(key, defaults.get(key.name).as_ref())
            };
            let placeholder = match key.presence {
                Presence::Absent("an error") => "required".to_owned(),
                Presence::Absent(text) => text.replace(['`', '"'], ""),
                _ if is_required(key) => "required".to_owned(),
                _ => default.clone(),
            };
            let is_common =
                !value.is_empty() || placeholder == "required" || COMMON_KEYS.contains(&key.name);
            Field {
                key,
                value,
                default,
                placeholder,
                is_fixed,
                is_common,
                protocols: T::protocols(key),
            }
        };
        Fieldset {
            prefix,
            fields: T::section().keys().filter(|key| T::has_field(key)).map(field).collect(),
        }
    }

    /// The fields for a backend's overrides of its group's health check.
    pub fn overrides(group: &HealthSpec, overrides: Option<&Fields>) -> Fieldset {
        let field = |key: &'static Key| {
            let value = text_of(key, overrides.and_then(|fields| fields.get(key.name)));
            let default = text_of(key, group.get(key.name).as_ref());
            Field {
                key,
                is_common: !value.is_empty(),
                value,
                placeholder: default.clone(),
                default,
                is_fixed: false,
                protocols: None,
            }
        };
        Fieldset {
            prefix: HEALTH_PREFIX,
            fields: HealthSpec::section().keys().map(field).collect(),
        }
    }

    /// Prepares the fields for duplicating an item: makes them all editable, and appends `-copy` to the name.
    pub fn copied(mut self) -> Fieldset {
        for field in &mut self.fields {
            field.is_fixed = false;
            if field.key.name == "name" && !field.value.is_empty() {
                field.value += "-copy";
            }
        }
        self
    }

    /// Fails if another user has changed one of the submitted fields.
    pub fn require_unchanged(&self, form: &Parameters) -> Result<(), Problem> {
        self.fields.iter().try_for_each(|field| {
            form.require_unchanged(&format!("{}{}", self.prefix, field.key.name), &field.value)
        })
    }

    pub fn render(&self, title: &str) -> Html {
        let (common, others): (Vec<&Field>, Vec<&Field>) =
            self.fields.iter().partition(|field| field.is_common);
        html! {
            section.card {
                header { h2 { (title) } }
                @for field in common { (self.field(field)) }
                @for (title, _) in TOPICS {
                    @let fields = Vec::from_iter(others.iter().filter(|field| topic(field.key.name) == title));
                    @if !fields.is_empty() {
                        details { summary { (title) } @for field in fields { (self.field(field)) } }
                    }
                }
            }
        }
    }

    /// The conditions under which the browser shows a field. Each condition pairs another field's name with either a
    /// list of permitted values, or a boolean that states whether that field must be set.
    fn conditions(&self, Field { key, protocols, .. }: &Field) -> Option<String> {
        let pair = |only: &Only| {
            let name = format!("{}{}", self.prefix, only.key());
            match only {
                Only::Is(_, words) => json!([name, words]),
                Only::With(_) => json!([name, true]),
                Only::Without(_) => json!([name, false]),
            }
        };
        let mut all = Vec::from_iter(key.only.iter().map(pair));
        all.extend(
            protocols.iter().map(|words| json!([format!("{}protocol", self.prefix), words])),
        );
        if matches!(
            key.name,
            "backend-ca" | "backend-server-name" | "backend-sni" | "backend-unverified"
        ) {
            all.push(pair(&Only::With("backend-tls")));
        }
        (!all.is_empty()).then(|| json!(all).to_string())
    }

    fn field(&self, field: &Field) -> Html {
        let Field { key, value, default, placeholder, is_fixed, .. } = field;
        let (name, is_fixed) = (format!("{}{}", self.prefix, key.name), *is_fixed);
        let help = format!("{name}.help");
        let words: &[&str] = match &key.kind {
            Kind::OneOf(words) => words,
            Kind::Bool => &["true", "false"],
            _ => &[],
        };
        html! {
            .field data-only=[self.conditions(field)] {
                label for=(name) { (label(key.name)) code.plain { (key.name) } }
                .control {
                    @if !words.is_empty() {
                        select id=(name) name=(name) data-default=(default) disabled[is_fixed] aria-describedby=(help) {
                            option value="" { "default" @if !placeholder.is_empty() { ": " (placeholder) } }
                            @for word in words { option selected[word == value] { (word) } }
                        }
                    } @else if text::is_list(key) {
                        textarea id=(name) name=(name) rows=(value.lines().count().clamp(2, 10))
                            placeholder=(placeholder)
                            data-default=(default) spellcheck="false" aria-describedby=(help) { (value) }
                    } @else {
                        input id=(name) name=(name) value=(value) placeholder=(placeholder)
                            data-default=(default) disabled[is_fixed]
                            inputmode=[matches!(key.kind, Kind::Integer(_)).then_some("numeric")]
                                list=[(key.name == "group").then_some("groups")]
                            autocomplete="off" autocapitalize="off" spellcheck="false" aria-describedby=(help);
                    }
                    p.help id=(help) { (prose(key.description)) " " (syntax(&key.kind)) }
                }
            }
        }
    }
}

/// Describes the form of a value, unless it is obvious.
fn syntax(kind: &Kind) -> String {
    match kind {
        Kind::Texts | Kind::Prefixes => "One on each line.".to_owned(),
        Kind::Tables(section) => {
            let keys: Vec<&str> = section.keys().map(|key| key.name).collect();
            format!("One inline TOML table on each line, with the keys {}.", keys.join(", "))
        }
        Kind::Numbers(_) => "For example 80,8000-8100.".to_owned(),
        Kind::Millis(_) | Kind::MillisOrNever(_) => "A duration such as 500ms or 5m.".to_owned(),
        _ => String::new(),
    }
}
