//! Parses the filter of a capture, which is a subset of tcpdump's language.
//!
//! ```text
//! filter    = term { "and" term } | term { "or" term }
//! term      = "not" term | "(" filter ")" | primitive
//! primitive = "host" ADDRESS | "net" PREFIX | ["tcp" | "udp"] "port" PORT["-"PORT] | "tcp" | "udp" | "icmp"
//!           | "listener" NAME | "dropped"
//! ```
//!
//! A mix of `and` and `or` needs parentheses, because tcpdump gives both the same precedence and most languages do not.

use std::net::IpAddr;
use std::sync::Arc;

use holdfast_schema::config::closest;
use holdfast_schema::flow::Protocol;
use holdfast_schema::prefix::Prefix;

use super::filter::{Condition, Filter};
use crate::tables::ForwardingTables;

/// The maximum number of words and parentheses. It bounds the work for a packet, and the depth of the recursion.
const MAX_WORDS: usize = 100;
/// The maximum length of a filter.
const MAX_BYTES: usize = 4_096;

const PRIMITIVES: [&str; 8] = ["host", "net", "port", "tcp", "udp", "icmp", "listener", "dropped"];
const SYNTAX: &str = "use host ADDRESS, net PREFIX, port PORT, tcp, udp, icmp, listener NAME and dropped, \
                      combined with and, or, not and parentheses";

/// The reason why a filter is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid filter: {cause}")]
pub struct FilterError {
    /// What is wrong.
    pub cause: String,
    /// The remedy.
    pub hint: String,
}

fn error(cause: impl Into<String>, hint: impl Into<String>) -> FilterError {
    FilterError { cause: cause.into(), hint: hint.into() }
}

impl Filter {
    /// Parses a filter. `tables` supplies the names of the listeners.
    pub fn parse(text: &str, tables: &ForwardingTables) -> Result<Filter, FilterError> {
        let too_long = || {
            let cause = format!("it has more than {MAX_WORDS} words or {MAX_BYTES} bytes");
            error(cause, "use `net PREFIX` or `port FIRST-LAST` instead of a list")
        };
        if text.len() > MAX_BYTES {
            return Err(too_long());
        }
        if text.chars().any(|c| c.is_control() && !c.is_whitespace()) {
            return Err(error("it contains a control character", SYNTAX));
        }
        let spaced = [("(", " ( "), (")", " ) "), ("&&", " and "), ("||", " or "), ("!", " not ")]
            .iter()
            .fold(text.to_owned(), |text, (symbol, word)| text.replace(symbol, word));
        let words: Vec<&str> = spaced.split_whitespace().collect();
        if words.len() > MAX_WORDS {
            return Err(too_long());
        }
        let mut parser = Parser { words: &words, tables };
        let condition = parser.sequence()?;
        match parser.take() {
            None => Ok(Filter(Arc::new(condition))),
            Some(_) => Err(error("a `)` has no matching `(`", "remove it")),
        }
    }
}

struct Parser<'p> {
    words: &'p [&'p str],
    tables: &'p ForwardingTables,
}

impl<'p> Parser<'p> {
    fn peek(&self) -> Option<&'p str> {
        self.words.first().copied()
    }

    fn take(&mut self) -> Option<&'p str> {
        self.words.split_off_first().copied()
    }

    /// Parses terms up to a `)` or the end.
    fn sequence(&mut self) -> Result<Condition, FilterError> {
        let (mut terms, mut operator) = (vec![self.term()?], None);
        while let Some(word) = self.peek().filter(|word| *word != ")") {
            if !matches!(word, "and" | "or") {
                let cause = format!("`{word}` follows a complete condition");
                return Err(error(cause, "join conditions with `and` or `or`"));
            }
            if operator.replace(word).is_some_and(|previous| previous != word) {
                let hint = "add parentheses, as in `host 192.0.2.7 and (port 80 or port 443)`";
                return Err(error("a mix of `and` and `or` is ambiguous", hint));
            }
            self.take();
            terms.push(self.term()?);
        }
        Ok(if operator == Some("or") { Condition::Any(terms) } else { Condition::All(terms) })
    }

    fn term(&mut self) -> Result<Condition, FilterError> {
        let word = self.take().ok_or_else(|| error("a condition is missing at the end", SYNTAX))?;
        match word {
            "not" => Ok(Condition::Not(Box::new(self.term()?))),
            "(" => {
                let inner = self.sequence()?;
                self.take().map(|_| inner).ok_or_else(|| error("a `(` is not closed", "add `)`"))
            }
            "tcp" | "udp" => {
                let protocol = if word == "tcp" { Protocol::Tcp } else { Protocol::Udp };
                let protocol = Condition::Protocol(protocol.number());
                match self.peek() {
                    Some("port" | "portrange") => Ok(Condition::All(vec![protocol, self.term()?])),
                    _ => Ok(protocol),
                }
            }
            "icmp" | "icmp6" => Ok(Condition::Icmp),
            "dropped" => Ok(Condition::Dropped),
            "host" => host(self.value(word, "192.0.2.7")?),
            "net" => net(self.value(word, "192.0.2.0/24")?),
            "port" | "portrange" => ports(self.value(word, "443")?),
            "listener" => listener(self.value(word, "web")?, self.tables),
            _ => Err(unknown_word(word)),
        }
    }

    fn value(&mut self, keyword: &str, example: &str) -> Result<&'p str, FilterError> {
        self.take().ok_or_else(|| {
            error(format!("`{keyword}` has no value"), format!("for example `{keyword} {example}`"))
        })
    }
}

fn host(text: &str) -> Result<Condition, FilterError> {
    let hint = match text.parse::<IpAddr>() {
        Ok(address) => return Ok(Condition::Net(Prefix::host(address.to_canonical()))),
        Err(_) if text.contains('/') => format!("use `net {text}`"),
        Err(_) => "names are not resolved; for a port, add `and port PORT`".to_owned(),
    };
    Err(error(format!("`{text}` is not an IP address"), hint))
}

fn net(text: &str) -> Result<Condition, FilterError> {
    match text.parse::<Prefix>() {
        Ok(prefix) => Ok(Condition::Net(prefix.unmapped())),
        Err(cause) => Err(error(cause.to_string(), "for example `net 192.0.2.0/24`")),
    }
}

fn ports(text: &str) -> Result<Condition, FilterError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if first <= last => Ok(Condition::Ports(first..=last)),
        _ => Err(error(
            format!("`{text}` is not a port or a range of ports"),
            "use a number up to 65535, or a range such as 8000-8010",
        )),
    }
}

fn listener(name: &str, tables: &ForwardingTables) -> Result<Condition, FilterError> {
    let all = tables.listeners();
    if let Some(listener) = all.iter().find(|listener| &*listener.name == name) {
        return Ok(Condition::Listener(listener.id));
    }
    let hint = match closest(name, all.iter().map(|listener| &*listener.name)) {
        Some(similar) => format!("did you mean `listener {similar}`?"),
        None => "`holdfast listener list` shows the listeners".to_owned(),
    };
    Err(error(format!("there is no listener `{name}`"), hint))
}

fn unknown_word(word: &str) -> FilterError {
    let hint = if matches!(word, "src" | "dst") {
        format!("omit `{word}`; a capture includes both directions of a session")
    } else if word.parse::<IpAddr>().is_ok() {
        format!("use `host {word}`")
    } else if word.parse::<u16>().is_ok() {
        format!("use `port {word}`")
    } else {
        closest(word, PRIMITIVES)
            .map_or(SYNTAX.to_owned(), |near| format!("did you mean `{near}`?"))
    };
    error(format!("`{word}` is not a condition"), hint)
}
