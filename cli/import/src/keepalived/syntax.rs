//! Parses the syntax of keepalived.conf: one statement on each line, blocks in braces, variables and includes.

use crate::Class;
use crate::Error;
use crate::context::{Context, Source};
use crate::statement::{Place, Statement, Tree, is_one_of};
use crate::text::continued_lines;
use crate::values::{Variables, split_words};

pub const CHECKS: &str = "TCP_CHECK HTTP_GET SSL_GET SMTP_CHECK MISC_CHECK DNS_CHECK UDP_CHECK \
    PING_CHECK BFD_CHECK FILE_CHECK";

/// The depth at which a keyword opens its block, if that is fixed. The parser uses it to recover from missing braces.
fn block_depth(keyword: &str) -> Option<usize> {
    let top =
        "virtual_server virtual_server_group vrrp_instance vrrp_sync_group vrrp_script global_defs";
    [top, "real_server", CHECKS, "url"].iter().position(|keywords| is_one_of(keyword, keywords))
}

#[derive(Default)]
struct Parser {
    tree: Tree,
    variables: Variables,
    /// The last statement, whose opening brace may still follow on the next line.
    pending: Option<Statement>,
}

pub fn parse(context: &mut Context<'_>, source: &Source) -> Result<Vec<Statement>, Error> {
    let mut parser = Parser::default();
    parser.file(context, source, 0)?;
    context.close_blocks(&mut parser.tree, 0);
    Ok(parser.tree.finish())
}

impl Parser {
    fn file(
        &mut self,
        context: &mut Context<'_>,
        source: &Source,
        depth: usize,
    ) -> Result<(), Error> {
        for (line, text) in continued_lines(&source.text) {
            let place = Place { file: source.file, line };
            let code = text.trim_start();
            if code.starts_with(['#', '!'])
                || code.strip_prefix('$').is_some_and(|rest| self.variables.define(rest))
            {
                continue;
            }
            // The second pass expands the variables that the values of other variables contain.
            let code = self.variables.expand(context, place, code)?;
            let code = self.variables.expand(context, place, &code)?;
            let mut words = Vec::new();
            for word in split_words(&code, &['#', '!'], &['{', '}']) {
                if word != "{" && word != "}" {
                    words.push(word);
                    continue;
                }
                self.statement(context, place, std::mem::take(&mut words), depth)?;
                if word == "}" {
                    self.flush(context)?;
                    context.close_block(&mut self.tree, place, 0)?;
                } else {
                    let block = self
                        .pending
                        .take()
                        .map_or_else(|| context.statement(place, vec![word]), Ok)?;
                    context.open_block(&mut self.tree, block)?;
                }
            }
            self.statement(context, place, words, depth)?;
        }
        self.flush(context)
    }

    fn statement(
        &mut self,
        context: &mut Context<'_>,
        place: Place,
        words: Vec<String>,
        depth: usize,
    ) -> Result<(), Error> {
        if words.is_empty() {
            return Ok(());
        }
        self.flush(context)?;
        let statement = context.statement(place, words)?;
        if is_one_of(statement.keyword(), "include includer includem includew includeb includea") {
            let unreadable = context.unreadable_files;
            let sources = context.include(&statement, 1, place.file, depth, "")?;
            if context.unreadable_files > unreadable && self.tree.depth() > 0 {
                // The included file could not be read. Add an unused copy of the `include` statement, so that the
                // enclosing block counts as having lost a setting.
                self.tree.push(Statement::new(
                    place,
                    statement.words_from(0).map(String::from).collect(),
                ));
            }
            for source in sources {
                self.file(context, &source, depth + 1)?;
            }
            self.tree.push(statement);
            return Ok(());
        }
        let sorry_depth = (statement.keyword() == "sorry_server").then_some(1);
        if let Some(depth) = block_depth(statement.keyword()).or(sorry_depth) {
            context.close_blocks(&mut self.tree, depth);
        }
        self.pending = Some(statement);
        Ok(())
    }

    /// Adds the pending statement, which no opening brace has followed.
    fn flush(&mut self, context: &mut Context<'_>) -> Result<(), Error> {
        let Some(statement) = self.pending.take() else { return Ok(()) };
        if block_depth(statement.keyword()).is_some_and(|depth| depth == self.tree.depth()) {
            let reason = "the block has no opening brace; check that it was read as you intended";
            context.note(&statement.origin(), Class::Approximated, reason);
            return context.open_block(&mut self.tree, statement);
        }
        self.tree.push(statement);
        Ok(())
    }
}
