//! Renders the report's section about the traffic through proxies.

use std::fmt::Write as _;

use super::section;
use super::text::number;
use crate::scenario::report::{StepReport, WebReport};
use crate::scenario::web::by_fault;

const NOTE: &str = "Requests and stream messages over TLS. <b>GOAWAY</b> counts the unprocessed requests that moved to \
    a new connection; no other request is repeated. <b>At deadline</b> counts the streams that a draining proxy \
    closed. <b>Permitted</b> counts the connections that were lost with their proxy's machine, or before they were \
    replicated. Any <b class=\"bad\">failed</b> exchange fails the run.";

/// Renders the counts of these steps, summed by fault. Returns an empty string if the steps had no such traffic.
pub fn render<'a>(steps: impl IntoIterator<Item = &'a StepReport>) -> String {
    let rows = by_fault(steps);
    if rows.is_empty() {
        return String::new();
    }
    let mut html = String::from(
        "<div class=\"wide\"><table class=\"whole web\"><thead><tr><th>fault<th>traffic",
    );
    for heading in WebReport::HEADINGS {
        write!(html, "<th class=\"n\">{heading}").ok();
    }
    html += "</thead><tbody>";
    for (fault, kind, [others @ .., failed]) in rows {
        write!(html, "<tr><td class=\"name\">{}<td>{}", fault.name(), kind.name()).ok();
        for count in others {
            write!(html, "<td class=\"n\">{}", number(count)).ok();
        }
        let class = if failed > 0 { "n bad" } else { "n" };
        write!(html, "<td class=\"{class}\">{}</tr>", number(failed)).ok();
    }
    section("HTTPS, gRPC and WebSocket", NOTE, &(html + "</tbody></table></div>"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::html::render_run;
    use crate::scenario::report::Report;
    use crate::workload::web::log::WebKind;

    #[test]
    fn page_marks_failed_exchanges() {
        let kind = WebKind::GrpcUnary;
        let web =
            WebReport { kind, succeeded: 9, repeated: 0, at_deadline: 0, permitted: 0, failed: 1 };
        let steps = vec![StepReport { web: vec![web], ..StepReport::test_crash() }];
        let page = render_run(&Report { steps, ..Report::default() });
        assert!(page.contains("<td class=\"n bad\">1</tr>"), "{page}");
    }
}
