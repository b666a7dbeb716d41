//! Opens the HTML report in a real browser. The tests check that the page shows its plots, that its numbers match the
//! JSON report, and that the browser's console stays empty.

mod fixture;

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde_json::Value;

const CHAOS: &str = env!("CARGO_BIN_EXE_holdfast-chaos");
/// The deadline is generous because a browser is slow on a busy machine.
const DEADLINE: Duration = Duration::from_secs(600);
/// Ensures that only one browser runs at a time.
static BROWSER: Mutex<()> = Mutex::new(());

/// The result of inspecting a page in a browser.
struct Inspection {
    /// The result of [`INSPECT_SCRIPT`].
    found: Value,
    /// The browser's console output.
    console: Vec<String>,
}

/// A script that inspects the page: each plot's shapes and positions, the numbers in the tables, and the values that
/// the page displays under the pointer.
const INSPECT_SCRIPT: &str = r#"<script>addEventListener("load", () => {
  const plots = [...document.querySelectorAll("svg.plot")].map((plot) => {
    const box = plot.viewBox.baseVal, on = plot.getBoundingClientRect();
    const shapes = {}, outside = [];
    for (const shape of plot.querySelectorAll("rect,path,text,line")) {
      if (getComputedStyle(shape).display === "none") continue;
      const b = shape.getBBox();
      if (b.width === 0 && b.height === 0) continue;
      for (const name of shape.classList) shapes[name] = (shapes[name] || 0) + 1;
      const over = 1;
      if (b.x < box.x - over || b.y < box.y - over || b.x + b.width > box.x + box.width + over
        || b.y + b.height > box.y + box.height + over) outside.push(shape.outerHTML.slice(0, 160));
    }
    return {kind: plot.dataset.plot, shapes, outside, width: on.width, height: on.height};
  });
  const rows = [...document.querySelectorAll("tr[data-fault]")].map((row) => ({
    table: row.closest("table").className, fault: row.dataset.fault, cohort: row.dataset.cohort,
    cells: [...row.querySelectorAll("td")].map((cell) => cell.textContent)}));
  const phases = [...document.querySelectorAll("tr[data-phase]")].map((row) =>
    [...row.querySelectorAll("td")].map((cell) => cell.textContent));
  const fates = [...document.querySelectorAll("details.fate")].map((fate) => {
    const rows = [...fate.querySelectorAll("tbody tr")];
    return {fault: fate.dataset.fault, how: fate.dataset.how, standing: fate.dataset.standing,
      summary: fate.querySelector("summary").textContent, rows: rows.length,
      shown: rows.filter((row) => row.checkVisibility()).length};
  });
  const line = document.querySelector("svg.timeline");
  let tip = "";
  if (line) {
    const on = line.getBoundingClientRect();
    line.dispatchEvent(new PointerEvent("pointermove",
      {clientX: on.left + on.width / 2, clientY: on.top + on.height / 2, bubbles: true}));
    tip = document.getElementById("tip").textContent;
  }
  const background = () => getComputedStyle(document.body).backgroundColor;
  const before = background();
  document.getElementById("theme").click();
  const look = document.createElement("pre");
  look.id = "look";
  look.textContent = JSON.stringify({plots, rows, phases, fates, tip, backgrounds: [before, background()],
    title: document.title, heading: document.querySelector("h1").textContent,
    text: document.querySelector("main").innerText,
    elsewhere: performance.getEntriesByType("resource").map((r) => r.name),
    scrolls: document.documentElement.scrollWidth > document.documentElement.clientWidth});
  document.body.append(look);
});</script>"#;

