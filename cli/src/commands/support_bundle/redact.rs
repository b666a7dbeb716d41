//! Removes secrets from the files of a support bundle. This module does no I/O.
//!
//! Configuration files keep only the values that are known to be harmless, so a key that is added later is redacted
//! until it is listed here. Logs and reports lose the text after the phrases that can introduce a secret.

use holdfast_schema::config::keys::{
    ANNOUNCE, BACKEND, DISCOVERY, GROUP, HEALTH, Kind, LISTENER, NODE, RULE, SPLIT,
};
use serde_json::Value;

const REDACTED: &str = "[redacted]";

/// The keys of a cluster file whose values are free text, but cannot be secret.
const PUBLIC_TEXT_KEYS: [&str; 24] = [
    "alpn",
    "backend-server-name",
    "ca-file",
    "certificate-file",
    "certificates",
    "content-type",
    "cookie-name",
    "error-page",
    "file",
    "forward-auth-headers",
    "host",
    "key-file",
    "max-body",
    "method",
    "path-prefix",
    "path-start",
    "prefix",
    "rate-header",
    "remove-request-headers",
    "remove-response-headers",
    "resolvers",
    "service",
    "trusted-header",
    "user",
];

/// The phrases after which the result of a health check quotes the check's settings, or a reply that may echo them.
const QUOTING_PHRASES: [&str; 4] = [
    "the body does not contain ",
    "; received ",
    "the connection was closed after ",
    "unexpected reply ",
];

/// The phrases that are followed by a number, a colon and the output of a check program.
const PROGRAM_PHRASES: [&str; 2] = ["the program exited with ", "the program was ended by signal "];

/// The words that name a secret if `=`, `:` or a quotation mark follows them.
const SECRET_WORDS: [&str; 9] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "authorization",
    "api-key",
    "api_key",
    "apikey",
];

/// The prefixes of the tokens for directors and proxies, and of HTTP's bearer tokens.
const TOKEN_PREFIXES: [&str; 3] = ["hfj1-", "hfp1-", "bearer "];

/// Returns the position in a lower-case line at which a secret may begin.
fn secret_start(line: &str) -> Option<usize> {
    let ends =
        |phrase: &'static str| line.match_indices(phrase).map(|(at, found)| at + found.len());
    let quoted = QUOTING_PHRASES
        .into_iter()
        .flat_map(ends)
        .filter(|end| line[*end..].starts_with(['"', '\\']));
    let outputs = PROGRAM_PHRASES.into_iter().flat_map(ends).filter_map(|end| {
        let rest =
            line[end..].trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(": ")?;
        Some(line.len() - rest.len())
    });
    let values = SECRET_WORDS.into_iter().flat_map(ends).filter_map(|end| {
        let rest = line[end..].trim_start_matches(' ').strip_prefix(['=', ':', '"', '\\'])?;
        Some(line.len() - rest.len())
    });
    let credentials = ends("://").filter(|end| {
        line[*end..].split(['/', ' ']).next().is_some_and(|authority| authority.contains('@'))
    });
    let tokens = TOKEN_PREFIXES.into_iter().flat_map(ends);
    quoted.chain(outputs).chain(values).chain(credentials).chain(tokens).min()
}

/// Redacts a log or a report.
pub fn text(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut in_key = false;
    for line in text.split_inclusive('\n') {
        let lower = line.to_ascii_lowercase();
        let marks_key = |marker| lower.contains(marker) && lower.contains("private key");
        in_key |= marks_key("-----begin ");
        match if in_key { Some(0) } else { secret_start(&lower) } {
            None => out += line,
            Some(start) => {
                out.extend([&line[..start], REDACTED, if line.ends_with('\n') { "\n" } else { "" }])
            }
        }
        in_key &= !marks_key("-----end ");
    }
    out
}

/// Redacts every string in a response, and formats the response.
pub fn json(mut value: Value) -> String {
    fn visit(value: &mut Value) {
        match value {
            Value::String(string) => *string = text(string),
            Value::Array(items) => items.iter_mut().for_each(visit),
            Value::Object(fields) => fields.values_mut().for_each(visit),
            _ => {}
        }
    }
    visit(&mut value);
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

fn is_free_text(key: &str) -> bool {
    let sections = [&LISTENER, &RULE, &SPLIT, &GROUP, &HEALTH, &BACKEND, &DISCOVERY];
    let mut keys = sections.into_iter().filter_map(|section| section.key(key));
    keys.any(|key| matches!(key.kind, Kind::Text | Kind::Texts))
}

/// Redacts one string of a cluster file.
fn value(key: &str, value: &str) -> String {
    let keep_through = |end: Option<usize>| match end {
        Some(end) => format!("{}{REDACTED}", &value[..=end]),
        None => value.to_owned(),
    };
    match key {
        "set-request-headers" | "set-response-headers" if value.contains(':') => {
            keep_through(value.find(':'))
        }
        "path" | "redirect" | "endpoints" => text(&keep_through(value.find(['?', '#']))),
        _ if is_free_text(key) && !PUBLIC_TEXT_KEYS.contains(&key) => REDACTED.to_owned(),
        _ => value.to_owned(),
    }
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

/// Redacts a node file, which may be invalid. `notify-url`, comments and unknown keys may be secret.
pub fn node_file(file: &str) -> String {
    let mut out = String::new();
    for line in file.lines() {
        let code = line.split('#').next().unwrap_or_default().trim_end();
        let is_word = |text: &str| {
            text.len() <= 40 && text.chars().all(|c| c.is_ascii_lowercase() || "-_[]".contains(c))
        };
        out += &match code.split_once('=').map(|(key, _)| key.trim()) {
            Some(key) if key != "notify-url" && NODE.key(key).or(ANNOUNCE.key(key)).is_some() => {
                text(code)
            }
            Some(key) if is_word(key) => format!("{key} = {REDACTED}"),
            None if code.is_empty() || code.starts_with('[') && is_word(code) => code.to_owned(),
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
    fn log_lines_are_cut_at_the_first_secret() {
        for (line, kept) in [
            ("join with hfj1-AbC now", "join with hfj1-"),
            ("GET /x?Token=abc ok", "GET /x?Token="),
            ("to https://ada:pw@etcd:2379/", "to https://"),
            (
                r#"reason="the body does not contain \"x\"""#,
                r#"reason="the body does not contain "#,
            ),
            ("é the program exited with 12: -p x", "é the program exited with 12: "),
        ] {
            assert_eq!(text(&format!("{line}\nnext")), format!("{kept}[redacted]\nnext"));
        }
        let harmless = "the token has expired; received 3 packets from https://a/b@c\nthe program exited with 1\n";
        assert_eq!(text(harmless), harmless);
        let key = "a\n-----BEGIN EC PRIVATE KEY-----\nMHc\n-----END EC PRIVATE KEY-----\nb";
        assert_eq!(text(key), "a\n[redacted]\n[redacted]\n[redacted]\nb");
    }

    #[test]
    fn strings_cannot_pose_as_public_keys() {
        let line = r#"health = { send = "x\\", arguments = ["a\", host = \"b", "c"], host = "h", path = "/p?q" }"#;
        assert_eq!(
            cluster_file(line),
            r#"health = { send = "[redacted]", arguments = ["[redacted]", "[redacted]"], host = "h", path = "/p?[redacted]" }"#
        );
    }

    #[test]
    fn public_keys_exist_and_are_free_text() {
        PUBLIC_TEXT_KEYS.iter().for_each(|key| assert!(is_free_text(key), "{key}"));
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
