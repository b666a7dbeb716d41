//! Renders the rules of a site or listener.

use std::collections::HashMap;

use holdfast_admin::Route;
use holdfast_schema::config::{RuleSpec, bypassed_rules, shadowed_rules};
use maud::{Html, html};

use crate::console::changes::rule_version;
use crate::console::html::listing::Pager;
use crate::console::html::{Tone, card, empty, link_button, notice, prose, review_button, table};
use crate::console::visit::{Visit, url};
use crate::describe::rule::sentence;

/// `owner` is the parameter that selects the site or listener.
pub fn section(visit: &Visit, owner: (&str, &str), rules: &[RuleSpec]) -> Html {
    let denial = visit.denial(Route::PutListener);
    let pager = Pager::new(visit, "rules", rules.len());
    let [shadowed, bypassed] =
        [shadowed_rules, bypassed_rules].map(|find| HashMap::<_, _>::from_iter(find(rules)));
    let rows = html! {
        @for (index, rule) in pager.select(rules.iter().enumerate()) {
            @let (position, version) = ((index + 1).to_string(), rule_version(rule));
            @let fields = [owner, ("rule", &position), ("version", &version)];
            tr {
                td.number.fit { (position) }
                td.wrap {
                    @if let Some(name) = &rule.name { strong { (name) ": " } }
                    (prose(&sentence(rule)))
                    @if let Some(earlier) = shadowed.get(&index) {
                        (notice(Tone::Warn, &format!("never matches: rule {} matches its requests first.", earlier + 1)))
                    } @else if let Some(later) = bypassed.get(&index) {
                        (notice(Tone::Warn, &format!("bypasses the restriction of rule {}.", later + 1)))
                    }
                }
                td { .actions {
                    @if index > 0 {
                        @let earlier = index.to_string();
                        @let fields = [&fields[..], &[("position", &earlier)]].concat();
                        (review_button("Move up", &url("/review/rule", &fields), &denial))
                    }
                    (link_button("Edit", &url("/edit/rule", &fields), &denial))
                    (link_button("Duplicate", &url("/edit/rule", &[owner, ("from", &position)]), &denial))
                    (review_button("Remove", &url("/review/remove-rule", &fields), &denial))
                } }
            }
        }
    };
    let actions = link_button("Add rule", &url("/edit/rule", &[owner]), &denial);
    card(
        "Rules",
        actions,
        if rules.is_empty() {
            empty(
                "No rules",
                "Rules send some requests to other groups, redirect them, or restrict them.",
            )
        } else {
            html! { (table(&[">No.", "Rule", ""], rows)) (pager.render("rule")) }
        },
    )
}
