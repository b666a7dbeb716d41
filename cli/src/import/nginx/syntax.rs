//! Parses the syntax of nginx.conf: statements that end with a semicolon, blocks in braces, quoting and includes.

use crate::import::context::{Context, Source};
use crate::import::statement::{Place, Statement, Tree};
use crate::import::{Class, Error};

/// The end of the note on an unreadable include in a block.
const LOST_RULES: &str =
    "; it may hold `allow` or `deny` rules, without which a listener admits every client";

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
                    let statement = context.statement(place, std::mem::take(&mut words))?;
                    if next != Some(';') {
                        context.note(
                            &statement.origin(),
                            Class::Approximated,
                            "the semicolon is missing",
                        );
                    }
                    // nginx resolves every include relative to the main file.
                    if statement.keyword() == "include" {
                        let consequence = if tree.depth() > 0 { LOST_RULES } else { "" };
                        for included in context.include(&statement, 1, 0, depth, consequence)? {
                            file(context, tree, &included, depth + 1)?;
                        }
                    }
                    tree.push(statement);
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
                let (mut word, mut in_variable) = (String::from(first), false);
                let continues = |c: char, word: &str, in_variable| match c {
                    '{' => word.ends_with('$'),
                    '}' => in_variable,
                    c => c != ';' && !c.is_whitespace(),
                };
                while let Some(c) = chars.next_if(|c| continues(*c, &word, in_variable)) {
                    in_variable = c == '{' || in_variable && c != '}';
                    word.push(c);
                }
                words.push(word);
            }
        }
    }
    context.close_blocks(tree, outer);
    Ok(())
}
