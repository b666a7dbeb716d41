//! Implements `holdfast node drain`, which starts a drain and shows its progress.

use std::time::{Duration, Instant};

use holdfast_admin::{DrainRequest, DrainStatus, Status};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::format_millis;
use hyper::Method;

use super::Context;
use super::progress::{Patience, Progress, get_with_retry, signals};
use crate::client::Response;
use crate::describe::progress as describe;
use crate::failure::Failure;

/// The interval at which the drain's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The options that control how long the command waits for the drain to finish.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    /// The time after which the command stops waiting, in milliseconds.
    pub timeout_ms: Option<u32>,
    /// Whether the command exits as soon as the drain has started.
    pub no_wait: bool,
}

pub async fn run(
    context: &Context,
    name: &str,
    wait: Wait,
    request: DrainRequest,
) -> Result<(), Failure> {
    let started = Instant::now();
    let path = format!("/v1/nodes/{name}/drain");
    // Install the signal handlers before sending the request. The drain continues even if this command is interrupted,
    // and the user must be told so.
    let (mut interrupt, mut terminate) = signals()?;
    let mut has_begun = false;
    let patience = Patience::new(wait.timeout_ms);
    let watching = async {
        let response = context.client.send(Method::POST, &path, &request).await?;
        has_begun = true;
        if wait.no_wait {
            return Ok(response);
        }
        watch(context, name, &path, response, &patience).await
    };
    let outcome = tokio::select! {
        watched = watching => Ok(watched),
        limit_ms = patience.end() => Err(limit_ms),
        _ = interrupt.recv() => return Err(interrupted(name)),
        _ = terminate.recv() => return Err(interrupted(name)),
    };
    let response: Response<DrainStatus> = match outcome {
        Ok(watched) => watched?,
        Err(limit_ms) => {
            let after = format_millis(limit_ms);
            let state = if has_begun {
                "the drain continues"
            } else {
                "the cluster has not accepted the drain yet"
            };
            return Err(Failure::deadline(
                format!("{name} is not drained after {after}; {state}"),
                format!(
                    "`holdfast node drain {name}` watches it again, `holdfast node undrain {name}` ends it"
                ),
            ));
        }
    };
    let drained = response.value.state == MemberState::Drained;
    let seconds = started.elapsed().as_secs_f64();
    let switch_off_advice =
        if drained { switch_off_advice(context, name).await } else { String::new() };
    context.output.result(&response.json, || {
        if drained {
            let notes: String = response.value.notes.iter().map(|note| format!("; {note}")).collect();
            format!(
                "{name} is drained ({seconds:.1} s); other directors now forward its connections{notes}{switch_off_advice}"
            )
        } else {
            format!("{name} is draining; `holdfast node drain {name}` watches it")
        }
    })
}

/// Waits until a director's replicas have finished moving to other directors, so that it can be removed. Returns
/// whether the director is drained.
pub async fn wait_for_replicas(
    context: &Context,
    name: &str,
    timeout_ms: u32,
) -> Result<bool, Failure> {
    let path = format!("/v1/nodes/{name}/drain");
    let Ok(first) = context.client.get::<DrainStatus>(&path).await else { return Ok(false) };
    if first.value.step != DrainStatus::MOVING_REPLICAS {
        return Ok(first.value.state == MemberState::Drained);
    }
    let timeout = Duration::from_millis(timeout_ms.into());
    let patience = Patience::new(Some(timeout_ms));
    let watched =
        tokio::time::timeout(timeout, watch(context, name, &path, first, &patience)).await;
    let late = |_| {
        let after = format_millis(timeout_ms);
        Failure::deadline(
            format!("{name} was not removed, because its replicas are still moving after {after}"),
            "`holdfast status` shows the moves; repeat the command to keep waiting",
        )
    };
    watched.map_err(late)?.map(|_| true)
}

/// Returns the final line of text output, which states whether the director may be switched off. Returns an empty
/// string if the output is JSON or the status is unavailable.
async fn switch_off_advice(context: &Context, name: &str) -> String {
    if context.output.is_json() {
        return String::new();
    }
    let status = context.client.get::<Status>("/v1/status").await;
    let cluster = status.ok().and_then(|response| response.value.cluster);
    cluster.map_or_else(String::new, |cluster| {
        format!("\n{}", describe::switch_off_advice(&cluster, name))
    })
}

fn interrupted(name: &str) -> Failure {
    Failure::interrupted(
        format!("interrupted: the drain of {name} continues"),
        format!(
            "`holdfast node drain {name}` watches it again, `holdfast node undrain {name}` ends it"
        ),
    )
}

/// Polls until the director is drained, and shows the progress.
async fn watch(
    context: &Context,
    name: &str,
    path: &str,
    first: Response<DrainStatus>,
    patience: &Patience,
) -> Result<Response<DrainStatus>, Failure> {
    let mut progress = Progress::new(context.output);
    let mut response = first;
    let started = Instant::now();
    loop {
        let status = &response.value;
        let mut notes = status.notes.concat();
        if status.step == "proxy" && notes.contains(" connections") {
            patience.extend();
            // The counts would print a line at each poll.
            notes = (started.elapsed().as_secs() / 10).to_string();
        }
        progress.show(&line(status), format!("{}{notes}", status.step));
        match response.value.state {
            MemberState::Drained => {
                progress.keep_line();
                return Ok(response);
            }
            MemberState::Draining => {}
            MemberState::Active | MemberState::Joining => {
                if let Some(note) =
                    status.notes.iter().find(|n| n.starts_with(DrainStatus::CANCELLED))
                {
                    return Err(Failure::precondition(
                        format!("the drain of {name} failed: {note}"),
                        format!(
                            "let the routers accept the other directors' routes, also with a prepended AS path; `holdfast node undrain {name}` resumes a proxy on that machine"
                        ),
                    ));
                }
                return Err(Failure::precondition(
                    format!("{name} is no longer being drained: another request undrained it"),
                    "find out why it was undrained, or drain it again",
                ));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        response = get_with_retry(context, path).await?;
    }
}

/// Formats the current step and the remaining work as one line.
fn line(status: &DrainStatus) -> String {
    let activity = describe::drain_activity(&status.step);
    let DrainStatus { name, unreplicated, owned, votes, .. } = status;
    let mut line = match status.state {
        // Omit the counts of sessions and votes for a drained director. The director's remaining sessions are idle and
        // replicated. The last line of the output reports whether it may be switched off.
        MemberState::Drained => return format!("{name}: drained"),
        _ if ["proxy", DrainStatus::MOVING_REPLICAS].contains(&&*status.step) => {
            format!("{name}: {activity}")
        }
        _ => format!(
            "{name}: {activity} ({unreplicated} unreplicated sessions, {owned} owned, {votes} votes)"
        ),
    };
    for note in &status.notes {
        line += "; ";
        line += note;
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_shows_step_and_remaining_work() {
        let status = DrainStatus {
            name: "d2".into(),
            state: MemberState::Draining,
            step: "vips-worse".into(),
            unreplicated: 0,
            owned: 12,
            votes: 0,
            quiet_ms: 5,
            notes: vec!["the router ignores the signal".into()],
        };
        assert_eq!(
            line(&status),
            "d2: moving clients to other directors (0 unreplicated sessions, 12 owned, 0 votes); \
             the router ignores the signal"
        );
    }
}
