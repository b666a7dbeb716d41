//! Provides the elements that pages share. The templates escape every value, and no module inserts unescaped text.

pub mod graph;
pub mod layout;
pub mod listing;

use holdfast_schema::config::{Settings, SiteSpec};
use maud::{Html, ToHtml, html};

use super::visit::Denial;

/// How urgently an item needs attention. The most urgent comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tone {
    Bad,
    Warn,
    Idle,
    Good,
}

impl Tone {
    pub fn class(self) -> &'static str {
        match self {
            Tone::Bad => "bad",
            Tone::Warn => "warn",
            Tone::Idle => "idle",
            Tone::Good => "good",
        }
    }
}

pub fn badge((tone, text): (Tone, impl ToHtml)) -> Html {
    html! { span.badge.(tone.class()) { (text) } }
}

/// Renders a message. Text in backticks is shown as code.
pub fn prose(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Capitalises a message, unless its first word may be a name such as `d1`.
pub fn sentence(text: &str) -> String {
    let text = text.trim();
    let first = text.split([' ', ':', ',']).next().unwrap_or_default();
    if !first.is_empty()
        && !first.starts_with("holdfast")
        && first.bytes().all(|byte| byte.is_ascii_lowercase())
    {
        text[..1].to_ascii_uppercase() + &text[1..]
    } else {
        text.to_owned()
    }
}

/// Formats a number with a regular noun, such as `1,200 backends`.
pub fn count(number: usize, noun: &str) -> String {
    let mut digits = number.to_string();
    for at in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(at, ',');
    }
    format!("{digits} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Lists a site's host names.
pub fn host_list(site: &SiteSpec) -> String {
    if site.hosts.is_empty() { "all other names".to_owned() } else { site.hosts.join(", ") }
}

/// Formats a duration in its largest unit.
pub fn span(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        172_800..63_072_000 => count((seconds / 86_400) as usize, "day"),
        _ => count((seconds / 31_557_600).max(2) as usize, "year"),
    }
}

/// A button that opens the review of a change.
pub fn review_button(label: &str, url: &str, denial: &Denial) -> Html {
    html! {
        button.danger[label == "Remove"] type="button" data-review=(url) disabled[denial.is_some()] title=[denial] {
            (label)
        }
    }
}

/// A link that looks like a button.
pub fn link_button(label: &str, url: &str, denial: &Denial) -> Html {
    let is_primary = label.starts_with("New ");
    html! {
        @if denial.is_some() {
            button type="button" disabled title=[denial] { (label) }
        } @else {
            a.button.primary[is_primary] href=(url) { (label) }
        }
    }
}

/// A titled box. Its ID derives from the title, so that the box keeps its state when other boxes are inserted before
/// it.
pub fn card(title: &str, actions: Html, body: Html) -> Html {
    html! {
        section.card id=(title.to_lowercase().replace(' ', "-")) {
            header { h2 { (title) } .actions { (actions) } }
            (body)
        }
    }
}

/// An edit form with Cancel and Review buttons.
pub fn editor(action: &str, back: &str, fields: Html) -> Html {
    html! {
        form #editor method="post" action=(action) {
            (fields)
            footer { a.button href=(back) { "Cancel" } button.primary { "Review" } }
        }
    }
}

pub fn empty(title: &str, text: &str) -> Html {
    html! { .empty { strong { (title) } p { (prose(text)) } } }
}

pub fn notice(tone: Tone, text: &str) -> Html {
    html! { .notice.(tone.class()) { p { (prose(&sentence(text))) } } }
}

/// A table. A heading that begins with `>` is aligned right, and one that ends with `~` is hidden on narrow screens.
pub fn table(headings: &[&str], rows: Html) -> Html {
    html! { .scroll tabindex="0" { table { thead { tr { (heading_cells(headings)) } } tbody { (rows) } } } }
}

fn heading_cells(headings: &[&str]) -> Html {
    html! {
        @for heading in headings {
            th.number[heading.starts_with('>')].wide[heading.ends_with('~')] scope="col" {
                @if heading.is_empty() { span.unseen { "Actions" } } @else { (heading.trim_matches(['>', '~'])) }
            }
        }
    }
}

/// Lists the keys of a table that differ from their defaults, and the keys in `always`.
pub fn settings<T: Settings>(settings: &T, always: &[&str]) -> Html {
    let defaults = T::default();
    let keys = T::section().keys().filter(|key| {
        let is_shown = always.contains(&key.name) || !settings.same(&defaults, key.name);
        is_shown && !key.is_nested() && key.name != "name" && settings.objection(key).is_none()
    });
    html! {
        dl.facts {
            @for key in keys {
                div { dt title=(key.summary()) { (key.name) } dd { (key.display(settings.get(key.name).as_ref())) } }
            }
        }
    }
}

/// A labelled text field of a query form.
pub fn query_field(name: &str, label: &str, example: &str, value: &str) -> Html {
    html! {
        label {
            span { (label) }
            input name=(name) value=(value) placeholder=(example) autocomplete="off" autocapitalize="off"
                spellcheck="false";
        }
    }
}

/// A labelled drop-down list for a query form. Its first option, "any", has an empty value.
pub fn query_choice(name: &str, label: &str, words: &[&str], value: &str) -> Html {
    html! {
        label {
            span { (label) }
            select name=(name) {
                option value="" { "any" }
                @for word in words { option selected[*word == value] { (word) } }
            }
        }
    }
}
