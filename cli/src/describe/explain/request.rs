//! Describes how a proxy would handle a request.

use holdfast_schema::proxy::{RequestExplanation, RequestQuery};

/// Formats the explanation as a table.
pub fn text(explanation: &RequestExplanation, query: &RequestQuery) -> String {
    let mut out = String::new();
    let mut row = |mut key: &str, values: Vec<String>| {
        for value in values {
            out += &format!(
                "{:<9} {}\n",
                std::mem::take(&mut key),
                value.replace(char::is_control, " ")
            );
        }
    };
    let note = if query.client.is_some() { "" } else { " (an example; set it with --from)" };
    row("listener", vec![explanation.listener.clone()]);
    row("client", explanation.client.iter().map(|client| format!("{client}{note}")).collect());
    row("rule", vec![explanation.rule.clone().unwrap_or("none".to_owned())]);
    row("requires", explanation.restrictions.clone());
    if let Some(request) = &explanation.request {
        row("request", vec![format!("{} {}", request.method, request.target)]);
        row("", request.headers.iter().map(|(name, value)| format!("{name}: {value}")).collect());
    }
    let backends = explanation
        .backends
        .iter()
        .map(|backend| format!("{} ({})", backend.name, backend.address));
    let choice = (backends.len() > 1).then(|| "the scheduler chooses one of:".to_owned());
    row("backend", choice.into_iter().chain(backends).collect());
    let status = explanation.status.map(|status| format!("status {status} from the proxy"));
    let location = explanation.location.as_ref().map(|target| format!("location: {target}"));
    row("response", [status, location, explanation.error.clone()].into_iter().flatten().collect());
    out
}
