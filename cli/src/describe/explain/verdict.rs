//! States in sentences where a client's last connection went, where a new one would go, and why.

use holdfast_admin::{
    AddressState, Choice, ChoiceMethod, ExplainedConnection, ExplainedListener, Explanation,
    LanAddress, Prediction, SynDefence,
};
use holdfast_schema::session::ForwardingMode;

use super::{age, shown};

/// `vip` is the state of the VIP in LAN mode.
pub fn paragraphs(explanation: &Explanation, vip: Option<&LanAddress>) -> Vec<String> {
    let mut paragraphs: Vec<String> = vip.map(holder).into_iter().collect();
    if explanation.vip_withdrawn {
        paragraphs.push(
            "The directors have withdrawn the VIP, because none of its listeners could serve (`no-backend`). \
             Connections go to another site that announces it, or fail."
                .to_owned(),
        );
    }
    match &explanation.listener {
        // Without a route or a holder, no packet reaches a director, so a prediction would mislead.
        Some(listener)
            if explanation.vip_withdrawn || vip.is_some_and(|vip| vip.holder.is_none()) =>
        {
            let last = explanation.connections.first();
            paragraphs.extend(last.map(|connection| last_connection(connection, listener)));
        }
        _ => paragraphs.extend(forwarding(explanation)),
    }
    paragraphs
}

fn holder(vip: &LanAddress) -> String {
    let mac = vip.foreign_mac.as_ref().map(|mac| format!(" ({mac})")).unwrap_or_default();
    let remedy = "Remove the address from that host, or choose another VIP.";
    match (&vip.holder, vip.state) {
        (Some(holder), AddressState::Conflict) => format!(
            "Director {holder} holds the VIP, but another host{mac} also answers for it, so connections may go to \
             that host. {remedy}"
        ),
        (Some(holder), _) => format!("Director {holder} holds the VIP."),
        (None, AddressState::Conflict) => format!(
            "No director holds the VIP, because another host{mac} answers for it. Connections go to that host. {remedy}"
        ),
        (None, AddressState::Probing) => {
            "No director holds the VIP yet, because the directors are checking that no other host uses it.".to_owned()
        }
        (None, _) => {
            "No director holds the VIP, so connections to it fail. `holdfast status` shows the directors' problems."
                .to_owned()
        }
    }
}

fn forwarding(explanation: &Explanation) -> Vec<String> {
    let Some(listener) = &explanation.listener else { return vec![no_listener(explanation)] };
    let is_denied = listener.access.is_some_and(|access| !access.admitted);
    let has_drops = explanation.directors.iter().any(|view| !view.drops.is_empty());
    let mut paragraphs = match explanation.connections.first() {
        Some(connection) => vec![last_connection(connection, listener)],
        None if is_denied || has_drops => Vec::new(),
        None => vec![
            "No director has a session or a recent record of this client. If it has just connected, check its \
             address as the directors see it (`holdfast session list`)."
                .to_owned(),
        ],
    };
    paragraphs.extend(unprotected_connection(explanation));
    paragraphs.extend(new_connection(explanation, listener));
    paragraphs.extend(syn_flood(explanation));
    paragraphs.extend(syn_handling(explanation).filter(|_| !is_denied));
    let unprotected = explanation.unprotected.iter().filter(|_| !is_denied);
    paragraphs
        .extend(unprotected.map(|entry| format!("At present, {entry}. Remedy: {}.", entry.remedy)));
    if listener.protocol.is_proxied() {
        let groups = match &listener.groups[..] {
            [] => String::new(),
            groups => format!(" (groups: {})", groups.join(", ")),
        };
        paragraphs.push(format!(
            "Directors choose only the proxy. The proxy chooses the backend by the listener's rules{groups}, and its \
             access log names that backend."
        ));
    }
    paragraphs
}

/// States that the last connection is unprotected, if it is still open and has no confirmed copy.
fn unprotected_connection(explanation: &Explanation) -> Option<String> {
    let last = explanation
        .connections
        .first()
        .filter(|c| !matches!(c.state.as_str(), "ended" | "closed" | "reset"))?;
    let view = explanation
        .directors
        .iter()
        .find(|view| view.sessions.iter().any(|s| s.client == last.client && s.unprotected))?;
    Some(format!(
        "That connection is unprotected: no other director has confirmed a copy, so it can be lost with {}.",
        view.name
    ))
}

fn syn_flood(explanation: &Explanation) -> Option<String> {
    let all = explanation.directors.iter().filter_map(|view| view.syns.as_ref());
    let defence = all.filter_map(|syns| syns.flood_rate.map(|_| syns.defence)).max()?;
    Some(format!("The listener is under a SYN flood: {}.", defence.description()))
}

