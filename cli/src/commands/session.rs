//! Implements `holdfast session`, which lists, shows and counts the cluster's sessions.

use std::fmt::Write;

use clap::{Args, Subcommand};
use holdfast_admin::{
    Endpoint, SESSION_STATES, SessionCount, SessionEntry, SessionList, SessionQuery,
};
use holdfast_schema::config::format_millis;
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{ForwardingMode, SessionFlags};

use super::Context;
use crate::describe::{compact_duration, state_text, yes_no};
use crate::failure::Failure;
use crate::output::Output;
use crate::table::Table;
use crate::values;

/// Sessions.
#[derive(Subcommand, Debug)]
pub enum SessionCommand {
    /// List sessions and the directors that forward them
    List {
        #[command(flatten)]
        filter: SessionFilter,
        /// Maximum number of sessions to list
        #[arg(long, default_value_t = 1_000, value_name = "N",
              value_parser = clap::value_parser!(u16).range(1..=10_000))]
        limit: u16,
    },
    /// Show all details of a client's sessions
    Show {
        /// The client: ADDRESS:PORT, or ADDRESS for all its ports
        client: Endpoint,
    },
    /// Count sessions by director and state
    Count {
        #[command(flatten)]
        filter: SessionFilter,
    },
}

#[derive(Args, Debug)]
pub struct SessionFilter {
    /// Only sessions of this client
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub client: Option<Endpoint>,
    /// Only sessions to this VIP
    #[arg(long, value_name = "ADDRESS[:PORT]")]
    pub vip: Option<Endpoint>,
    /// Only sessions on this backend
    #[arg(long, value_name = "GROUP/NAME", value_parser = backend_path)]
    pub backend: Option<String>,
    /// Only sessions in this state
    #[arg(long, value_parser = SESSION_STATES)]
    pub state: Option<String>,
}

fn backend_path(text: &str) -> Result<String, String> {
    let (group, name) = text.split_once('/').ok_or("write it as GROUP/NAME")?;
    values::running_name(group)?;
    values::name(holdfast_schema::cluster::source_of(name).unwrap_or(name))?;
    Ok(text.to_owned())
}

pub async fn run(context: &Context, command: SessionCommand) -> Result<(), Failure> {
    match command {
        SessionCommand::List { filter, limit } => {
            let query = SessionQuery { limit: Some(usize::from(limit)), ..query(filter) };
            list(context, &query).await
        }
        SessionCommand::Show { client } => show(context, client).await,
        SessionCommand::Count { filter } => count(context, &query(filter)).await,
    }
}

fn query(filter: SessionFilter) -> SessionQuery {
    let SessionFilter { client, vip, backend, state } = filter;
    SessionQuery { client, vip, backend, state, limit: None }
}

fn path(path: &str, query: &SessionQuery) -> String {
    match query.to_query_string() {
        query if query.is_empty() => path.to_owned(),
        query => format!("{path}?{query}"),
    }
}

/// Warns that the result is incomplete if any director did not answer. The warning is omitted when the output is JSON.
fn warn_incomplete(output: Output, missing: &[String]) {
    if !missing.is_empty() && !output.is_json() {
        output.note(&format!(
            "note: {} did not answer; their sessions may be missing",
            missing.join(", ")
        ));
    }
}

async fn list(context: &Context, query: &SessionQuery) -> Result<(), Failure> {
    let response = context.client.get::<SessionList>(&path("/v1/sessions", query)).await?;
    let list = &response.value;
    context.output.result(&response.json, || table(&list.sessions))?;
    if list.truncated && !context.output.is_json() {
        let shown = list.sessions.len();
        context.output.note(&format!(
            "note: showing only {shown} sessions; filter with --client, --vip, --backend, --state, or raise --limit"
        ));
    }
    warn_incomplete(context.output, &list.missing);
    Ok(())
}

