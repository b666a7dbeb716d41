//! Tests the display from the director's responses to the cells of a terminal.

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::KeyCode;
use serde_json::{Value, json};

use super::*;
use crate::describe::number_text;

fn status(backends: usize, reason: &str) -> Status {
    let node = |id: u32| {
        json!({"id": id, "name": format!("d{id}"), "address": "192.0.2.1:7411", "state": "active", "up": true,
            "ready": true, "announcement": "announced", "incarnation": 1, "lips": [], "sessions": 0, "votes": 1})
    };
    let backend = |n: usize| {
        json!({"group": "web", "name": format!("b{n:04}"), "address": "10.0.0.1:80", "weight": 1,
            "draining": false, "healthy": n != 2, "reason": (n == 2).then_some(reason)})
    };
    let cluster = json!({"id": "c", "revision": 7, "membership_epoch": 1, "leader": "d1",
        "nodes": [node(1), node(2)], "groups": [], "planned": [], "settled": true, "unsettled": [],
        "backends": (0..backends).map(backend).collect::<Vec<_>>(),
        "listeners": [{"name": "www", "front": "203.0.113.1:80", "protocol": "tcp", "group": "web", "backends": 2}]});
    serde_json::from_value(
        json!({"director": "d1", "version": "0", "phase": "member", "cluster": cluster,
        "not_ready": [], "xdp_mode": "native", "warnings": [], "findings": [{"severity": "warning", "kind": "backend",
        "subject": "web/b0002", "message": format!("backend web/b0002 is unhealthy: {reason}"), "remedy": "repair it"}]}),
    )
    .unwrap()
}

/// The counters of a director that has opened 10 sessions a second on backend `b0001`.
fn counters(incarnation: u64, seconds: u64) -> Value {
    let n = 10 * seconds;
    let counted = json!({"sessions": 3, "opened": n, "failed": 0, "packets": n * 100, "bytes_in": n * 1_000,
        "bytes_out": n * 50_000});
    json!({"incarnation": incarnation, "clock_ms": seconds * 1_000, "dropped": seconds, "total": counted,
        "listeners": {"www": counted}, "backends": {"web/b0001": counted}})
}

fn traffic(d1: Value, d2: Value) -> Result<DirectorReports<Traffic>, String> {
    Ok(serde_json::from_value(json!({"directors": {"d1": d1, "d2": d2}, "missing": {}})).unwrap())
}

fn running(status: &Status) -> (Model, Screen) {
    let (mut model, mut screen) = (Model::default(), Screen::default());
    model.snapshot(status, traffic(counters(1, 10), counters(1, 500)));
    screen.update(Ok(model.snapshot(status, traffic(counters(1, 12), counters(1, 503)))));
    (model, screen)
}

fn drawn(screen: &mut Screen, width: u16, height: u16) -> Vec<String> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| view::draw(frame, screen)).unwrap();
    let buffer = terminal.backend().buffer();
    let line =
        |y| (0..width).map(|x| buffer[(x, y)].symbol()).collect::<String>().trim_end().to_owned();
    (0..height).map(line).collect()
}

