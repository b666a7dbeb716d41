//! Tests of the `holdfast` command. They run the binary against a *fake director*, an admin API server that returns
//! predefined responses.

mod backend_drain;
mod certificate;
mod change;
mod console;
mod context;
mod drain;
mod failures;
mod fake;
mod flags;
mod history;
mod import;
mod items;
mod lan;
mod persistence;
mod placement;
mod protection;
mod proxy;
mod recovery;
mod repeatable;
mod show;
mod support_bundle;
mod syn_floods;
mod terminal;