fn table(sessions: &[SessionEntry]) -> String {
    let mut table = Table::new(&[
        "CLIENT",
        "VIP",
        "PROTOCOL",
        "LISTENER",
        "BACKEND",
        "STATE",
        "DIRECTOR",
        "REPLICATED",
        ">AGE",
        ">IDLE",
        "LIP",
    ]);
    for session in sessions {
        let record = &session.record;
        let has_lip = record.mode == ForwardingMode::FullNat;
        let lip = has_lip.then(|| record.reply.destination().to_string());
        table.row([
            record.key.source().to_string(),
            record.key.destination().to_string(),
            record.key.protocol.to_string(),
            session.listener.clone(),
            session.backend.clone(),
            state_text(session),
            session.director.clone(),
            yes_no(Some(session.replicated)),
            compact_duration(record.created_age_ms),
            compact_duration(record.idle_ms()),
            lip.unwrap_or_default(),
        ]);
    }
    table.omit_if_empty("LIP");
    table.print()
}

async fn show(context: &Context, client: Endpoint) -> Result<(), Failure> {
    let query = SessionQuery { client: Some(client), ..SessionQuery::default() };
    let response = context.client.get::<SessionList>(&path("/v1/sessions", &query)).await?;
    let list = &response.value;
    warn_incomplete(context.output, &list.missing);
    if list.sessions.is_empty() {
        return Err(Failure::not_found(
            format!("no director has a session of {client}"),
            "`holdfast session list` lists the existing sessions",
        ));
    }
    context
        .output
        .result(&response.json, || list.sessions.iter().map(details).collect::<Vec<_>>().join("\n"))
}

fn details(session: &SessionEntry) -> String {
    let SessionEntry { record, state, listener, backend, director, replicated, holders } = session;
    let mut out = format!("{}\n", record.key);
    let mut line = |key: &str, value: String| {
        let _ = writeln!(out, "  {key:<12} {value}");
    };
    line("state", state.clone());
    if record.flags.has(SessionFlags::SYN_COOKIE) {
        line("handshake", "began with a SYN cookie".to_owned());
    }
    line("listener", listener.clone());
    line("backend", format!("{backend}, {}", record.reply.source()));
    match record.mode {
        ForwardingMode::FullNat => line("LIP", record.reply.destination().to_string()),
        ForwardingMode::Dnat => line("mode", "dnat".to_owned()),
        ForwardingMode::DsrL2 => line("mode", "dsr-l2".to_owned()),
        ForwardingMode::DsrTunnel => line("mode", "dsr-tunnel".to_owned()),
    }
    line("director", director.clone());
    line("replicated", yes_no(Some(*replicated)));
    line("held by", holders.join(", "));
    line("age", compact_duration(record.created_age_ms));
    line("client", format!("last packet {} ago", compact_duration(record.client.age_ms)));
    let answered = record.flags.has(SessionFlags::BACKEND_ANSWERED)
        || record.flags.established() && record.key.protocol == Protocol::Tcp;
    line(
        "backend",
        match answered {
            _ if record.mode.is_direct() => "answers the client directly".to_owned(),
            true => format!("last packet {} ago", compact_duration(record.backend_seen.age_ms)),
            false => "no packet yet".to_owned(),
        },
    );
    let idle = format_millis(record.idle_timeout_ms);
    line("idle timeout", idle);
    let incarnation = &record.incarnation;
    line("incarnation", format!("{} by director {}", incarnation.counter, incarnation.creator));
    out
}

async fn count(context: &Context, query: &SessionQuery) -> Result<(), Failure> {
    let path = path("/v1/sessions/count", query);
    let response = context.client.get::<SessionCount>(&path).await?;
    let count = &response.value;
    context.output.result(&response.json, || {
        let mut out = format!("{} sessions\n", count.total);
        for (title, counts) in [("DIRECTOR", &count.by_director), ("STATE", &count.by_state)] {
            if !counts.is_empty() {
                let mut table = Table::new(&[title, ">SESSIONS"]);
                for (name, n) in counts.iter() {
                    table.row([name.clone(), n.to_string()]);
                }
                let _ = write!(out, "\n{}", table.print());
            }
        }
        out
    })?;
    warn_incomplete(context.output, &count.missing);
    Ok(())
}
