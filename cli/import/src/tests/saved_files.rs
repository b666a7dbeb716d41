//! Tests files with common encodings and mistakes, and files that exceed the limits.

use super::Class::{Approximated, LeftOut, NotNeeded};
use super::{KEEPALIVED, Options, SAMPLES, attempt, imported, refusal};
use crate::{MAX_BYTES, report};

#[test]
fn encoding_and_spacing_change_nothing() {
    for sample in SAMPLES {
        let expected = imported(sample);
        let marked = format!("\u{feff}{sample}");
        let variants: [Vec<u8>; 8] = [
            marked.clone().into(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            sample.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            sample.replace('\n', "\r\n").trim_end().into(),
            sample.replace('\n', "\r").into(),
            sample.replace("    ", "\t").into(),
            sample.replace(' ', "\u{a0}").into(),
            [sample.as_bytes(), b"# caf\xe9"].concat(),
        ];
        for bytes in variants {
            let result = attempt(&bytes, &Options::default(), &[]).unwrap();
            assert_eq!((&result.text, &result.notes), (&expected.text, &expected.notes));
        }
    }
}

#[test]
fn any_one_missing_brace_loses_no_server() {
    let count = |text: &str| {
        imported(text).spec.groups.iter().map(|group| group.backends.len()).collect::<Vec<_>>()
    };
    for (at, _) in KEEPALIVED.match_indices("}\n") {
        let text = format!("{}{}", &KEEPALIVED[..at], &KEEPALIVED[at + 1..]);
        assert_eq!(count(&text), count(KEEPALIVED), "{text}");
        assert!(imported(&text).notes.iter().any(|note| note.reason.contains("no closing brace")));
    }
    imported(&KEEPALIVED.replace("53{", "53")).notes(42, Approximated, "no opening brace");
}

#[test]
fn extra_word_on_any_line_is_reported() {
    for sample in SAMPLES {
        let lines: Vec<&str> = sample.lines().collect();
        let before = imported(sample).notes;
        // A note on a whole block also covers the block's lines.
        let is_covered = |line: &str| {
            ["interface", "9999", "hunter2", "worker_connections"]
                .iter()
                .any(|word| line.contains(word))
        };
        for (index, line) in lines.iter().enumerate() {
            let is_code = line.contains(char::is_alphabetic) && !line.starts_with(['!', '$']);
            // A `defaults` section may have any name, and a default server serves every name.
            let has_no_effect = *line == "defaults" || line.contains("server_name shop.test");
            if !is_code || is_covered(line) || has_no_effect {
                continue;
            }
            let (code, rest) =
                line.split_at(line.find(';').or(line.find(" {")).unwrap_or(line.len()));
            let mut changed = lines.clone();
            let longer = format!("{code} zz{rest}");
            changed[index] = &longer;
            let result = attempt(changed.join("\n").as_bytes(), &Options::default(), &[]).unwrap();
            let is_reported = result.notes.iter().any(|note| !before.contains(note));
            assert!(is_reported || result.text.contains("zz"), "{longer}");
        }
    }
}

#[test]
fn common_mistakes_get_notes() {
    let text = "virtual_server 10.9.0.1 80 {\ndelay_loop 2\nreal_server 10.9.1.1 80 {\nwieght 3\nTCP_CHECK {\n\
                connect_timeout 9\n}\n}\nreal_server 10.9.1.1 80 {\n}\n}\n}\nvirtual_server 10.9.0.1 80 {\n}";
    let result = imported(text);
    result
        .has(r#"health = { type = "tcp", port = 80, timeout = "9s", rise = 1, fall = 2 }"#)
        .notes(4, LeftOut, "did you mean `weight`?")
        .notes(9, NotNeeded, "repeats")
        .notes(12, LeftOut, "closes no block")
        .notes(13, LeftOut, "the listener was removed");
    assert_eq!((result.spec.listeners.len(), result.spec.groups[0].backends.len()), (1, 1));
}

#[test]
fn includes_are_followed_or_reported() {
    let files = [("pool", "server 10.9.1.1:1;\nodd;")];
    let text = "stream {\nupstream a { include pool; }\ninclude absent;\nserver { listen 1; proxy_pass a; } }";
    let result = attempt(text.as_bytes(), &Options::default(), &files).unwrap();
    result.has(r#"address = "10.9.1.1:1""#).notes(3, LeftOut, "no such file");
    assert!(report(&result.notes, true).contains("pool:2: left out: `odd`"));
}

#[test]
fn notes_escape_controls_and_hide_passwords() {
    let text = "listen a\u{1b}[2J\nbind 10.9.0.1:1\nodd\\nx \u{202e}\u{9b}\nstats auth me:hunter2\nserver s 10.9.1.1:1";
    let result = imported(text);
    let shown = report(&result.notes, true);
    assert!(shown.contains(r"`odd\nx \u{202e}\u{9b}`") && !shown.contains("hunter2"), "{shown}");
    assert!(!(shown + &result.text).contains('\u{1b}'));
}

#[test]
fn input_over_a_limit_is_refused() {
    let wide = format!("$A={}\nvirtual_server {}", "a".repeat(10_000), "$A ".repeat(1_000));
    let services: String = (1..=1_001).map(|port| format!("-A -t 10.9.0.1:{port}\n")).collect();
    let ranges = format!(
        "virtual_server_group g {{\n{}}}\nvirtual_server group g {{\n}}",
        "10.9.0.0-255 1\n".repeat(2_000)
    );
    for (text, expected) in [
        (
            "#".repeat(MAX_BYTES + 1),
            "main: the configuration, with its includes and variables, is larger than 8 MiB",
        ),
        (
            format!("stream {}", "{\n".repeat(100_000)),
            "main:17: blocks are nested more than 16 deep",
        ),
        (format!("virtual_server {}", "{".repeat(100)), "nested more than 16 deep"),
        ("include self".to_owned(), "self:1: the includes form a loop"),
        (wide, "main:2: the configuration, with its includes and variables"),
        (services, "more than 1000"),
        (ranges, "expands to more than"),
        (
            format!("stream {}", "a ".repeat(1_000)),
            "main:1: the statement has more than 1000 words",
        ),
    ] {
        let message = refusal(&text, &[("self", "include self")]);
        assert!(message.contains(expected), "{message}");
    }
}