/// Names the directors on which a SYN would not open a session.
fn syn_handling(explanation: &Explanation) -> Option<String> {
    let all =
        explanation.directors.iter().filter_map(|v| Some((&*v.name, v.syns.as_ref()?.defence)));
    let (names, defences): (Vec<_>, Vec<_>) =
        all.filter(|(_, defence)| defence.is_active()).unzip();
    let handling = match defences.first()? {
        SynDefence::Cookies => "get a cookie",
        _ => "be forwarded without a session, to a backend that a hash chooses",
    };
    Some(format!(
        "On {}, a SYN would {handling}. Directors record nothing about a connection until the client's ACK arrives.",
        names.join(", ")
    ))
}

fn no_listener(explanation: &Explanation) -> String {
    let flow = &explanation.flow;
    if explanation.other_listeners.is_empty() {
        format!(
            "{} is not a VIP of this cluster. `holdfast listener list` shows the VIPs.",
            flow.vip.ip()
        )
    } else {
        format!(
            "No listener serves {} port {} of this VIP, so directors drop the packets. The VIP has: {}.",
            flow.protocol,
            flow.vip.port(),
            explanation.other_listeners.join(", ")
        )
    }
}

fn last_connection(connection: &ExplainedConnection, listener: &ExplainedListener) -> String {
    let ExplainedConnection { client, backend, state, age_ms, opened_by, choice, syn_cookie } =
        connection;
    let address = listener.backends.iter().find(|candidate| candidate.name == *backend);
    let address = address.map(|candidate| format!(" ({})", candidate.address)).unwrap_or_default();
    let state = match state.as_str() {
        "ended" | "closed" => "has ended".to_owned(),
        "reset" => "has ended with a reset".to_owned(),
        "half-open" => "has not been answered".to_owned(),
        "answered" => "has not completed its handshake".to_owned(),
        other => format!("is {other}"),
    };
    let why = match choice {
        Some(choice) => {
            format!("Director {opened_by} chose it because {}.", because(*choice, listener))
        }
        None => {
            format!("Director {opened_by} chose it, but its record of the reason is not available.")
        }
    };
    let hint = match (connection.state.as_str(), *syn_cookie) {
        ("half-open" | "answered", true) => {
            " It began with a SYN cookie, so the client considers itself connected."
        }
        (_, true) => " It began with a SYN cookie.",
        ("half-open", false) => unanswered_hint(listener.mode),
        _ => "",
    };
    format!(
        "The last connection (port {}, {} ago) went to {}{address} and {state}. {why}{hint}",
        client.port(),
        age(*age_ms),
        shown(backend)
    )
}

/// The usual reason why a healthy backend seems not to answer. Health checks do not use these paths.
fn unanswered_hint(mode: ForwardingMode) -> &'static str {
    match mode {
        ForwardingMode::FullNat => "",
        ForwardingMode::Dnat => {
            " With dnat, the backend must route its replies through a LIP; check its routes (docs/how-to/forwarding.md#dnat)."
        }
        ForwardingMode::DsrL2 | ForwardingMode::DsrTunnel => {
            " With direct server return, the backend must accept packets for the VIP (docs/how-to/forwarding.md#direct-server-return)."
        }
    }
}

/// The reason for a choice, as a clause that follows "because".
fn because(choice: Choice, listener: &ExplainedListener) -> String {
    let scheduler = listener.scheduler.word();
    let mut reason = match choice.method {
        ChoiceMethod::FlowHash => {
            "the maglev scheduler's hash of the client's address and port points to it".to_owned()
        }
        ChoiceMethod::ClientHash => "the hash of the client's address points to it".to_owned(),
        ChoiceMethod::RoundRobin => {
            "it was next in that director's round-robin rotation".to_owned()
        }
        ChoiceMethod::LeastConnections => {
            "it had the fewest open sessions for its weight".to_owned()
        }
        ChoiceMethod::First => "it was the first backend of its group with room".to_owned(),
        ChoiceMethod::ServerId => "the QUIC connection ID has its server ID".to_owned(),
        ChoiceMethod::Persistence => "the client's persistence entry points to it".to_owned(),
        ChoiceMethod::NewPersistence => {
            format!(
                "the client had no usable persistence entry, and the {scheduler} scheduler selected it for a new one"
            )
        }
        ChoiceMethod::RepeatedSyn => {
            "an earlier SYN from the same client port had been sent to it".to_owned()
        }
        ChoiceMethod::FallbackHash => {
            format!(
                "the other directors could not be queried, so a hash replaced the {scheduler} scheduler"
            )
        }
    };
    if choice.skipped {
        reason = format!(
            "the first choice ({}) was full, or had no route or no free port",
            method_name(choice)
        );
    }
    if choice.retried {
        reason = format!(
            "another backend had not accepted the connection, and it was the next choice ({})",
            method_name(choice)
        );
    }
    reason
}

