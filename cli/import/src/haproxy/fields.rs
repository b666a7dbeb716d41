//! Translates haproxy's tests of a request's method, headers, cookies and query.

use crate::routing::patterns::{escape, portable};
use crate::routing::{Field, Test};

/// The flags and patterns that follow the sample fetch, such as `hdr(host)`, in a haproxy ACL.
pub struct Patterns<'p> {
    /// The kind of comparison, such as `beg`. It is empty if the ACL uses the default comparison of its sample fetch.
    pub method: &'p str,
    pub any_case: bool,
    pub texts: Vec<String>,
}

impl Patterns<'_> {
    /// Combines all patterns into one regular expression. `start` and `end` match the boundaries of a value.
    pub fn regex(&self, start: &str, end: &str) -> Option<String> {
        let (start, end) = match self.method {
            "" | "str" => (start, end),
            "beg" => (start, ""),
            "end" => ("", end),
            "sub" | "reg" => ("", ""),
            _ => return None,
        };
        let item = |text: &String| match self.method {
            // Group each expression, so that an inline flag such as `(?i)` does not affect the later alternatives.
            "reg" if self.texts.len() > 1 => Some(format!("({})", portable(text, "$")?)),
            "reg" => portable(text, "$"),
            _ => Some(escape(text)),
        };
        let flags = if self.any_case { "(?i)" } else { "" };
        match &self.texts.iter().map(item).collect::<Option<Vec<_>>>()?[..] {
            [] => None,
            [one] => Some(format!("{flags}{start}{one}{end}")),
            all => Some(format!("{flags}{start}({}){end}", all.join("|"))),
        }
    }
}

/// The haproxy sample fetches that [`test`] translates.
pub const FETCHES: &str = "method hdr fhdr cook urlp url_param";

/// Translates a test of `FETCH(NAME)`.
pub fn test(fetch: &str, name: &str, patterns: &Patterns<'_>) -> Option<Test> {
    let has = |chars: &[char]| patterns.texts.iter().any(|text| text.contains(chars));
    let named = |kind, start, end| match patterns.method {
        "found" => Some(Field::named(kind, name, None)),
        _ => Some(Field::named(kind, name, Some(&patterns.regex(start, end)?))),
    };
    let can_match_comma = |regex: &String| {
        let regex = regex.replace(r"\.", "");
        [".", r"\S", r"\W", r"\D", r"\x"].iter().any(|class| regex.contains(class))
    };
    match fetch {
        "method" if matches!(patterns.method, "" | "str") && !patterns.any_case => {
            Some(Field::Methods(patterns.texts.clone()).test())
        }
        // Do not translate tests of `X-Forwarded-*` headers, because their values may differ in Holdfast. Holdfast's
        // proxies set these headers themselves, and the haproxy rules that set them are not imported.
        _ if name.to_ascii_lowercase().starts_with("x-forwarded-") => None,
        "fhdr" => named(Field::Header, "^", "$"),
        // `hdr` tests each item of a comma-separated list, whereas the translation tests the whole header. Give up if a
        // pattern could match across a comma.
        "hdr" if patterns.method == "reg" && patterns.texts.iter().any(can_match_comma) => None,
        "hdr" if !has(&[',', '^', '$']) => named(Field::Header, r"(^|,)\s*", r"\s*(,|$)"),
        "cook" => named(Field::Cookie, "^", "$"),
        // The translation is only approximate, because haproxy, unlike Holdfast, does not decode the query and also
        // splits it at semicolons.
        "urlp" | "url_param" if !has(&['%', '+']) => {
            named(Field::Query, "^", "$").map(Test::or_similar)
        }
        _ => None,
    }
}
