//! Translates `proxy_redirect` and `proxy_cookie_path`, which restore the original path prefix in responses.

use super::directives::Levels;
use crate::Class;
use crate::context::Context;
use crate::routing::Rewrite;
use crate::statement::Statement;

const OTHER_REASON: &str = "proxies only change a rewritten prefix back";

/// Reads how nginx corrects redirects and cookie paths in responses, and adds these corrections to the location's
/// rewrites. `site` is the scheme and authority of the URL in `pass`.
pub fn read(
    context: &mut Context<'_>,
    levels: &Levels<'_>,
    pass: &Statement,
    site: &str,
    rewrites: &mut [&mut Rewrite<'_>],
) {
    let redirects = levels.all("proxy_redirect");
    let has_default = redirects.is_empty() || redirects.iter().any(|s| s.word(1) == "default");
    // `proxy_redirect default` reverses only the path change that `proxy_pass` makes, so skip the other rewrites. If
    // `proxy_pass` has variables, nginx reverses nothing.
    for rewrite in rewrites.iter_mut().filter(|rewrite| std::ptr::eq(rewrite.statement, pass)) {
        rewrite
            .corrects
            .extend((has_default && !pass.word(1).contains('$')).then_some("backend-urls"));
    }
    for statement in redirects.into_iter().chain(levels.all("proxy_cookie_path")) {
        let (old, new) = (statement.word(1), statement.word(2));
        let (word, old, difference) = match (statement.keyword(), old.strip_prefix(site)) {
            _ if matches!(old, "off" | "default") => {
                statement.take_all();
                continue;
            }
            ("proxy_cookie_path", _) => (
                "cookies",
                old,
                Some(
                    "paths that already have the public prefix, and `__Host-` cookies, are not changed",
                ),
            ),
            (_, Some(path)) => ("backend-urls", path, None),
            (_, None) => (
                "redirects",
                public_path(old),
                Some(
                    "applies to paths and to the URLs of both the site and its servers, unless they already have the public prefix",
                ),
            ),
        };
        let mut undone = 0;
        for rewrite in rewrites.iter_mut().filter(|r| r.is_undone_by(old, public_path(new))) {
            rewrite.corrects.insert(word);
            undone += 1;
        }
        match difference {
            _ if undone < rewrites.len().max(1) => {
                context.explain(statement, Class::LeftOut, OTHER_REASON)
            }
            Some(reason) => context.explain(statement, Class::Approximated, reason),
            None => statement.take_all(),
        }
    }
}

/// Returns the path of a URL whose host is `$host` or `$http_host`. Returns any other URL unchanged.
fn public_path(url: &str) -> &str {
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    rest.strip_prefix("$host").or(rest.strip_prefix("$http_host")).unwrap_or(url)
}
