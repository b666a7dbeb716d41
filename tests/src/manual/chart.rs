//! Generates `docs/performance.svg` from the tables of `docs/concepts/performance.md`.
//!
//! Each row of a table below a line `<!-- chart: TITLE -->` becomes a panel, and each of its cells a bar.

use std::fmt::Write as _;

use super::repository;

const PANELS_IN_ROW: usize = 3;
const PANEL_WIDTH: usize = 320;
const LINE_HEIGHT: usize = 18;
const LABEL_WIDTH: f64 = 150.0;
const LONGEST_BAR: f64 = 115.0;
const STYLE: &str = "text{font:12px sans-serif;fill:#1a1d21}.title{font-size:15px;font-weight:bold}\
                     .panel{font-weight:bold}.own{fill:#0072b2}.peer{fill:#b4bcc4}path{stroke:#1a1d21}";

fn cells(row: &str) -> Vec<&str> {
    row.trim_matches('|').split('|').map(str::trim).collect()
}

/// Returns the value and the range of a cell such as `1,200` or `0.97 (0.67 to 1.09)`.
fn figures(cell: &str) -> [f64; 3] {
    let words = cell.replace(['(', ')', ','], "");
    match words.split(' ').filter_map(|word| word.parse().ok()).collect::<Vec<f64>>()[..] {
        [value] => [value; 3],
        [value, low, high] => [value, low, high],
        _ => panic!("`{cell}` is not a figure"),
    }
}

/// Draws one row of a table. The bars start at zero, and `largest` is the figure that gets the longest bar.
fn panel(heading: &[&str], row: &[&str], largest: f64) -> String {
    let mut svg = format!(r#"<text class="panel">{}</text>"#, row[0]);
    for (line, (name, cell)) in heading.iter().zip(row).enumerate().skip(1) {
        let [width, low, high] = figures(cell).map(|figure| figure / largest * LONGEST_BAR);
        let class = if *name == "Holdfast" { "own" } else { "peer" };
        let (y, value) = (line * LINE_HEIGHT, cell.split(" (").next().unwrap());
        write!(
            svg,
            "<g transform=\"translate({LABEL_WIDTH} {y})\"><text x=\"-{LABEL_WIDTH}\">{name}</text>\
             <rect class=\"{class}\" y=\"-11\" width=\"{width:.1}\" height=\"13\"/>\
             <path d=\"M{low:.1} -4.5H{high:.1}\"/><text x=\"{high:.1}\" dx=\"5\">{value}</text></g>"
        )
        .unwrap();
    }
    svg
}

fn chart(page: &str) -> String {
    let (mut body, mut y) = (String::new(), 0);
    for section in page.split("<!-- chart: ").skip(1) {
        let (title, table) = section.split_once(" -->\n\n").unwrap();
        let rows: Vec<_> = table.lines().take_while(|line| !line.is_empty()).map(cells).collect();
        // A table's panels share one scale, so that noise in a row of small figures does not look like a difference.
        let all = rows[2..].iter().flat_map(|row| &row[1..]).flat_map(|cell| figures(cell));
        let largest = all.fold(f64::EPSILON, f64::max);
        y += LINE_HEIGHT * 3 / 2;
        writeln!(body, r#"<text class="title" x="10" y="{y}">{title}</text>"#).unwrap();
        for panels in rows[2..].chunks(PANELS_IN_ROW) {
            y += LINE_HEIGHT * 4 / 3;
            for (column, row) in panels.iter().enumerate() {
                let (x, panel) = (10 + column * PANEL_WIDTH, panel(&rows[0], row, largest));
                writeln!(body, r#"<g transform="translate({x} {y})">{panel}</g>"#).unwrap();
            }
            y += rows[0].len() * LINE_HEIGHT - LINE_HEIGHT / 2;
        }
    }
    let width = 10 + PANELS_IN_ROW * PANEL_WIDTH;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" viewBox=\"0 0 {width} {y}\">\n\
         <style>{STYLE}</style><rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n{body}</svg>\n"
    )
}

#[test]
fn bars_and_ranges_share_one_scale() {
    let svg = chart(
        "<!-- chart: Times -->\n\n| | Holdfast | nginx |\n|---|---|---|\n\
         | long | 1,000 (500 to 2,300) | 400 |\n| short | 0 | 200 ms |",
    );
    for part in [r#""own" y="-11" width="50.0""#, "M25.0 -4.5H115.0", r#"width="10.0""#, ">1,000<"]
    {
        assert!(svg.contains(part), "{part}: {svg}");
    }
}

#[test]
fn chart_reference_is_current() {
    let page = std::fs::read_to_string(repository().join("docs/concepts/performance.md")).unwrap();
    let path = repository().join("docs/performance.svg");
    if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
        std::fs::write(&path, chart(&page)).unwrap();
    }
    let is_current = std::fs::read_to_string(path).unwrap() == chart(&page);
    assert!(is_current, "docs/performance.svg is out of date: run `make generate`");
}