/// A short name for the method of a choice.
pub fn method_name(choice: Choice) -> &'static str {
    match choice.method {
        ChoiceMethod::FlowHash => "hash of address and port",
        ChoiceMethod::ClientHash => "hash of address",
        ChoiceMethod::RoundRobin => "round-robin",
        ChoiceMethod::LeastConnections => "least-connections",
        ChoiceMethod::First => "first",
        ChoiceMethod::ServerId => "QUIC server ID",
        ChoiceMethod::Persistence => "persistence",
        ChoiceMethod::NewPersistence => "scheduler, for a new persistence entry",
        ChoiceMethod::RepeatedSyn => "repeated SYN",
        ChoiceMethod::FallbackHash => "fallback hash",
    }
}

fn new_connection(explanation: &Explanation, listener: &ExplainedListener) -> Option<String> {
    let predictions = explanation
        .directors
        .iter()
        .filter_map(|view| Some((&view.name, view.prediction.as_ref()?)));
    let mut predictions: Vec<(&String, &Prediction)> = predictions.collect();
    // A director that lacks a new persistence entry would request it from the others instead of scheduling.
    let is_bound = |prediction: &Prediction| match prediction {
        Prediction::Backend { choice, .. } => Some(choice.method == ChoiceMethod::Persistence),
        _ => None,
    };
    if predictions.iter().any(|(_, prediction)| is_bound(prediction) == Some(true)) {
        predictions.retain(|(_, prediction)| is_bound(prediction) != Some(false));
    }
    let (_, first) = *predictions.first()?;
    let each = |(name, prediction): &(&String, &Prediction)| match prediction {
        Prediction::Backend { backend, .. } => format!("{name} would choose {}", shown(backend)),
        Prediction::NeedsPort => format!("{name} would choose by the client's port"),
        Prediction::Refused { reason, .. } => format!("{name} would refuse it ({reason})"),
    };
    let each = predictions.iter().map(each).collect::<Vec<_>>().join(", ");
    Some(match first {
        Prediction::Backend { choice, certain: false, .. } => format!(
            "A new connection cannot be predicted, because with {} it depends on the director that receives it and on \
             other clients' connections. At this moment, {each}.",
            method_name(*choice)
        ),
        _ if predictions.iter().any(|(_, other)| *other != first) => {
            format!("The directors differ about a new connection: {each}.")
        }
        Prediction::Backend { backend, choice, .. } => {
            let eligible =
                listener.backends.iter().filter(|candidate| candidate.excluded.is_none()).count();
            let why = match choice.method {
                ChoiceMethod::Persistence => because(*choice, listener),
                _ if eligible == 1 => "no other is eligible".to_owned(),
                _ => because(*choice, listener),
            };
            let from = explanation
                .flow
                .client
                .port
                .map(|port| format!(" from port {port}"))
                .unwrap_or_default();
            format!("A new connection{from} would go to {}, because {why}.", shown(backend))
        }
        Prediction::NeedsPort => {
            "A new connection cannot be predicted without the client's port, because the maglev \
                                  scheduler hashes the address and the port. Give CLIENT:PORT."
                .to_owned()
        }
        Prediction::Refused { reason, .. } if reason == "client_denied" => {
            "The listener's lists deny this client, so directors drop all its packets.".to_owned()
        }
        Prediction::Refused { reason, description, rejected } => {
            let action = if *rejected { "rejected" } else { "dropped" };
            format!("A new connection would be {action} ({reason}). {description}")
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn unanswered_dnat_connection_has_a_hint_and_its_persistence_entry_decides() {
        let director = |name: &str, backend: &str, method: &str| -> Value {
            let choice = json!({ "method": method, "skipped": false, "retried": false });
            let prediction = json!({ "outcome": "backend", "backend": backend, "choice": choice, "certain": true });
            json!({ "name": name, "prediction": prediction })
        };
        let explanation = json!({
            "flow": { "client": "192.0.2.50", "vip": "192.0.2.100:80", "protocol": "tcp" },
            "listener": {
                "name": "web", "protocol": "tcp", "mode": "dnat", "scheduler": "maglev",
                "groups": ["web"], "limits": [], "backends": [],
            },
            "other_listeners": [],
            "connections": [{
                "client": "192.0.2.50:40000", "backend": "web/b", "state": "half-open", "age_ms": 2000,
                "opened_by": "d2",
            }],
            "omitted_connections": 0,
            "directors": [director("d1", "web/a", "client-hash"), director("d2", "web/b", "persistence")],
            "missing": [],
        });
        let text = paragraphs(&serde_json::from_value(explanation).unwrap(), None).join("\n");
        assert!(text.contains("must route its replies through a LIP"), "{text}");
        assert!(
            text.contains("would go to web/b, because the client's persistence entry"),
            "{text}"
        );
    }
}
