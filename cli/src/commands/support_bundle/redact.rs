//! Removes secrets from the files of a support bundle, by the rules of [`holdfast_admin::redact`]. This module does no
//! I/O.

pub use holdfast_admin::redact::text;
use holdfast_admin::redact::{self, value};
use holdfast_config::{ANNOUNCE, NODE, PEER, POLICY};
use holdfast_schema::config::REDACTED;
use serde_json::Value;

/// Redacts every string in a response, and formats the response.
pub fn json(mut value: Value) -> String {
    redact::json(&mut value);
    format!("{value:#}\n")
}

/// Splits text that begins with a quotation mark into the string's content and the text after the string.
fn split_string(text: &str) -> (&str, &str) {
    let mut escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        if c == '"' && !escaped {
            return (&text[1..at], &text[at + 1..]);
        }
        escaped = c == '\\' && !escaped;
    }
    (&text[1..], "")
}

/// Redacts a cluster file in the form in which Holdfast writes it: without comments, and with basic strings only.
pub fn cluster_file(mut rest: &str) -> String {
    let (mut out, mut key) = (String::with_capacity(rest.len()), "");
    while let Some(quote) = rest.find('"') {
        let (syntax, string) = rest.split_at(quote);
        if let Some((before, _)) = syntax.rsplit_once(" = ") {
            key = before.rsplit([' ', '\n']).next().unwrap_or_default();
        }
        let (content, after) = split_string(string);
        out.extend([syntax, "\"", &value(key, content), "\""]);
        rest = after;
    }
    out + rest
}

/// Redacts a node file, even an invalid one. Removes everything that may contain a secret: comments, the value of
/// `notify-url`, and the values of unknown keys.
pub fn node_file(file: &str) -> String {
    let mut out = String::new();
    for line in file.lines() {
        let code = line.split('#').next().unwrap_or_default().trim_end();
        let is_word = |text: &str| {
            text.len() <= 40 && text.chars().all(|c| c.is_ascii_lowercase() || "-_[]".contains(c))
        };
        out += &match code.split_once('=').map(|(key, _)| key.trim()) {
            Some(key)
                if key != "notify-url"
                    && [&NODE, &ANNOUNCE, &PEER, &POLICY]
                        .iter()
                        .any(|section| section.key(key).is_some()) =>
            {
                text(code)
            }
            Some(key) if is_word(key) => format!("{key} = {REDACTED}"),
            None if code.is_empty()
                || [PEER.title, POLICY.title].contains(&code)
                || code.starts_with('[') && is_word(code) =>
            {
                code.to_owned()
            }
            _ => REDACTED.to_owned(),
        };
        out.push('\n');
    }
    out
}

/// Redacts BIRD's configuration: its comments, its passwords and keys, and all strings except interfaces and files.
/// A password can be any string, because it can be defined as a constant.
pub fn bird_config(mut rest: &str) -> String {
    let mut out = String::with_capacity(rest.len());
    // The first word of the current statement, and whether the statement has a word that introduces a secret.
    let (mut statement, mut is_secret) = ("", false);
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || "_:.".contains(c);
    while let Some(first) = rest.chars().next() {
        if first == '#' {
            rest = &rest[rest.find('\n').unwrap_or(rest.len())..];
        } else if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.split_once("*/").map_or("", |(_, after)| after);
        } else if let Some(string) = rest.strip_prefix('"') {
            // BIRD's strings have no escape sequences.
            let (content, after) = string.split_once('"').unwrap_or((string, ""));
            let is_public = matches!(statement, "interface" | "include")
                && !is_secret
                && !content.contains('\n');
            out.extend(["\"", if is_public { content } else { REDACTED }, "\""]);
            rest = after;
        } else if is_word_char(first) {
            let (word, after) =
                rest.split_at(rest.find(|c| !is_word_char(c)).unwrap_or(rest.len()));
            let digits = word.chars().filter(char::is_ascii_hexdigit).count();
            let is_bytes = word.starts_with("hex:")
                || digits >= 32 && word.parse::<std::net::Ipv6Addr>().is_err();
            out += if is_secret || is_bytes { REDACTED } else { word };
            is_secret |= matches!(word.to_ascii_lowercase().as_str(), "password" | "secret");
            statement = if statement.is_empty() { word } else { statement };
            rest = after;
        } else {
            if matches!(first, ';' | '{' | '}') {
                (statement, is_secret) = ("", false);
            }
            out.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_cannot_pose_as_public_keys() {
        let line = r#"health = { send = "x\\", arguments = ["a\", host = \"b", "c"], host = "h", path = "/p?q" }"#;
        assert_eq!(
            cluster_file(line),
            r#"health = { send = "[redacted]", arguments = ["[redacted]", "[redacted]"], host = "h", path = "/p?[redacted]" }"#
        );
    }

    #[test]
    fn bird_configuration_keeps_only_structure() {
        let config = "define K = \"a;#b\"; # c\nprotocol bgp r { /* d */ neighbor 2001:db8::1 as 65000; password\n 0a:1b;\n\
                      interface \"eth0\" { password \"e\\\" { id 1; }; }; define L = hex:ff; }";
        assert_eq!(
            bird_config(config),
            "define K = \"[redacted]\"; \nprotocol bgp r {  neighbor 2001:db8::1 as 65000; password\n [redacted];\n\
             interface \"eth0\" { password \"[redacted]\" { id 1; }; }; define L = [redacted]; }"
        );
    }
}
