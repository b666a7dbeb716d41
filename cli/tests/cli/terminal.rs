//! Tests prompts and progress lines on a terminal, which script(1) from Debian's bsdutils provides.

use std::io::{Read, Write};
use std::process::{Command, Stdio};

use holdfast_schema::admin::{BackupMade, Blob, DrainStatus};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::reference::EXAMPLE_CLUSTER;

use crate::fake::{Fake, example, ok, with_config};

/// Runs a command on a terminal and types `answer` when `question` appears. Returns the exit code and all terminal
/// output.
fn at_a_terminal(fake: &Fake, args: &str, question: &str, answer: &str) -> (i32, String) {
    conversation(fake, args, &[(question, answer)])
}

/// Like `at_a_terminal`, with several questions in order.
fn conversation(fake: &Fake, args: &str, answers: &[(&str, &str)]) -> (i32, String) {
    let program = env!("CARGO_BIN_EXE_holdfast");
    let line = format!("'{program}' --socket '{}' {args}", fake.socket().display());
    let mut child = Command::new("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("script(1) must be installed");
    let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let (mut shown, mut answers) = (String::new(), answers.iter().peekable());
    let mut part = [0; 4_096];
    loop {
        match output.read(&mut part).unwrap() {
            0 => break,
            n => shown += &String::from_utf8_lossy(&part[..n]),
        }
        if let Some((_, answer)) = answers.next_if(|(question, _)| shown.contains(question)) {
            input.write_all(answer.as_bytes()).unwrap();
        }
    }
    drop(input);
    (child.wait().unwrap().code().unwrap(), shown)
}

#[test]
fn apply_asks_before_it_changes_anything() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.toml");
    std::fs::write(&file, EXAMPLE_CLUSTER.replace("port = 443", "port = 444")).unwrap();
    let apply = format!("apply -f '{}'", file.display());
    let asked = "Apply this? [y/N] ";
    for no in ["n\n", "\n", "maybe\n", "\u{4}"] {
        let fake = with_config(example(), 0);
        let (code, shown) = at_a_terminal(&fake, &apply, asked, no);
        assert_eq!(code, 1, "{shown}");
        assert!(shown.contains("~ listener web  port: 443 -> 444"), "{shown}");
        assert!(shown.contains("cancelled, nothing was changed"), "{shown}");
        assert!(!shown.contains("error"), "{shown}");
        assert_eq!(fake.lines(), ["GET /v1/config"]);
    }
    for (more, answer) in [("", "y\n"), ("", "YES\n"), (" --yes", "")] {
        let fake = with_config(example(), 0);
        let (code, shown) = at_a_terminal(&fake, &format!("{apply}{more}"), asked, answer);
        assert_eq!(code, 0, "{shown}");
        assert!(shown.contains("applied (revision 8)"), "{shown}");
        assert_eq!(shown.contains(asked), more.is_empty());
    }
}

#[test]
fn json_apply_shows_the_difference_before_prompting() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.toml");
    std::fs::write(&file, EXAMPLE_CLUSTER.replace("port = 443", "port = 444")).unwrap();
    let apply = format!("--output json apply -f '{}'", file.display());
    let asked = "Apply this? [y/N] ";
    let fake = with_config(example(), 0);
    let (code, shown) = at_a_terminal(&fake, &apply, asked, "n\n");
    assert_eq!(code, 1, "{shown}");
    let (before, _) = shown.split_once(asked).expect("the prompt must appear");
    assert!(before.contains("~ listener web  port: 443 -> 444"), "{shown}");
    let (code, shown) = at_a_terminal(&fake, &format!("{apply} --yes"), asked, "");
    assert_eq!(code, 0, "{shown}");
    assert!(!shown.contains("~ listener web"), "{shown}");
}

#[test]
fn a_drain_overwrites_its_line() {
    let fake = Fake::start(|seen| {
        let drained = seen.method == "GET";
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
    let (code, shown) = at_a_terminal(&fake, "node drain d2", "no question", "");
    assert_eq!(code, 0, "{shown}");
    assert!(shown.contains("\r\u{1b}[Kd2: replicating every session (4 unreplicated"), "{shown:?}");
    assert!(shown.contains("d2 is drained ("), "{shown:?}");
}

#[test]
fn a_new_passphrase_is_typed_twice_and_not_shown() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let backup = format!("cluster backup '{}'", file.display());
    for (again, code) in [("correct horse\n", 0), ("wrong\n", 1)] {
        let fake = Fake::always(|| {
            ok(&BackupMade {
                cluster_id: "0123".into(),
                revision: 7,
                directors: vec!["d1".into()],
                file: Blob(vec![1]),
            })
        });
        let answers = [("for the backup: ", "correct horse\n"), ("Repeat the passphrase: ", again)];
        let (ended, shown) = conversation(&fake, &backup, &answers);
        assert_eq!(ended, code, "{shown}");
        assert!(!shown.contains("horse"), "{shown}");
        assert_eq!(shown.contains("the two passphrases differ"), code == 1, "{shown}");
    }
}
