//! Removes secrets from the configuration, from logs and from reports. Support bundles use this module, and so does the
//! admin API for roles that may not read secrets.
//!
//! In the configuration, values are redacted unless they are known to be harmless, so a new key is redacted until it is
//! listed here. In logs and reports, this module looks for phrases that can introduce a secret, and removes the text
//! that follows them.

use std::collections::HashMap;

use holdfast_schema::config::REDACTED;
use holdfast_schema::config::keys::{
    BACKEND, DISCOVERY, GROUP, HEALTH, Key, Kind, LISTENER, RULE, SITE, SPLIT, STEP, Section,
};
use serde_json::Value;

static SECTIONS: [&Section; 9] =
    [&SITE, &LISTENER, &RULE, &SPLIT, &GROUP, &HEALTH, &STEP, &BACKEND, &DISCOVERY];

/// The keys of a cluster file whose values are free text, but cannot be secret.
const PUBLIC_TEXT_KEYS: [&str; 29] = [
    "address",
    "alpn",
    "backend-server-name",
    "ca-file",
    "certificate-file",
    "certificates",
    "content-type",
    "cookie-name",
    "drained",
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
    "rewrite-corrects",
    "servers",
    "service",
    "track",
    "trusted-header",
    "user",
];

/// The phrases after which the result of a health check quotes the check's settings, or a reply that may echo them.
const QUOTING_PHRASES: [&str; 7] = [
    " reply: ",
    "does not contain ",
    "contains ",
    "a match for ",
    "; received ",
    "the connection was closed after ",
    "unexpected reply ",
];

/// The phrases that introduce a check program's output or the body of etcd's response, as in `PHRASE NUMBER: OUTPUT`.
const OUTPUT_PHRASES: [&str; 3] =
    ["the program exited with ", "the program was ended by signal ", "http status "];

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

/// The prefixes of the tokens for directors, proxies and the admin API, and of HTTP's bearer tokens.
const TOKEN_PREFIXES: [&str; 4] = ["hfj1-", "hfp1-", "hfa1-", "bearer "];

/// Returns the position in a lower-case line at which a secret may begin.
fn secret_start(line: &str) -> Option<usize> {
    let ends =
        |phrase: &'static str| line.match_indices(phrase).map(|(at, found)| at + found.len());
    let quoted = QUOTING_PHRASES
        .into_iter()
        .flat_map(ends)
        .filter(|end| line[*end..].starts_with(['"', '\'', '\\']));
    let outputs = OUTPUT_PHRASES.into_iter().flat_map(ends).filter_map(|end| {
        let rest =
            line[end..].trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(": ")?;
        Some(line.len() - rest.len())
    });
    // The items of an owner have names such as `k8s:auth-token:web`.
    let is_in_name = |end: &usize| {
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let owner = line[..*end].trim_end_matches(is_name).strip_suffix(':');
        owner.is_some_and(|owner| owner.ends_with(is_name))
            && line[*end..].strip_prefix(':').is_some_and(|rest| rest.starts_with(is_name))
    };
    let values =
        SECRET_WORDS.into_iter().flat_map(ends).filter(|end| !is_in_name(end)).filter_map(|end| {
            let rest = line[end..].trim_start_matches(' ').strip_prefix(['=', ':', '"', '\\'])?;
            Some(line.len() - rest.len())
        });
    let credentials = ends("://").filter(|end| {
        line[*end..].split(['/', ' ']).next().is_some_and(|authority| authority.contains('@'))
    });
    let replies = ends("the reply to ").filter_map(|end| Some(end + line[end..].find(" is ")? + 4));
    let tokens = TOKEN_PREFIXES.into_iter().chain(["another digest, "]).flat_map(ends);
    quoted.chain(replies).chain(outputs).chain(values).chain(credentials).chain(tokens).min()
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

fn free_text_keys<'s>(sections: &'s [&Section]) -> impl Iterator<Item = &'static Key> + 's {
    let keys = sections.iter().flat_map(|section| section.keys());
    keys.filter(|key| matches!(key.kind, Kind::Text | Kind::Texts))
}

