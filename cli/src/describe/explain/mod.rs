//! Describes where a connection or a request went or would go.

pub mod details;
pub mod request;
pub mod verdict;

use holdfast_schema::cluster::PROXY_GROUP;

use super::compact_duration;

/// The width to which paragraphs are wrapped.
const WIDTH: usize = 100;

/// Breaks a paragraph into lines. A command in backticks stays on one line.
pub fn wrap(paragraph: &str) -> String {
    let (mut text, mut column, mut in_command) = (String::new(), 0, false);
    let is_break = |c: char| {
        in_command ^= c == '`';
        c == ' ' && !in_command
    };
    for word in paragraph.split(is_break) {
        if column > 0 {
            let fits = column + 1 + word.len() <= WIDTH;
            text.push(if fits { ' ' } else { '\n' });
            column = if fits { column + 1 } else { 0 };
        }
        text += word;
        column += word.len();
    }
    text + "\n"
}

/// A backend's name for people. A proxy is a backend of an internal group.
pub fn shown(backend: &str) -> String {
    match backend.split_once('/') {
        Some((PROXY_GROUP, name)) => format!("proxy {name}"),
        _ => backend.to_owned(),
    }
}

pub fn age(millis: u64) -> String {
    compact_duration(u32::try_from(millis).unwrap_or(u32::MAX))
}
