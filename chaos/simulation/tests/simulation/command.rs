//! Tests the command-line program.

use std::process::{Command, Stdio};

/// Runs `holdfast-simulate` with its output going to a pipe that is already closed, as if it were piped into `head -0`.
#[test]
fn closed_stdout_causes_no_error() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast-simulate"));
    let ended = command.args(["run", "1", "--fair"]).stdout(writer).stderr(Stdio::piped()).output();
    let ended = ended.unwrap();
    assert_eq!(String::from_utf8_lossy(&ended.stderr), "");
    assert!(ended.status.success(), "{}", ended.status);
}