fn is_free_text(key: &str) -> bool {
    free_text_keys(&SECTIONS).any(|known| known.name == key)
}

/// Redacts one string in the value of a key.
pub fn value(key: &str, value: &str) -> String {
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

/// Whether a line of a cluster file may hold a secret.
pub fn is_sensitive_line(line: &str) -> bool {
    let mut assignments = line.match_indices('=').map(|(at, _)| {
        let key = line[..at].trim_end().rsplit([' ', '\t', '{', ',', '.']).next();
        (key.unwrap_or_default(), &line[at + 1..])
    });
    text(line) != line || assignments.any(|(key, rest)| value(key, rest) != rest)
}

/// Like [`json`], but for compact JSON text. Strings that cannot contain a secret are copied without being parsed. This
/// saves most of the work for a large status, which consists mainly of names and addresses.
pub fn json_text(source: &str) -> serde_json::Result<String> {
    if source.contains("\"spec\":") {
        let mut response = serde_json::from_str(source)?;
        json(&mut response);
        return serde_json::to_string(&response);
    }
    let (mut out, mut copied) = (String::with_capacity(source.len()), 0);
    let (mut start, mut is_plain, mut previous) = (None, true, 0);
    let mut bytes = source.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, start) {
            (b'"', None) => (start, is_plain) = (Some(at), true),
            (b'"', Some(from)) => {
                if !is_plain && !source[at..].starts_with("\":") {
                    out += &source[copied..from];
                    out += &serde_json::to_string(&text(&serde_json::from_str::<String>(
                        &source[from..=at],
                    )?))?;
                    copied = at + 1;
                }
                start = None;
            }
            (b'\\', _) => (is_plain, _) = (false, bytes.next()),
            // The next three arms are a quick filter: every phrase that `secret_start` looks for makes one of them
            // clear `is_plain`. A string that stays plain needs no redaction.
            (b' ' | b'=' | b'@', _) => is_plain = false,
            (b':', _) => is_plain &= u8::is_ascii_digit(&previous),
            (b'f' | b'F', _) => is_plain &= !matches!(previous, b'h' | b'H'),
            _ => {}
        }
        previous = byte;
    }
    Ok(out + &source[copied..])
}

/// Redacts every string in a response of the admin API. A field named `spec` holds configuration, so its values are
/// redacted according to their keys.
pub fn json(response: &mut Value) {
    match response {
        Value::String(string) => *string = text(string),
        Value::Array(items) => items.iter_mut().for_each(json),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, field)| match name.as_str() {
            "spec" => settings(field, None, &free_text_fields(), &mut value),
            _ => json(field),
        }),
        _ => {}
    }
}

/// Maps the JSON field name of each free-text key to the key's name. Health keys are also listed under their key names,
/// because a backend's health-check overrides use those names in JSON.
fn free_text_fields() -> HashMap<&'static str, &'static str> {
    let fields = free_text_keys(&SECTIONS).map(|key| (key.field, key.name));
    fields.chain(free_text_keys(&[&HEALTH, &STEP]).map(|key| (key.name, key.name))).collect()
}

/// Redacts configurations so that they can still be compared: each secret gets a number, which is the same only for
/// equal secrets.
pub fn numbered(specs: &mut Value) {
    let mut numbers = HashMap::new();
    settings(specs, None, &free_text_fields(), &mut |key, text| {
        let redacted = value(key, text);
        if redacted == text {
            return redacted;
        }
        let next = numbers.len() + 1;
        format!("{redacted}#{}", numbers.entry(text.to_owned()).or_insert(next))
    });
}

