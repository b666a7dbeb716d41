//! Tests of the `holdfast-chaos` command: its labs and its HTML reports.

mod lab_command;
mod page;
