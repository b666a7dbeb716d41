//! Tests of the `holdfast` command against a fake admin API.

mod change;
mod drain;
mod failures;
mod fake;
mod import;
mod recovery;
mod show;
mod terminal;
