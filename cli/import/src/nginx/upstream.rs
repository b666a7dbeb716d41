//! Reads an nginx `upstream` block.

use holdfast_schema::config::{CheckType, HealthCheck, Scheduler, limits};

use super::harmless::Module;
use crate::Class;
use crate::context::Context;
use crate::model::{Host, Pool, Server, UNKNOWN_CAUSE, check_count};
use crate::statement::{Statement, is_one_of};
use crate::values::{number, seconds, split_port};

/// The settings of an upstream that Holdfast keeps in the listener.
#[derive(Clone, Copy)]
pub struct Upstream {
    /// An index into the model's pools.
    pub pool: usize,
    pub scheduler: Scheduler,
    /// The values of `queue-timeout` and `max-queued`, if HTTP requests wait for the servers.
    pub queue: Option<(u32, Option<u32>)>,
}

/// nginx's default timeout of `queue`.
const QUEUE_TIMEOUT_MS: u32 = 60_000;

/// Parses `HOST:PORT`. The port may be missing, or be the variable for the port that the client used.
pub fn server(
    context: &Context<'_>,
    statement: &Statement,
    text: &str,
    default_port: u16,
) -> Option<Server> {
    let (host, port) = match split_port(text) {
        _ if text.starts_with("unix:") => (text, default_port),
        ("", _) => return None,
        (host, "") => (host, default_port),
        (host, "$server_port") => (host, 0),
        (host, port) => (host, context.port(port)?),
    };
    Some(Server::new(statement.origin(), Host::parse(host), port))
}

pub fn read(
    context: &mut Context<'_>,
    block: &Statement,
    default_port: u16,
    pools: &mut Vec<Pool>,
) -> Upstream {
    let mut pool =
        Pool { origin: block.origin(), name: block.take(1).to_owned(), ..Default::default() };
    for statement in Module::Upstream.restrictions(&block.children, &[]) {
        pool.close(context, &statement.origin(), UNKNOWN_CAUSE);
    }
    // nginx never marks the only server of an upstream as failed.
    let is_alone = block.all("server").count() == 1;
    for statement in block.all("server") {
        let Some(mut server) =
            statement.value(1, |text| server(context, statement, text, default_port))
        else {
            pool.close(context, &statement.origin(), UNKNOWN_CAUSE);
            continue;
        };
        let mut max_fails = 1;
        for index in 2..statement.len() {
            let known = statement.value(index, |word| {
                match word.split_once('=').unwrap_or((word, "")) {
                    ("weight", value) => server.weight = number(value)?,
                    ("max_conns", value) => {
                        server.max_connections = Some(number(value)?).filter(|n| *n > 0)
                    }
                    ("max_fails", value) => max_fails = number(value)?,
                    // The note on passive checks covers this parameter.
                    ("fail_timeout", value) => _ = seconds(value)?,
                    ("slow_start", value) => {
                        pool.slow_start_ms = pool.slow_start_ms.max(seconds(value)?)
                    }
                    ("backup", "") => server.backup = true,
                    ("down" | "drain", "") => server.drain = true,
                    ("resolve", "") => {}
                    _ => return None,
                }
                Some(())
            });
            if known.is_none() && !is_one_of(statement.word(index), "route=* sid=*") {
                pool.close(context, &statement.origin(), UNKNOWN_CAUSE);
            }
        }
        if max_fails > 0 && !is_alone {
            server.health.check = HealthCheck::new(CheckType::Tcp);
            (server.health.rise, server.health.fall) = (1, check_count(max_fails));
            let reason =
                "its passive checks (`max_fails`, `fail_timeout`) became active checks every 2s";
            context.note(&pool.origin, Class::Approximated, reason);
        }
        pool.servers.push(server);
    }
    let scheduler = block
        .last("least_conn least_time hash ip_hash random")
        .map(|method| scheduler(context, method));
    let queue = if default_port == 0 { None } else { queue(context, block, &pool) };
    Module::Upstream.explain_rest(context, &block.children);
    pools.push(pool);
    Upstream { pool: pools.len() - 1, scheduler: scheduler.unwrap_or(Scheduler::RoundRobin), queue }
}

/// Translates `queue NUMBER [timeout=TIME]`. An upstream with `max_conns` gets a queue in any case.
fn queue(context: &mut Context<'_>, block: &Statement, pool: &Pool) -> Option<(u32, Option<u32>)> {
    let Some(statement) = block.last("queue") else {
        let limited = pool.servers.iter().find(|server| server.max_connections.is_some())?;
        let reason = "at `max_conns`, requests wait for up to `queue-timeout` instead of failing";
        context.note(&limited.origin, Class::Approximated, reason);
        return Some((QUEUE_TIMEOUT_MS, None));
    };
    let timeout = statement.value(2, |word| seconds(word.strip_prefix("timeout=")?));
    let length = statement
        .value(1, number)
        .map(|length| length.clamp(*limits::QUEUED.start(), *limits::QUEUED.end()));
    Some((timeout.unwrap_or(QUEUE_TIMEOUT_MS).min(*limits::QUEUE_TIMEOUT_MS.end()), length))
}

fn scheduler(context: &mut Context<'_>, method: &Statement) -> Scheduler {
    let (scheduler, class, reason) = match (method.take(0), method.word(1)) {
        ("least_conn", _) => return Scheduler::LeastConnections,
        ("hash", "$remote_addr" | "$binary_remote_addr") => {
            method.take(1);
            method.value(2, |word| (word == "consistent").then_some(()));
            return Scheduler::SourceHash;
        }
        ("ip_hash", _) => {
            (Scheduler::SourceHash, Class::Approximated, "`source-hash` hashes the whole address")
        }
        ("least_time", _) | ("random", "two") => {
            (Scheduler::LeastConnections, Class::Approximated, "became `least-connections`")
        }
        ("random", _) => (
            Scheduler::Maglev,
            Class::Approximated,
            "became `maglev`, which hashes address and port",
        ),
        _ => (
            Scheduler::Maglev,
            Class::LeftOut,
            "this key cannot be hashed; the scheduler is `maglev`",
        ),
    };
    context.explain(method, class, reason);
    scheduler
}
