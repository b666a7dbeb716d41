//! Renders the report's section about DNS-like queries.

use std::fmt::Write as _;

use super::section;
use super::text::number;
use crate::scenario::queries::by_fault;
use crate::scenario::report::StepReport;

const NOTE: &str = "Each query is a new UDP flow and is sent once. <b>In outage</b> counts the unanswered queries \
    that were sent while the router still used a failed or isolated director. The <b>limit</b> applies to the other unanswered \
    queries of each run; <b class=\"bad\">red</b> means that a run exceeded it.";

/// Renders the query counts of these steps, summed by fault. Returns an empty string if no queries were sent.
pub fn render<'a>(steps: impl IntoIterator<Item = &'a StepReport>) -> String {
    let faults = by_fault(steps);
    if faults.is_empty() {
        return String::new();
    }
    let mut html = String::from(
        "<div class=\"wide\"><table class=\"whole queries\"><thead><tr><th>fault<th class=\"n\">queries\
         <th class=\"n\">unanswered<th class=\"n\">in outage<th class=\"n\">other<th class=\"n\">limit\
         </thead><tbody>",
    );
    for fault in faults {
        let total = fault.total;
        let [sent, unanswered, in_outage, other] =
            [total.sent, total.unanswered, total.in_outage, total.unexplained()].map(number);
        let class = if fault.exceeded { "n bad" } else { "n" };
        write!(
            html,
            "<tr><td class=\"name\">{}<td class=\"n\">{sent}<td class=\"n\">{unanswered}\
             <td class=\"n\">{in_outage}<td class=\"{class}\">{other}<td class=\"n\">{}</tr>",
            fault.name.name(),
            number(total.limit)
        )
        .ok();
    }
    section("DNS-like queries", NOTE, &(html + "</tbody></table></div>"))
}

#[cfg(test)]
mod tests {
    use crate::html::render_run;
    use crate::scenario::report::{QueryReport, Report, StepReport};

    #[test]
    fn page_shows_queries_only_if_the_report_has_them() {
        let page = |queries| {
            let steps = vec![StepReport { queries, ..StepReport::test_crash() }];
            render_run(&Report { steps, ..Report::default() })
        };
        assert!(!page(None).contains("DNS-like"));
        let queries = QueryReport { sent: 9_000, unanswered: 70, in_outage: 40, limit: 25 };
        let row =
            "9,000<td class=\"n\">70<td class=\"n\">40<td class=\"n bad\">30<td class=\"n\">25";
        assert!(page(Some(queries)).contains(row));
    }
}
