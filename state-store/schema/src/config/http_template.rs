//! Parses the variables in header values, redirects and rewrites.
//!
//! A variable is written as `{name}`, and `{{name}}` produces the literal text `{name}`. All other braces are literal
//! too, so a value that contains JSON needs no escaping.

use super::value::keywords;
use super::values::{ValueError, list, problem};
use super::{Setting, Value, closest};

/// A property of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variable {
    /// The client's address.
    Client,
    /// The client's port.
    ClientPort,
    /// `http` or `https`.
    Scheme,
    /// The host, without its port.
    Host,
    /// The listener's port.
    Port,
    /// The path that the client sent.
    Path,
    /// The query with its `?`.
    Query,
    /// The whole URL that the client requested.
    Url,
    /// A random ID, which the access log also shows.
    RequestId,
    /// The user that `basic-auth` has accepted.
    User,
    /// The subject of the client's certificate.
    CertificateSubject,
    /// The SHA-256 of the client's certificate.
    CertificateFingerprint,
    /// The client's certificate, as DER in base64.
    Certificate,
}

keywords!(Variable {
    Client = "client" since 6,
    ClientPort = "client-port" since 6,
    Scheme = "scheme" since 6,
    Host = "host",
    Port = "port" since 6,
    Path = "path",
    Query = "query",
    Url = "url" since 6,
    RequestId = "request-id" since 6,
    User = "user" since 6,
    CertificateSubject = "certificate-subject" since 6,
    CertificateFingerprint = "certificate-fingerprint" since 6,
    Certificate = "certificate" since 9,
});

/// A text with variables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Template {
    /// Each variable, with the text before it.
    pub parts: Vec<(String, Variable)>,
    /// The text after the last variable.
    pub tail: String,
}

impl Template {
    /// Parses a text. Fails if it has an unknown variable.
    pub fn parse(mut text: &str) -> Result<Template, ValueError> {
        let mut template = Template::default();
        while let Some((before, rest)) = text.split_once('{') {
            template.tail += before;
            let escaped = rest.strip_prefix('{').and_then(|rest| name_before(rest, "}}"));
            text = if let Some((name, rest)) = escaped {
                template.tail.extend(["{", name, "}"]);
                rest
            } else if let Some((name, rest)) = name_before(rest, "}") {
                let variable =
                    Variable::from_value(&Value::text(name)).ok_or_else(|| unknown(name))?;
                template.parts.push((std::mem::take(&mut template.tail), variable));
                rest
            } else {
                template.tail.push('{');
                rest
            };
        }
        template.tail += text;
        Ok(template)
    }

    /// The variables in the text.
    pub fn variables(&self) -> impl Iterator<Item = Variable> {
        self.parts.iter().map(|(_, variable)| *variable)
    }

    /// Builds the text. `append` adds the value of a variable, which is not expanded again.
    pub fn expand(&self, mut append: impl FnMut(&mut String, Variable)) -> String {
        let mut out = String::new();
        for (text, variable) in &self.parts {
            out += text;
            append(&mut out, *variable);
        }
        out + &self.tail
    }
}

/// If `text` begins with a name followed by `end`, returns the name and the text after `end`.
fn name_before<'a>(text: &'a str, end: &str) -> Option<(&'a str, &'a str)> {
    let in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    let (name, rest) = text.split_at(text.bytes().take_while(in_name).count());
    name.starts_with(char::is_alphabetic).then_some((name, rest.strip_prefix(end)?))
}

fn unknown(name: &str) -> ValueError {
    let names = || Variable::WORDS.iter().copied();
    let hint = match closest(name, names()) {
        Some(suggestion) => format!("did you mean {{{suggestion}}}?"),
        None => format!(
            "the variables are {}; {{{{{name}}}}} stands for the text itself",
            list(names())
        ),
    };
    problem(format!("has the unknown variable {{{name}}}"), hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_in_single_braces_are_variables() {
        for (text, expected) in [
            ("{client}:{client-port}", "<client>:<client-port>"),
            (r#"{"a":{"ip":"{client}"}}"#, r#"{"a":{"ip":"<client>"}}"#),
            ("/users/{{id}} {} {1} {host é{", "/users/{id} {} {1} {host é{"),
        ] {
            let template = Template::parse(text).unwrap();
            assert_eq!(template.expand(|out, v| out.extend(["<", v.word(), ">"])), expected);
        }
    }
}
