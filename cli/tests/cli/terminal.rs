//! Tests the prompts and progress lines that `holdfast` shows on a terminal. The tests get a pseudo-terminal from
//! script(1), which is in Debian's package bsdutils.

use std::io::{Read, Write};
use std::process::{Command, Stdio};

use holdfast_admin::{BackupResponse, Blob, DrainStatus};
use holdfast_config::reference::EXAMPLE_CLUSTER;
use holdfast_schema::cluster::MemberState;

use crate::fake::{FakeDirector, example, healthy, ok, with_config};

/// Runs a command on a terminal and types `answer` when `prompt` appears. Returns the exit code and all terminal
/// output.
pub fn run_in_terminal(
    fake: &FakeDirector,
    args: &str,
    prompt: &str,
    answer: &str,
) -> (i32, String) {
    run_with_prompts(fake, args, &[(prompt, answer)])
}

/// Like `run_in_terminal`, but answers several prompts in order.
fn run_with_prompts(fake: &FakeDirector, args: &str, answers: &[(&str, &str)]) -> (i32, String) {
    let program = env!("CARGO_BIN_EXE_holdfast");
    let line = format!("'{program}' --socket '{}' {args}", fake.socket().display());
    let mut child = Command::new("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("script(1) must be installed");
    let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let (mut screen, mut answers) = (String::new(), answers.iter().peekable());
    let mut buffer = [0; 4_096];
    loop {
        match output.read(&mut buffer).unwrap() {
            0 => break,
            n => screen += &String::from_utf8_lossy(&buffer[..n]),
        }
        if let Some((_, answer)) = answers.next_if(|(prompt, _)| screen.contains(prompt)) {
            input.write_all(answer.as_bytes()).unwrap();
        }
    }
    drop(input);
    (child.wait().unwrap().code().unwrap(), screen)
}

#[test]
fn apply_prompts_for_confirmation() {
    if !holdfast_test_support::installed(&["script"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.toml");
    std::fs::write(&file, EXAMPLE_CLUSTER.replace("port = 443", "port = 444")).unwrap();
    let apply = format!("apply -f '{}'", file.display());
    let prompt = "Apply this? [y/N] ";
    for no in ["n\n", "\n", "maybe\n", "\u{4}"] {
        let fake = with_config(example(), 0);
        let (code, screen) = run_in_terminal(&fake, &apply, prompt, no);
        assert_eq!(code, 1, "{screen}");
        assert!(screen.contains("~ listener web  port: 443 -> 444"), "{screen}");
        assert!(screen.contains("cancelled, nothing was changed"), "{screen}");
        assert!(!screen.contains("error"), "{screen}");
        assert_eq!(fake.request_lines(), ["GET /v1/config", "POST /v1/config/check"]);
    }
    for (more, answer) in [("", "y\n"), ("", "YES\n"), (" --yes", "")] {
        let fake = with_config(example(), 0);
        let (code, screen) = run_in_terminal(&fake, &format!("{apply}{more}"), prompt, answer);
        assert_eq!(code, 0, "{screen}");
        assert!(screen.contains("applied (revision 8)"), "{screen}");
        assert_eq!(screen.contains(prompt), more.is_empty());
    }
}

#[test]
fn json_apply_shows_the_difference_before_prompting() {
    if !holdfast_test_support::installed(&["script"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.toml");
    std::fs::write(&file, EXAMPLE_CLUSTER.replace("port = 443", "port = 444")).unwrap();
    let apply = format!("--output json apply -f '{}'", file.display());
    let prompt = "Apply this? [y/N] ";
    let fake = with_config(example(), 0);
    let (code, screen) = run_in_terminal(&fake, &apply, prompt, "n\n");
    assert_eq!(code, 1, "{screen}");
    let (before, _) = screen.split_once(prompt).expect("the prompt must appear");
    assert!(before.contains("~ listener web  port: 443 -> 444"), "{screen}");
    let (code, screen) = run_in_terminal(&fake, &format!("{apply} --yes"), prompt, "");
    assert_eq!(code, 0, "{screen}");
    assert!(!screen.contains("~ listener web"), "{screen}");
}

#[test]
fn drain_progress_overwrites_one_terminal_line() {
    if !holdfast_test_support::installed(&["script"]) {
        return;
    }
    let fake = FakeDirector::start(|request| {
        let drained = request.method == "GET";
        ok(&DrainStatus {
            name: "d2".into(),
            state: if drained { MemberState::Drained } else { MemberState::Draining },
            step: if drained { "drained".into() } else { "flushing".into() },
            unreplicated: 4,
            owned: 0,
            votes: 0,
            quiet_ms: 0,
            notes: vec![],
        })
    });
    let (code, screen) = run_in_terminal(&fake, "node drain d2", "no question", "");
    assert_eq!(code, 0, "{screen}");
    assert!(
        screen.contains("\r\u{1b}[Kd2: replicating every session (4 unreplicated"),
        "{screen:?}"
    );
    assert!(screen.contains("d2 is drained ("), "{screen:?}");
}

#[test]
fn new_passphrase_is_read_twice_without_echo() {
    if !holdfast_test_support::installed(&["script"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let backup = format!("cluster backup '{}'", file.display());
    for (repeated, code) in [("correct horse\n", 0), ("wrong\n", 1)] {
        let fake = FakeDirector::start(|request| {
            if request.line() == "GET /v1/status" {
                return ok(&healthy());
            }
            ok(&BackupResponse {
                cluster_id: "0123".into(),
                revision: 7,
                directors: vec!["d1".into()],
                file: Blob(vec![1]),
            })
        });
        let answers =
            [("for the backup: ", "correct horse\n"), ("Repeat the passphrase: ", repeated)];
        let (exit_code, screen) = run_with_prompts(&fake, &backup, &answers);
        assert_eq!(exit_code, code, "{screen}");
        assert!(!screen.contains("horse"), "{screen}");
        assert_eq!(screen.contains("the two passphrases differ"), code == 1, "{screen}");
    }
}
