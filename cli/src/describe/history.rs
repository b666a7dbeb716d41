//! Describes the revisions of the configuration.

use holdfast_schema::cluster::{Author, Cause, RevisionInfo};
use time::OffsetDateTime;
use time::macros::format_description;

pub fn time_text(time_s: u64) -> Option<String> {
    let time = OffsetDateTime::from_unix_timestamp(time_s.try_into().ok()?).ok()?;
    time.format(format_description!("[year]-[month]-[day] [hour]:[minute]:[second]")).ok()
}

pub fn user_text(author: &Author) -> String {
    match &author.sudo_user {
        Some(sudo_user) if *sudo_user != author.user => format!("{sudo_user} as {}", author.user),
        _ => author.user.clone(),
    }
}

/// The facts that the cluster recorded. They have a column of their own, so that a message cannot imitate them.
pub fn notes_text(info: &RevisionInfo) -> String {
    let mut notes = Vec::new();
    if let Cause::Rollback { to } | Cause::AutomaticRollback { to } = info.cause {
        notes.push(format!("rollback to {to}"));
    }
    if info.force.is_some() {
        notes.push("forced".to_owned());
    }
    match (&info.confirmed_by, info.confirm_within_ms) {
        (Some(author), _) => notes.push(format!("confirmed by {}", user_text(author))),
        (None, Some(_)) => notes.push("not confirmed".to_owned()),
        (None, None) => {}
    }
    notes.join(", ")
}

pub fn message_text(info: &RevisionInfo) -> String {
    match (&info.cause, &info.force) {
        (Cause::Initial, _) => "the history begins with this configuration".to_owned(),
        (_, Some(reason)) => format!("{} (--force: {reason})", info.message),
        (_, None) => info.message.clone(),
    }
}