fn settings(
    json: &mut Value,
    key: Option<&str>,
    keys: &HashMap<&str, &str>,
    redact: &mut dyn FnMut(&str, &str) -> String,
) {
    match (json, key) {
        (Value::String(string), Some(key)) => *string = redact(key, string),
        (Value::Array(items), _) => {
            for item in items {
                settings(item, key, keys, redact);
            }
        }
        (Value::Object(fields), _) => {
            for (name, field) in fields {
                settings(field, keys.get(name.as_str()).copied(), keys, redact);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_schema::config::{
        self, BackendSpec, ClusterSpec, DiscoverySpec, Fields, GroupSpec, HealthSpec, Keys,
        ListenerSpec, Settings,
    };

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
            ("the reply contains a match for 'pw'", "the reply contains a match for "),
            (r#"step 2: the reply does not contain "pw""#, "step 2: the reply does not contain "),
            (r#"the reply to PING is "ERR pw""#, "the reply to PING is "),
            ("HTTP status 500: pw", "HTTP status 500: "),
            ("the body has another digest, 00ff", "the body has another digest, "),
            ("é the program exited with 12: -p x", "é the program exited with 12: "),
        ] {
            assert_eq!(text(&format!("{line}\nnext")), format!("{kept}[redacted]\nnext"));
        }
        let harmless = "k8s:auth-token:g/s1 is down; the token has expired; received 3 packets from https://a/b@c\nthe program exited with 1\n";
        assert_eq!(text(harmless), harmless);
        let key = "a\n-----BEGIN EC PRIVATE KEY-----\nMHc\n-----END EC PRIVATE KEY-----\nb";
        assert_eq!(text(key), "a\n[redacted]\n[redacted]\n[redacted]\nb");
    }

    #[test]
    fn public_keys_exist_and_are_free_text() {
        for key in PUBLIC_TEXT_KEYS.iter() {
            assert!(is_free_text(key), "{key}");
        }
    }

    /// A value for each key that can hold a secret, including those of nested tables.
    fn secrets(section: &Section) -> Fields {
        let secret = || config::Value::text("a: b?hunter2");
        let table = |section| config::Value::Table(secrets(section));
        let plant = |key: &Key| {
            let value = match key.kind {
                Kind::Text => secret(),
                Kind::Texts => config::Value::List(vec![secret()]),
                Kind::Table(section) | Kind::Overrides(section) => table(section),
                Kind::Tables(section) => config::Value::List(vec![table(section)]),
                _ => return None,
            };
            Some((key.name.to_owned(), value))
        };
        section
            .keys()
            .filter(|key| !PUBLIC_TEXT_KEYS.contains(&key.name))
            .filter_map(plant)
            .collect()
    }

    #[test]
    fn no_free_text_survives_in_a_response() {
        let mut group = GroupSpec::from_fields(secrets(&GROUP));
        group.health = HealthSpec::from_fields(secrets(&HEALTH));
        group.backends = vec![BackendSpec::from_fields(secrets(&BACKEND))].into();
        group.discovery = vec![DiscoverySpec::from_fields(secrets(&DISCOVERY))];
        let mut listener = ListenerSpec::from_fields(secrets(&LISTENER));
        assert!(listener.set("cookie", Some(&config::Value::text("insert"))));
        let spec = ClusterSpec {
            listeners: vec![listener].into(),
            groups: vec![group],
            ..Default::default()
        };
        let mut response = serde_json::json!({ "spec": spec });
        assert!(response.to_string().matches("hunter2").count() > 40);
        json(&mut response);
        assert!(!response.to_string().contains("hunter2"), "{response:#}");
        let read: ClusterSpec = serde_json::from_value(response["spec"].take()).unwrap();
        assert!(read.to_toml().contains("header = [\"[redacted]\"]"), "a condition was lost");
        assert_eq!(read.listeners[0].get("cookie"), spec.listeners[0].get("cookie"));
    }

    #[test]
    fn json_text_is_redacted_like_its_value() {
        let phrases = [
            &QUOTING_PHRASES[..],
            &OUTPUT_PHRASES,
            &SECRET_WORDS,
            &TOKEN_PREFIXES,
            &["1://u@h", "é"],
        ]
        .concat();
        let texts = phrases.iter().flat_map(|phrase| {
            ["x", "=x", ":x", "\"x", "\\", "1: x"].map(|end| format!("{phrase}{end}"))
        });
        let mut response = serde_json::json!({ "token: a": Vec::from_iter(texts) });
        let redacted = json_text(&response.to_string()).unwrap();
        json(&mut response);
        assert_eq!(redacted, response.to_string());
    }
}