fn words(lines: &[String], name: &str) -> String {
    let line =
        lines.iter().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{lines:#?}"));
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn panes_show_rates_summed_over_directors() {
    let (_, mut screen) = running(&status(3, "connection refused"));
    let lines = drawn(&mut screen, 110, 16);
    assert_eq!(
        lines[..12],
        [
            "d1, revision 7, leader d1, settled, problems 0, warnings 1",
            "DIRECTORS  STATE▼       SESSIONS  NEW/S  FAIL/S  IN BIT/S  OUT BIT/S  PKT/S",
            "d1         active              3     10       0     80.0k       4.0M   1.0k  announced, 1 drops/s",
            "d2         active              3     10       0     80.0k       4.0M   1.0k  announced, 1 drops/s",
            "LISTENERS  STATE▼       SESSIONS  NEW/S  FAIL/S  IN BIT/S  OUT BIT/S  PKT/S",
            "www        2 up                6     20       0      160k       8.0M   2.0k  tcp 203.0.113.1:80",
            "BACKENDS   STATE▼       SESSIONS  NEW/S  FAIL/S  IN BIT/S  OUT BIT/S  PKT/S",
            "web/b0002  UNHEALTHY           0      0       0         0          0      0  10.0.0.1:80, connection refused",
            "web/b0000  healthy             0      0       0         0          0      0  10.0.0.1:80",
            "web/b0001  healthy             6     20       0      160k       8.0M   2.0k  10.0.0.1:80",
            "PROBLEMS",
            "warning: backend web/b0002 is unhealthy: connection refused; remedy: repair it",
        ]
    );
}

#[test]
fn failing_verdict_is_in_the_title_and_the_row() {
    let mut status = status(3, "");
    let verdict =
        json!({"name": "www", "state": "degraded", "attempts": 9, "explanation": "3 of 9 failed"});
    status.cluster.as_mut().unwrap().verdicts.push(serde_json::from_value(verdict).unwrap());
    let lines = drawn(&mut running(&status).1, 140, 16);
    assert!(lines[0].contains("leader d1, DEGRADED"), "{lines:#?}");
    let row = words(&lines, "www");
    assert!(row.starts_with("www DEGRADED") && row.ends_with("3 of 9 failed"), "{row}");
}

#[test]
fn standard_terminal_omits_numbers_to_show_details() {
    let (_, mut screen) = running(&status(3, ""));
    let lines = drawn(&mut screen, 80, 24);
    assert_eq!(words(&lines, "www"), "www 2 up 6 20 0 160k tcp 203.0.113.1:80");
}

#[test]
fn restarted_director_adds_no_false_rate() {
    let status = status(3, "");
    let (mut model, mut screen) = running(&status);
    screen.update(Ok(model.snapshot(&status, traffic(counters(1, 14), counters(2, 600)))));
    let lines = drawn(&mut screen, 100, 24);
    assert_eq!(words(&lines, "d2 "), "d2 active 3 - - - - - announced");
    assert!(words(&lines, "www").starts_with("www 2 up 6 10 0 "), "{lines:#?}");
}

#[test]
fn unreachable_director_keeps_rows_without_numbers() {
    let status = status(3, "");
    let (mut model, mut screen) = running(&status);
    screen.update(Err("there is no socket".to_owned()));
    let lines = drawn(&mut screen, 100, 24);
    assert_eq!(lines[1], "NO DATA, retrying: there is no socket");
    assert!(words(&lines, "www").starts_with("www 2 up - - - "), "{lines:#?}");
    screen.update(Ok(model.snapshot(&status, Err("no response".to_owned()))));
    let text = drawn(&mut screen, 100, 24).join("\n");
    assert!(!text.contains("NO DATA") && text.contains("there are no numbers: no response"));
}

#[test]
fn keys_sort_and_scroll_ten_thousand_backends() {
    let (_, mut screen) = running(&status(10_000, ""));
    let mut after = |keys: &[KeyCode]| {
        for key in keys.iter() {
            assert_eq!(screen.press((*key).into()), Flow::Continue);
        }
        let lines = drawn(&mut screen, 100, 7);
        (lines[1].rsplit(' ').next().unwrap().to_owned(), lines[2][..9].to_owned())
    };
    let shows = |range: &str, first: &str| (range.to_owned(), first.to_owned());
    assert_eq!(after(&[]), shows("1-4/10000", "web/b0002"));
    assert_eq!(after(&[KeyCode::Right]), shows("1-4/10000", "web/b0001"));
    assert_eq!(
        after(&[KeyCode::Left, KeyCode::Left, KeyCode::PageDown]),
        shows("5-8/10000", "web/b0004")
    );
    assert_eq!(
        after(&[KeyCode::End, KeyCode::Down, KeyCode::Up]),
        shows("9996-9999/10000", "web/b9995")
    );
    assert_eq!(after(&[KeyCode::Char('r')]), shows("1-4/10000", "web/b9999"));
    assert_eq!(after(&[KeyCode::BackTab]).1, "www      ");
    assert_eq!(screen.press(KeyCode::Char('q').into()), Flow::Quit);
}

#[test]
fn every_terminal_size_can_be_drawn() {
    let (_, mut screen) = running(&status(30, ""));
    for height in 0..20 {
        for width in [0, 1, 10, 33, 80] {
            screen.press(KeyCode::Tab.into());
            screen.press(KeyCode::End.into());
            drawn(&mut screen, width, height);
        }
    }
    (screen.focus, screen.sort) = (2, 7);
    assert_eq!(words(&drawn(&mut screen, 40, 40), "BACKENDS"), "BACKENDS STATE SESSIONS PKT/S▼");
}

#[test]
fn user_text_cannot_control_the_terminal() {
    let hostile = "\x1b]0;title\x07\u{9b}2J\r\n";
    let mut status = status(3, hostile);
    status.director = hostile.to_owned();
    status.cluster.as_mut().unwrap().backends[0].name = format!("{hostile}{}", "x".repeat(30));
    let (_, mut screen) = running(&status);
    screen.update(Err(hostile.to_owned()));
    let text = drawn(&mut screen, 160, 24).concat();
    assert!(!text.contains(char::is_control), "{text:?}");
    assert_eq!(text.matches(r"\u{1b}]0;title\u{7}\u{9b}2J\r\n").count(), 4, "{text}");
}

#[test]
fn numbers_fit_into_five_characters() {
    for (number, text) in [
        (0.0, "0"),
        (0.5, "0.5"),
        (999.4, "999"),
        (999.6, "1.0k"),
        (99_960.0, "100k"),
        (1.23e10, "12.3G"),
    ] {
        assert_eq!(number_text(Some(number)), text);
    }
}
