//! Tests of the `holdfast` command against a fake admin API.

mod backend_drain;
mod certificate;
mod change;
mod drain;
mod failures;
mod fake;
mod flags;
mod history;
mod import;
mod lan;
mod persistence;
mod proxy;
mod recovery;
mod show;
mod support_bundle;
mod terminal;
