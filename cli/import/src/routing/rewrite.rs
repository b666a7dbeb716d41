//! Translates the replacement of a path's prefix.

use holdfast_schema::config::RuleSpec;

use super::patterns::{escape, literal_start};
use super::{Cell, Cells, Test, is_valid};
use crate::statement::Statement;

/// Replaces the text `from` at the beginning of a path with `to`.
#[derive(Clone)]
pub struct Rewrite<'s> {
    pub statement: &'s Statement,
    from: String,
    to: String,
}

impl PartialEq for Rewrite<'_> {
    fn eq(&self, other: &Self) -> bool {
        (&self.from, &self.to) == (&other.from, &other.to)
    }
}

impl<'s> Rewrite<'s> {
    /// Returns `None` unless both texts are plain paths.
    pub fn new(statement: &'s Statement, from: &str, to: &str) -> Option<Rewrite<'s>> {
        let is_plain =
            |path: &str| !path.contains(['%', '$', '{', '\\']) && Test::path(path) != Test::UNKNOWN;
        let to = if to.is_empty() && !from.ends_with('/') { "/" } else { to };
        (is_plain(from) && is_plain(to)).then(|| Rewrite {
            statement,
            from: from.to_owned(),
            to: to.to_owned(),
        })
    }

    /// Translates a substitution such as that of `^/a/(.*)` by `/b/$1`, and returns it with the test for its paths.
    /// `marker` precedes the number of a group.
    pub fn of_pattern(
        statement: &'s Statement,
        pattern: &str,
        target: &str,
        marker: char,
    ) -> Option<(Test, Rewrite<'s>)> {
        let (from, tail) = literal_start(pattern.strip_prefix('^').unwrap_or(pattern));
        let (to, group) = target.rsplit_once(marker)?;
        let slash = match (tail.strip_suffix('$').unwrap_or(tail), group) {
            ("(.*)", "1") if !from.is_empty() => "",
            ("(.*)" | "(/.*)", "1") => "/",
            ("/?(.*)", "1") | ("(/)?(.*)", "2") if to.ends_with('/') => "",
            _ => return None,
        };
        let rewrite = Rewrite::new(statement, &(from + slash), &format!("{to}{slash}"))?;
        let elsewhere = (!pattern.starts_with('^')).then(|| Test::path_regex(pattern));
        Some((Test::Any([rewrite.test()].into_iter().chain(elsewhere).collect()), rewrite))
    }

    /// Tests that a path begins with the replaced text.
    pub fn test(&self) -> Test {
        Test::prefix(&self.from).exactly()
    }

    /// Gives the paths in which the prefix ends with a segment their own cells, because rules can rewrite only those.
    pub fn add_cells(&self, cells: &mut Cells) {
        cells.add(&Test::prefix(&format!("{}/", self.from.trim_end_matches('/'))));
    }

    /// Adds the rewrite to a cell's rule. Returns false if no rule can make it.
    pub(super) fn apply(&self, cell: &Cell<'_>, rule: &mut RuleSpec) -> bool {
        // `path-start` cannot be replaced, so replace its whole segments and test the rest with an expression.
        let start = cell.path.strip_suffix('*').filter(|_| rule.path_regex.is_none());
        let path =
            start.and_then(|start| start.rsplit_once('/')).map_or(cell.path, |(parent, _)| parent);
        let alone = RuleSpec { rewrite: self.at(&Cell { path, ..*cell }), ..Default::default() };
        if alone.rewrite.is_none() || !is_valid(&alone) {
            return false;
        }
        rule.rewrite = alone.rewrite;
        if let Some(start) = start {
            (rule.path_start, rule.path_regex) = (None, Some(format!("^{}", escape(start))));
        }
        if rule.path_regex.is_some() {
            rule.path_prefix = Some(if path.is_empty() { "/" } else { path }.to_owned());
        }
        true
    }

    /// The value of `rewrite` in a cell's rule. It ends with `/` only if the cell's own path must then end so.
    fn at(&self, cell: &Cell<'_>) -> Option<String> {
        match cell.path.strip_prefix(&self.from) {
            _ if cell.path.ends_with('*') || cell.path.contains('{') => None,
            Some(rest) => Some(format!("{}{rest}", self.to).replace("//", "/")),
            None if !cell.is_exact && self.from.strip_suffix('/') == Some(cell.path) => {
                self.to.strip_suffix('/').map(|to| if to.is_empty() { "/" } else { to }.to_owned())
            }
            None => None,
        }
    }
}
