//! Parses the syntax of haproxy.cfg: sections with one statement on each line, quoting, variables and conditionals.

use super::harmless;
use crate::context::{Context, Source};
use crate::statement::{Place, Statement, Tree, is_one_of};
use crate::values::Variables;
use crate::{Class, Error};

const SECTIONS: &str = "global defaults frontend backend listen resolvers peers mailers userlist cache program \
    http-errors ring log-forward log-profile crt-store fcgi-app traces acme";

/// Returns one `Statement` per section. The section's contents are in that statement's block.
///
/// The conditions of `.if` are not evaluated. If a branch could affect which clients reach which servers, the `.if`
/// itself becomes an unknown statement of the section. If a branch begins a section, the `.if` becomes an unknown
/// section.
pub fn parse(context: &mut Context<'_>, source: &Source) -> Result<Vec<Statement>, Error> {
    let (mut tree, mut variables) = (Tree::default(), Variables::default());
    // The depth of `.if` blocks, and the depth at which a branch other than the first began.
    let (mut depth, mut skipped_at) = (0usize, None);
    let (mut section, mut conditional, mut unknown) = (String::new(), Place::default(), Vec::new());
    let mut is_marked = false;
    for (line, text) in (1..).zip(source.text.lines()) {
        let place = Place { file: source.file, line };
        let words = split(text, |text| variables.expand(context, place, text))?;
        if words.is_empty() {
            continue;
        }
        let statement = context.statement(place, words)?;
        let is_section = is_one_of(statement.keyword(), SECTIONS);
        if depth > 0 && !statement.keyword().starts_with('.') {
            let marker = || Statement::new(conditional, vec![".if".to_owned()]);
            if is_section {
                unknown.push(marker());
            } else if !is_marked && !harmless::is_inert(&section, &statement) {
                tree.push(marker());
                is_marked = true;
            }
        }
        match statement.keyword() {
            ".diag" | ".notice" | ".warning" => {}
            ".if" => {
                depth += 1;
                (conditional, is_marked) = (place, false);
                context.explain(
                    &statement,
                    Class::Approximated,
                    "the condition is assumed to be true",
                );
            }
            ".elif" | ".else" => skipped_at = skipped_at.or(Some(depth)),
            ".endif" => {
                skipped_at = skipped_at.filter(|at| *at < depth);
                depth = depth.saturating_sub(1);
            }
            _ if skipped_at.is_some() => {
                context.explain(
                    &statement,
                    Class::LeftOut,
                    "only the first branch of `.if` is imported",
                );
            }
            keyword if is_section => {
                section = keyword.to_owned();
                tree.close();
                tree.open(statement);
            }
            keyword => {
                if matches!(keyword, "setenv" | "presetenv") {
                    variables.define(&format!("{}={}", statement.take(1), statement.take(2)));
                }
                tree.push(statement);
            }
        }
    }
    Ok(tree.finish().into_iter().chain(unknown).collect())
}

/// Splits a line into words. `expand` replaces the variables within double quotes.
fn split(
    line: &str,
    mut expand: impl FnMut(&str) -> Result<String, Error>,
) -> Result<Vec<String>, Error> {
    let (mut words, mut word) = (Vec::new(), None::<String>);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            '#' => break,
            '\\' => unescape(&mut chars, word.get_or_insert_default()),
            '\'' => word.get_or_insert_default().extend(chars.by_ref().take_while(|c| *c != '\'')),
            '"' => {
                let mut quoted = String::new();
                while let Some(c) = chars.next().filter(|c| *c != '"') {
                    if c == '\\' { unescape(&mut chars, &mut quoted) } else { quoted.push(c) }
                }
                word.get_or_insert_default().push_str(&expand(&quoted)?);
            }
            c if c.is_whitespace() => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Appends the character that the escape sequence after a backslash denotes.
fn unescape(chars: &mut std::str::Chars<'_>, out: &mut String) {
    match chars.next() {
        Some('r') => out.push('\r'),
        Some('n') => out.push('\n'),
        Some('t') => out.push('\t'),
        Some('x') => match chars.as_str().get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok())
        {
            Some(byte) if byte.is_ascii() => {
                out.push(char::from(byte));
                chars.nth(1);
            }
            _ => out.push_str("\\x"),
        },
        Some(c @ (' ' | '#' | '\\' | '"' | '\'' | '$')) => out.push(c),
        Some(c) => out.extend(['\\', c]),
        None => {}
    }
}