/// Opens a page in Chromium and inspects it. Chromium is killed if it has not exited by the deadline.
fn open(page: &str, dir: &Path, width: u32) -> Inspection {
    let _lock = BROWSER.lock().unwrap_or_else(PoisonError::into_inner);
    let file = dir.join("looked-at.html");
    std::fs::write(&file, page.replace("</body>", &format!("{INSPECT_SCRIPT}</body>"))).unwrap();
    let stdout = dir.join("dom");
    let stderr = dir.join("complaints");
    let mut browser = Command::new("chromium")
        .args(["--headless", "--no-sandbox", "--disable-gpu", "--enable-logging=stderr", "--v=0"])
        .arg(format!("--user-data-dir={}", dir.join("profile").display()))
        .arg(format!("--window-size={width},900"))
        .args(["--virtual-time-budget=10000", "--dump-dom"])
        .arg(format!("file://{}", file.display()))
        .stdin(Stdio::null())
        .stdout(std::fs::File::create(&stdout).unwrap())
        .stderr(std::fs::File::create(&stderr).unwrap())
        .spawn()
        .expect("chromium is installed (deploy/packages.sh installs it)");
    let deadline = Instant::now() + DEADLINE;
    while browser.try_wait().unwrap().is_none() {
        if Instant::now() > deadline {
            browser.kill().unwrap();
            browser.wait().unwrap();
            break;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let dom = std::fs::read_to_string(stdout).unwrap();
    let browser_log = std::fs::read_to_string(stderr).unwrap();
    let console =
        browser_log.lines().filter(|l| l.contains("CONSOLE")).map(str::to_owned).collect();
    let result =
        dom.split_once("<pre id=\"look\">").and_then(|(_, rest)| rest.split_once("</pre>"));
    let result = result.map(|(json, _)| json.replace("&lt;", "<").replace("&gt;", ">"));
    let found = result.map(|json| serde_json::from_str(&json.replace("&amp;", "&")).unwrap());
    Inspection {
        found: found
            .unwrap_or_else(|| panic!("the inspection script produced no result: {browser_log}")),
        console,
    }
}

/// Renders `report` with `holdfast-chaos html` and returns the page.
fn page_of(report: &Value, dir: &Path) -> String {
    let json = dir.join("report.json");
    std::fs::write(&json, report.to_string()).unwrap();
    let made = Command::new(CHAOS).arg("html").arg(&json).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    std::fs::read_to_string(dir.join("report.html")).unwrap()
}

/// Expands the sections for passed runs and permitted losses, which are collapsed by default. Their contents could not
/// be inspected otherwise, because hidden elements have no coordinates.
fn expanded(page: &str) -> String {
    page.replace("<details class=\"run\"", "<details open class=\"run\"")
        .replace("<details class=\"losses\">", "<details open class=\"losses\">")
}

fn texts(row: &Value) -> Vec<String> {
    let cells = row.as_array().unwrap().iter();
    cells.map(|cell| cell.as_str().unwrap().trim().to_owned()).collect()
}

/// The CSS classes expected in a timeline and in a step's stall plot.
type ExpectedClasses = [&'static str; 2];
/// The CSS classes expected for a run that exercises every part of the page.
const EVERYTHING: ExpectedClasses = [
    "kind stall-max stall-p99 fault fault-now fault-name announced silent withdrawn differs plan election \
     busy axis",
    "q-calm q-before q-during q-moved q-after aim grid",
];
/// The CSS classes expected for a run in which some steps have no target for their stall time.
const WITHOUT_TARGETS: ExpectedClasses =
    [EVERYTHING[0], "q-calm q-before q-during q-moved q-after grid"];
/// The CSS classes expected for a real run, in which all directors have the same forwarding tables and some steps move
/// no connections.
const REAL_RUN: ExpectedClasses = [
    "kind stall-max stall-p99 fault fault-now fault-name announced withdrawn plan busy axis",
    "q-calm q-before q-during q-after grid",
];

/// Asserts that every plot exists, shows the expected classes and draws nothing outside its area. Each run has a
/// timeline and one stall plot per step. `steps` gives the number of steps of each run.
fn assert_plots_complete(
    inspection: &Inspection,
    steps: &[usize],
    [timeline, stalls]: ExpectedClasses,
) {
    assert_eq!(inspection.console, [] as [&str; 0]);
    let plots = inspection.found["plots"].as_array().unwrap();
    let kinds: Vec<&str> = plots.iter().map(|p| p["kind"].as_str().unwrap()).collect();
    let of_run = |steps: &usize| [&["timeline"][..], &["stalls"].repeat(*steps)].concat();
    assert_eq!(kinds, steps.iter().flat_map(of_run).collect::<Vec<_>>());
    for plot in plots {
        assert_eq!(plot["outside"], serde_json::json!([]));
        let size = (plot["width"].as_f64(), plot["height"].as_f64());
        assert!(size.0 > Some(200.0) && size.1 > Some(100.0), "{plot}");
        let classes = if plot["kind"] == "timeline" { timeline } else { stalls };
        for class in classes.split(' ') {
            assert!(plot["shapes"][class].as_u64() > Some(0), "no {class} in {plot}");
        }
    }
    assert_eq!(inspection.found["elsewhere"], serde_json::json!([]), "the page is self-contained");
    assert_eq!(
        inspection.found["scrolls"], false,
        "wide elements have their own scroll bars, so the page does not scroll sideways"
    );
}

/// Asserts that the tables of class `table` contain `rows`.
fn assert_rows(inspection: &Inspection, table: &str, rows: fixture::Rows) {
    let found = inspection.found["rows"].as_array().unwrap();
    for (fault, cohort, cells) in rows {
        let row = found.iter().find(|row| {
            row["table"].as_str().unwrap().ends_with(table)
                && row["fault"] == *fault
                && row["cohort"] == *cohort
        });
        let row = row.unwrap_or_else(|| panic!("no row of {cohort} in {fault}"));
        let shown = texts(&row["cells"]);
        assert!(shown[0].starts_with(cohort), "{shown:?}");
        assert_eq!(shown[1..], **cells, "{cohort} in {fault}");
    }
}

#[test]
fn browser_shows_all_plots_and_report_numbers() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let page = page_of(&fixture::report(), dir.path());
    let inspection = open(&page, dir.path(), 1280);
    assert_plots_complete(&inspection, &[2], EVERYTHING);
    let found = &inspection.found;
    let heading = found["heading"].as_str().unwrap();
    assert!(heading.contains("FAIL"), "{heading}");
    assert!(heading.contains("2 of 1,460 connections that had to survive were lost"), "{heading}");
    let allowed = "1 more were lost, which is permitted: 1 in kill-daemon. 1 could not be opened in kill-daemon.";
    assert!(heading.ends_with(allowed), "{heading}");
    assert_rows(&inspection, "survivors", fixture::AGES);
    assert_rows(&inspection, "kinds", fixture::KINDS);
    let text = found["text"].as_str().unwrap();
    for part in [
        "3 lost; 1 reset, 2 silence; 1 not opened",
        "slowest opening 1.2 s",
        "10.72.1.2:40000 > 203.0.113.10:7001",
        "d1 → d2",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    let phases: Vec<Vec<String>> = found["phases"].as_array().unwrap().iter().map(texts).collect();
    assert_eq!(phases[..5], fixture::phases().map(|row| row.map(str::to_owned).to_vec()));
    let tip = found["tip"].as_str().unwrap();
    assert!(tip.contains("connections alive") && tip.contains("silence: p99"), "{tip}");
    let [before, after] = &found["backgrounds"].as_array().unwrap()[..] else { panic!("{found}") };
    assert_ne!(before, after, "the button switches the colours");
}

#[test]
fn narrow_window_shows_all_plots() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let inspection = open(&page_of(&fixture::report(), dir.path()), dir.path(), 800);
    assert_plots_complete(&inspection, &[2], EVERYTHING);
}

#[test]
fn page_of_several_runs_shows_each_run_and_totals() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let page = page_of(&fixture::matrix(), dir.path());
    let inspection = open(&expanded(&page), dir.path(), 1280);
    assert_plots_complete(&inspection, &[2, 2], EVERYTHING);
    assert_rows(&inspection, "survivors", fixture::MATRIX);
    let text = inspection.found["text"].as_str().unwrap();
    for part in [
        "lab three, seed 8",
        "took effect in 2 of 2 runs",
        "To reproduce, run in a checkout of commit 0123456789ab:\n",
        "make chaos SEEDS=2\n",
        "make chaos SEED=7 FAULTS=kill-daemon\n",
        "make chaos SEED=8 FAULTS=kill-daemon\n",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

/// A matrix report from real runs has more faults, directors and state changes than the synthetic reports.
#[test]
fn report_recorded_from_real_runs_is_drawn_completely() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let report = fixture::real_matrix();
    let page = expanded(&page_of(&report, dir.path()));
    for width in [1280, 800] {
        let inspection = open(&page, dir.path(), width);
        assert_plots_complete(&inspection, &[10, 6], REAL_RUN);
        let rows = inspection.found["rows"].as_array().unwrap();
        let number = |cell: &Value| cell.as_str().unwrap().replace(',', "").parse::<u64>().ok();
        for step in
            report["runs"].as_array().unwrap().iter().flat_map(|r| r["steps"].as_array().unwrap())
        {
            for age in step["ages"].as_array().unwrap().iter().filter(|a| a["eligible"] != 0) {
                let matching: Vec<&Value> = rows
                    .iter()
                    .filter(|r| r["table"].as_str().unwrap().ends_with("survivors"))
                    .filter(|r| r["fault"] == step["name"] && r["cohort"] == age["age"])
                    .collect();
                assert_eq!(
                    matching.len(),
                    2,
                    "the row appears in the totals and in its run: {age}"
                );
                for row in matching {
                    for (cell, name) in ["eligible", "moved", "survived", "lost"].iter().enumerate()
                    {
                        assert_eq!(
                            number(&row["cells"][cell + 1]),
                            age[name].as_u64(),
                            "{name}: {row}"
                        );
                    }
                }
            }
        }
        let text = inspection.found["text"].as_str().unwrap();
        for part in [
            "1,636 lost; of the 20 listed: 20 silence; 1 not opened",
            "and 1,617 more that this report does not list",
            "in a checkout of commit d674058",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}

#[test]
fn two_thousand_losses_are_listed_in_collapsed_groups() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let page = page_of(&fixture::many_lost(), dir.path());
    assert!(page.len() < 1_000_000, "{} bytes", page.len());
    let began = Instant::now();
    let inspection = open(&page, dir.path(), 1280);
    println!("opened within {:?}", began.elapsed());
    assert_plots_complete(&inspection, &[2], WITHOUT_TARGETS);
    let groups = inspection.found["fates"].as_array().unwrap();
    assert_eq!(groups.len(), fixture::LOSS_GROUPS.len());
    for (group, (cause, error, count, permitted)) in groups.iter().zip(fixture::LOSS_GROUPS) {
        let classification = if permitted { "excused" } else { "held" };
        assert_eq!((&group["how"], &group["standing"]), (&cause.into(), &classification.into()));
        assert_eq!((&group["fault"], &group["rows"]), (&"kill-all".into(), &count.into()));
        let summary = group["summary"].as_str().unwrap();
        assert!(summary.starts_with(&format!("{count} {cause} {error}")), "{summary}");
        // Groups of permitted losses are collapsed, so that their rows do not slow down opening the page.
        assert_eq!(
            group["shown"],
            if permitted { 0.into() } else { Value::from(count) },
            "{summary}"
        );
    }
    let text = inspection.found["text"].as_str().unwrap();
    let sum = "1,800 lost; 900 reset, 300 silent-then-reset, 600 silence; 200 not opened";
    assert!(text.contains(sum), "{text}");
    assert!(!text.contains("does not list"), "{text}");
}

#[test]
fn markup_in_report_is_shown_literally() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut report = fixture::report();
    let bad = "</script></style><img src=x onerror=console.error(1)><script>console.error(2)</script>\"'&";
    report["reason"] = bad.into();
    report["environment"]["command"] = bad.into();
    report["environment"]["commit"] = bad.into();
    report["steps"][1]["director"] = bad.into();
    report["steps"][1]["notes"] = serde_json::json!([bad]);
    report["steps"][1]["lost"][0]["error"] = bad.into();
    report["steps"][1]["lost"][0]["backend"] = bad.into();
    report["steps"][1]["ages"][0]["rule"] = bad.into();
    report["steps"][1]["cohorts"][0]["name"] = bad.into();
    report["timeline"]["alive"][0]["cohort"] = bad.into();
    report["timeline"]["faults"][0]["target"] = bad.into();
    report["timeline"]["directors"][0]["name"] = bad.into();
    report["timeline"]["directors"][0]["changes"][1]["said"]["leader"] = bad.into();
    let inspection = open(&page_of(&report, dir.path()), dir.path(), 1280);
    assert_eq!(inspection.console, [] as [&str; 0]);
    assert!(
        inspection.found["text"].as_str().unwrap().contains(bad),
        "the text is shown literally"
    );
}

#[test]
fn page_of_aborted_run_shows_the_reason() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let report = serde_json::json!({
        "verdict": "unknown", "reason": "the run was aborted: no lab", "seed": 1, "took_ms": 5, "steps": [],
    });
    let inspection = open(&page_of(&report, dir.path()), dir.path(), 1280);
    assert_eq!(inspection.console, [] as [&str; 0]);
    assert!(inspection.found["text"].as_str().unwrap().contains("the run was aborted: no lab"));
}

/// Verifies that the checks in this file detect a script error and a shape outside its plot.
#[test]
fn inspection_detects_script_error_and_misplaced_shape() {
    if !holdfast_test_support::installed(&["chromium"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let page = page_of(&fixture::report(), dir.path());
    let wrong = r#"<svg class="plot" viewBox="0 0 10 10"><path class="lost" d="M50 50H60"/></svg>
        <script>noSuchFunction()</script>"#;
    let inspection = open(&page.replace("</main>", &format!("{wrong}</main>")), dir.path(), 1280);
    assert!(
        inspection.console.iter().any(|line| line.contains("noSuchFunction")),
        "{:?}",
        inspection.console
    );
    let plots = inspection.found["plots"].as_array().unwrap();
    assert_eq!(plots.last().unwrap()["outside"].as_array().unwrap().len(), 1);
}

#[test]
fn invalid_report_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("report.json");
    std::fs::write(&file, "{}").unwrap();
    let refused = Command::new(CHAOS).arg("html").arg(&file).output().unwrap();
    assert!(!refused.status.success());
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(stderr.contains("report.json is not a report of a run"), "{stderr}");
    assert!(!dir.path().join("report.html").exists());
}
