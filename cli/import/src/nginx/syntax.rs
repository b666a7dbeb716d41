//! Parses the syntax of nginx.conf: statements that end with a semicolon, blocks in braces, quoting and includes.

use std::iter::Peekable;
use std::str::Chars;

use crate::context::{Context, Source};
use crate::statement::{Place, Statement, Tree, is_one_of};
use crate::{Class, Error};

/// The standard files of nginx and certbot. They do not restrict access, so the importer may skip them.
const STANDARD_FILES: &str = "mime.types proxy_params fastcgi_params fastcgi.conf uwsgi_params scgi_params koi-utf \
    koi-win win-utf options-ssl-nginx.conf";

/// The directives whose arguments nginx compares without regard to case, and on which an import depends.
const CASELESS: &str = "ssl ssl_preread ssl_protocols ssl_verify_client proxy_ssl proxy_ssl_protocols proxy_ssl_verify \
    proxy_ssl_server_name grpc_ssl_protocols grpc_ssl_verify grpc_ssl_server_name proxy_protocol proxy_buffering \
    proxy_request_buffering proxy_next_upstream grpc_next_upstream proxy_pass_request_* underscores_in_headers \
    ignore_invalid_headers gzip http2 limit_req_dry_run real_ip_recursive satisfy";

fn normalise_case(words: &mut [String]) {
    if let [keyword, values @ ..] = words
        && is_one_of(keyword, CASELESS)
    {
        for value in values {
            *value = value.to_ascii_lowercase().replace("tlsv", "TLSv").replace("sslv", "SSLv");
        }
    }
}

pub fn parse(context: &mut Context<'_>, source: &Source) -> Result<Vec<Statement>, Error> {
    let mut tree = Tree::default();
    file(context, &mut tree, source, 0)?;
    Ok(tree.finish())
}

fn file(
    context: &mut Context<'_>,
    tree: &mut Tree,
    source: &Source,
    depth: usize,
) -> Result<(), Error> {
    let outer = tree.depth();
    let (mut words, mut place) = (Vec::<String>::new(), Place { file: source.file, line: 1 });
    let (mut chars, mut line) = (source.text.chars().peekable(), 1);
    loop {
        let next = chars.next();
        if words.is_empty() {
            place.line = line;
        }
        match next {
            Some('\n') => line += 1,
            Some(c) if c.is_whitespace() => {}
            Some('#') => while chars.next_if(|c| *c != '\n').is_some() {},
            Some('{') if words.first().is_some_and(|word| word.ends_with("_lua_block")) => {
                line += skip_lua(&mut chars);
                tree.push(context.statement(place, std::mem::take(&mut words))?);
            }
            Some('{') => {
                let words = if words.is_empty() {
                    vec!["{".to_owned()]
                } else {
                    std::mem::take(&mut words)
                };
                let block = context.statement(place, words)?;
                context.open_block(tree, block)?;
            }
            None | Some(';' | '}') => {
                if !words.is_empty() {
                    normalise_case(&mut words);
                    let statement = context.statement(place, std::mem::take(&mut words))?;
                    if next != Some(';') {
                        context.note(
                            &statement.origin(),
                            Class::Approximated,
                            "the semicolon is missing",
                        );
                    }
                    if statement.keyword() != "include"
                        || !include(context, tree, &statement, depth)?
                    {
                        tree.push(statement);
                    }
                }
                match next {
                    Some('}') => context.close_block(tree, Place { line, ..place }, outer)?,
                    Some(_) => {}
                    None => break,
                }
            }
            Some(quote @ ('"' | '\'')) => {
                let mut word = String::new();
                while let Some(c) = chars.next().filter(|c| *c != quote) {
                    line += usize::from(c == '\n');
                    word.push(if c == '\\' {
                        chars.next_if(|c| "\"'\\".contains(*c)).unwrap_or(c)
                    } else {
                        c
                    });
                }
                words.push(word);
            }
            Some(first) => {
                let (mut word, mut is_escaped) = (String::from(first), first == '\\');
                let continues = |c: char, word: &str| match c {
                    '{' => word.ends_with('$'),
                    c => c != ';' && !c.is_whitespace(),
                };
                while let Some(c) = chars.next_if(|c| is_escaped || continues(*c, &word)) {
                    is_escaped = c == '\\' && !is_escaped;
                    line += usize::from(c == '\n');
                    word.push(c);
                }
                words.push(word);
            }
        }
    }
    context.close_blocks(tree, outer);
    Ok(())
}

/// Parses the included files. Returns false if some of their directives may be missing. The `include` then stays in the
/// tree, and the importer assumes that it restricts access.
fn include(
    context: &mut Context<'_>,
    tree: &mut Tree,
    statement: &Statement,
    depth: usize,
) -> Result<bool, Error> {
    let before = context.unreadable_files;
    // nginx resolves every include relative to the main file.
    let sources = context.include(statement, 1, 0, depth, "")?;
    let is_complete = context.unreadable_files == before
        || is_one_of(statement.word(1).rsplit('/').next().unwrap_or_default(), STANDARD_FILES);
    for source in sources {
        file(context, tree, &source, depth + 1)?;
    }
    Ok(is_complete && statement.len() == 2)
}

/// Skips Lua code up to its block's closing brace, and returns the number of line ends. Braces in Lua's strings and
/// comments do not count.
fn skip_lua(chars: &mut Peekable<Chars<'_>>) -> usize {
    let (mut depth, mut lines) = (1, 0);
    // After a `[`, consumes the rest of an opening long bracket such as `[==[`, and returns the matching closing
    // bracket.
    let long_bracket = |chars: &mut Peekable<Chars<'_>>| {
        let level: String = std::iter::from_fn(|| chars.next_if_eq(&'=')).collect();
        chars.next_if_eq(&'[').map(|_| format!("]{level}]"))
    };
    while let Some(c) = chars.next() {
        lines += usize::from(c == '\n');
        let end = match c {
            '"' | '\'' => Some(c.to_string()),
            '[' => long_bracket(chars),
            '-' if chars.next_if_eq(&'-').is_some() => {
                let long = chars.next_if_eq(&'[').and_then(|_| long_bracket(chars));
                long.or(Some("\n".to_owned()))
            }
            _ => None,
        };
        depth += i32::from(c == '{') - i32::from(c == '}');
        if depth == 0 {
            break;
        }
        let Some(end) = end else { continue };
        let (mut text, mut is_escaped) = (String::new(), false);
        for inner in chars.by_ref() {
            text.push(inner);
            if !is_escaped && end.ends_with(inner) && text.ends_with(&end) {
                break;
            }
            is_escaped = inner == '\\' && !is_escaped && matches!(c, '"' | '\'');
        }
        lines += text.matches('\n').count();
    }
    lines
}
