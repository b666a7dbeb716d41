//! Draws the timeline chart of the HTML report. Its panels show the number of live connections, their silence, the
//! directors' status and the CPU load. Each fault is shaded across all panels.

use super::labels::{fault_name, label_extent, label_rows, planned_change_rows};
use super::scale::{Linear, LogMillis};
use super::spans::{self, DirectorState, Span};
use super::svg::{Anchor, Svg, text_width};
use super::text::{duration, number};
use crate::scenario::report::Timeline;

const WIDTH: f64 = 960.0;
pub(super) const LEFT: f64 = 78.0;
pub(super) const RIGHT: f64 = 948.0;
/// The gap between a panel and the next panel's title.
const PANEL_GAP: f64 = 12.0;
/// The width of small text relative to normal text.
const SMALL_TEXT_SCALE: f64 = 0.9;
const TITLE_HEIGHT: f64 = 18.0;
const LABEL_ROW_HEIGHT: f64 = 16.0;

/// Draws the timeline as SVG.
pub fn draw(timeline: &Timeline) -> String {
    let count = timeline.stalls.max_ms.len();
    let end = timeline.from_ms + count as u64 * timeline.every_ms;
    let x = Linear::new((timeline.from_ms as f64, end as f64), (LEFT, RIGHT));
    let mut drawing = Drawing { timeline, svg: Svg::new(WIDTH), x, end, y: 4.0 };
    // The shading is drawn beneath everything else, so the total height must be computed first.
    let labels = label_rows(&timeline.faults, &x);
    let rows = labels.iter().map(|(row, _)| row + 1).max().unwrap_or(0);
    let top = drawing.y + rows as f64 * LABEL_ROW_HEIGHT;
    let bottom = drawing.bottom(top);
    drawing.draw_faults(&labels, top, bottom);
    drawing.y = top;
    drawing.alive();
    drawing.draw_silence();
    drawing.directors();
    drawing.leader();
    drawing.draw_groups();
    drawing.tables();
    drawing.planned();
    drawing.busy();
    drawing.draw_axis();
    debug_assert!((drawing.y - bottom).abs() < 0.5, "{} {bottom}", drawing.y);
    let height = drawing.y + 42.0;
    drawing.svg.height(height);
    let label = format!(
        "Timeline of {}: {} faults, {} directors",
        duration(end - timeline.from_ms),
        timeline.faults.len(),
        timeline.directors.len()
    );
    let attributes = format!(
        " data-plot=\"timeline\" data-left=\"{LEFT}\" data-right=\"{RIGHT}\" data-top=\"{top:.0}\" data-bottom=\"{bottom:.0}\""
    );
    drawing.svg.end("timeline", &label, &attributes)
}

/// Returns, as JSON, the values that the page displays when the pointer hovers over the chart.
pub fn series(timeline: &Timeline) -> serde_json::Value {
    serde_json::json!({
        "from": timeline.from_ms,
        "every": timeline.every_ms,
        "alive": timeline.alive,
        "p99": timeline.stalls.p99_ms,
        "max": timeline.stalls.max_ms,
    })
}

struct Drawing<'a> {
    timeline: &'a Timeline,
    svg: Svg,
    x: Linear,
    end: u64,
    /// The current vertical position.
    y: f64,
}

const ALIVE_PANEL_HEIGHT: f64 = 120.0;
const SILENCE_PANEL_HEIGHT: f64 = 110.0;
const DIRECTOR_ROW_HEIGHT: f64 = 20.0;
const TABLE_ROW_HEIGHT: f64 = 16.0;
const PLANNED_ROW_HEIGHT: f64 = 16.0;
const GROUPS_PANEL_HEIGHT: f64 = 46.0;
const CPU_PANEL_HEIGHT: f64 = 40.0;
/// The maximum number of rows that are drawn for directors, and also for concurrent joins, drains and undrains.
pub(super) const MAX_ROWS: usize = 16;

impl Drawing<'_> {
    fn director_row_count(&self) -> usize {
        self.timeline.directors.len().min(MAX_ROWS)
    }

    /// The vertical position at which the last panel ends.
    fn bottom(&self, top: f64) -> f64 {
        let directors = self.director_row_count() as f64;
        let panels = [
            ALIVE_PANEL_HEIGHT,
            SILENCE_PANEL_HEIGHT,
            directors * DIRECTOR_ROW_HEIGHT,
            DIRECTOR_ROW_HEIGHT,
            GROUPS_PANEL_HEIGHT,
            directors * TABLE_ROW_HEIGHT,
            self.planned_rows() as f64 * PLANNED_ROW_HEIGHT,
            CPU_PANEL_HEIGHT,
        ];
        panels.iter().fold(top, |y, height| y + PANEL_GAP + TITLE_HEIGHT + height)
    }

    /// Starts a panel by drawing its title. Returns the panel's top and bottom coordinates.
    fn start_panel(&mut self, title: &str, height: f64) -> (f64, f64) {
        let top = self.y + PANEL_GAP + TITLE_HEIGHT;
        self.svg.text("title", (LEFT, top - 6.0), Anchor::Start, title);
        self.y = top + height;
        (top, top + height)
    }

    /// Draws a colour legend, right-aligned in a panel's title row.
    fn draw_legend(&mut self, top: f64, names: &[(String, String)]) {
        let mut x = RIGHT;
        for (class, name) in names.iter().rev() {
            x -= text_width(name) * SMALL_TEXT_SCALE;
            self.svg.text("small", (x, top - 6.0), Anchor::Start, name);
            x -= 15.0;
            self.svg.rect(&format!("key {class}"), (x, top - 15.0), (10.0, 10.0), "");
            x -= 12.0;
        }
    }

    fn x_at(&self, ms: u64) -> f64 {
        self.x.at(ms as f64)
    }

    fn draw_faults(&mut self, labels: &[(usize, bool)], top: f64, bottom: f64) {
        for (index, (fault, (row, long))) in self.timeline.faults.iter().zip(labels).enumerate() {
            let (begin, done, end) =
                (self.x_at(fault.begin_ms), self.x_at(fault.done_ms), self.x_at(fault.end_ms));
            let name = fault_name(index, fault);
            let title = format!(
                "{name}\nbegan at {}, took effect after {}, restored and settled {} later",
                duration(fault.begin_ms),
                duration(fault.done_ms.saturating_sub(fault.begin_ms)),
                duration(fault.end_ms.saturating_sub(fault.done_ms)),
            );
            let height = bottom - top + 6.0;
            self.svg.rect("fault", (begin, top), ((end - begin).max(2.0), height), &title);
            self.svg.rect("fault-now", (begin, top), ((done - begin).max(2.0), height), &title);
            let text = if *long { name } else { (index + 1).to_string() };
            let (from, _) = label_extent(begin, &text);
            let y = 4.0 + *row as f64 * LABEL_ROW_HEIGHT;
            self.svg.text("fault-name", (from, y + 11.0), Anchor::Start, &text);
            self.svg.line("fault-stem", &[(begin, y + 14.0), (begin, top)]);
        }
    }

    fn alive(&mut self) {
        let (top, bottom) = self.start_panel("connections alive", ALIVE_PANEL_HEIGHT);
        let alive = &self.timeline.alive;
        let count = self.timeline.stalls.max_ms.len();
        let mut below = vec![0u64; count];
        let max = (0..count)
            .map(|i| alive.iter().map(|a| u64::from(a.count.get(i).copied().unwrap_or(0))).sum())
            .max()
            .unwrap_or(0u64);
        let y = Linear::new((0.0, (max as f64 * 1.05).max(10.0)), (bottom, top));
        self.draw_grid(&y, 4.0, &|v| number(v as u64));
        for (index, kind) in alive.iter().enumerate() {
            let above: Vec<u64> = below
                .iter()
                .enumerate()
                .map(|(i, b)| b + u64::from(kind.count.get(i).copied().unwrap_or(0)))
                .collect();
            let positions =
                |counts: &[u64]| counts.iter().map(|n| y.at(*n as f64)).collect::<Vec<f64>>();
            let mut outline = self.step_points(&positions(&above));
            outline.extend(self.step_points(&positions(&below)).into_iter().rev());
            self.svg.area(&format!("kind k{}", index % 8), &outline);
            below = above;
        }
        let names: Vec<(String, String)> = alive
            .iter()
            .enumerate()
            .map(|(i, a)| (format!("k{}", i % 8), a.cohort.clone()))
            .collect();
        self.draw_legend(top, &names);
    }

    /// Converts a series with one vertical position per sampling interval into the points of a staircase line.
    fn step_points(&self, positions: &[f64]) -> Vec<(f64, f64)> {
        let mut points = Vec::new();
        for (index, position) in positions.iter().enumerate() {
            let same = |other: Option<&f64>| other == Some(position);
            // Skip points inside a horizontal segment, because the segment's two ends are enough to draw it.
            if index > 0 && same(positions.get(index - 1)) && same(positions.get(index + 1)) {
                continue;
            }
            let from = self.timeline.from_ms + index as u64 * self.timeline.every_ms;
            points.push((self.x_at(from), *position));
            points.push((self.x_at(from + self.timeline.every_ms), *position));
        }
        points
    }

    fn draw_grid(&mut self, y: &Linear, count: f64, name: &dyn Fn(f64) -> String) {
        for tick in y.ticks(count) {
            let position = y.at(tick);
            self.svg.line("grid", &[(LEFT, position), (RIGHT, position)]);
            self.svg.text("tick", (LEFT - 6.0, position + 4.0), Anchor::End, &name(tick));
        }
    }

    fn draw_silence(&mut self) {
        let (top, bottom) =
            self.start_panel("silence beyond the expected gap", SILENCE_PANEL_HEIGHT);
        let stalls = &self.timeline.stalls;
        let max = stalls.max_ms.iter().copied().max().unwrap_or(0);
        let y = LogMillis::new(u64::from(max), (bottom, top));
        self.svg.millis(&y, LEFT, RIGHT);
        for (class, values) in [("stall-max", &stalls.max_ms), ("stall-p99", &stalls.p99_ms)] {
            let positions: Vec<f64> = values.iter().map(|ms| y.at(u64::from(*ms))).collect();
            let mut outline = vec![(LEFT, bottom)];
            outline.extend(self.step_points(&positions));
            outline.push((RIGHT, bottom));
            self.svg.area(class, &outline);
        }
        let names = [("stall-max", "maximum"), ("stall-p99", "p99 of all connections")];
        self.draw_legend(top, &names.map(|(class, name)| (class.to_owned(), name.to_owned())));
    }

    fn directors(&mut self) {
        let count = self.director_row_count();
        let (top, _) = self.start_panel("directors", count as f64 * DIRECTOR_ROW_HEIGHT);
        for (index, history) in self.timeline.directors.iter().take(count).enumerate() {
            let y = top + index as f64 * DIRECTOR_ROW_HEIGHT;
            self.name(&history.name, y, DIRECTOR_ROW_HEIGHT);
            for state in spans::state_spans(history, self.end) {
                let class = match state.value.state {
                    DirectorState::NotStarted => "unknown",
                    DirectorState::Unresponsive => "silent",
                    DirectorState::Withdrawn => "withdrawn",
                    DirectorState::Worse => "worse",
                    DirectorState::Announced => "announced",
                };
                self.draw_bar(
                    &format!("lane {class}"),
                    &state,
                    y + 1.0,
                    DIRECTOR_ROW_HEIGHT - 3.0,
                    &history.name,
                    |t| t.label.clone(),
                );
            }
        }
        let names = [
            ("lane announced", "announced"),
            ("lane worse", "lower preference"),
            ("lane withdrawn", "withdrawn"),
            ("lane silent", "no answer"),
        ];
        self.draw_legend(top, &names.map(|(class, name)| (class.to_owned(), name.to_owned())));
    }

    fn name(&mut self, name: &str, y: f64, height: f64) {
        self.svg.text("tick", (LEFT - 6.0, y + height / 2.0 + 3.5), Anchor::End, name);
    }

    /// Draws a span as a bar. The label is drawn inside the bar if there is room.
    fn draw_bar<T>(
        &mut self,
        class: &str,
        span: &Span<T>,
        y: f64,
        height: f64,
        owner: &str,
        label: impl Fn(&T) -> String,
    ) {
        let (from, until) =
            (self.x_at(span.from.max(self.timeline.from_ms)), self.x_at(span.until));
        if until <= LEFT {
            return;
        }
        let label = label(&span.value);
        let title =
            format!("{owner}: {label}\nfrom {} to {}", duration(span.from), duration(span.until));
        self.svg.rect(
            class,
            (from, y),
            ((until - from).max(1.0), height),
            title.trim_start_matches(": "),
        );
        if text_width(&label) + 10.0 < until - from {
            self.svg.text(
                &format!("inside {class}"),
                (from + 5.0, y + height / 2.0 + 3.8),
                Anchor::Start,
                &label,
            );
        }
    }

    fn index_of(&self, director: &str) -> usize {
        self.timeline.directors.iter().position(|history| history.name == director).unwrap_or(7)
    }

    fn leader(&mut self) {
        let (top, _) =
            self.start_panel("leader of the control group, and its term", DIRECTOR_ROW_HEIGHT);
        self.draw_legend(top, &[("lane silent".to_owned(), "no leader".to_owned())]);
        for leader_span in spans::leaders(&self.timeline.directors, self.end) {
            let class = match &leader_span.value {
                Some((name, _)) => format!("lane k{}", self.index_of(name) % 8),
                None => "lane silent".to_owned(),
            };
            self.draw_bar(
                &class,
                &leader_span,
                top + 1.0,
                DIRECTOR_ROW_HEIGHT - 3.0,
                "control",
                |leader| match leader {
                    Some((name, term)) => format!("{name}, term {term}"),
                    None => "no leader".to_owned(),
                },
            );
        }
    }

    fn draw_groups(&mut self) {
        let (top, bottom) = self.start_panel(
            "session groups led by each director; dashed: elections",
            GROUPS_PANEL_HEIGHT,
        );
        let leader_counts = spans::groups_led(&self.timeline.directors, self.end);
        let max =
            leader_counts.iter().map(|s| s.value.iter().sum::<u32>()).max().unwrap_or(0).max(1);
        let y = Linear::new((0.0, f64::from(max)), (bottom, top));
        self.draw_grid(&y, 2.0, &|v| format!("{v:.0}"));
        for (index, history) in self.timeline.directors.iter().enumerate() {
            for part in &leader_counts {
                let below: u32 = part.value.iter().take(index).sum();
                let group_count = part.value.get(index).copied().unwrap_or(0);
                let (from, until) =
                    (self.x_at(part.from.max(self.timeline.from_ms)), self.x_at(part.until));
                if group_count == 0 || until <= LEFT {
                    continue;
                }
                let (low, high) = (y.at(f64::from(below)), y.at(f64::from(below + group_count)));
                let title = format!(
                    "{}: leads {group_count} session groups\nfrom {} to {}",
                    history.name,
                    duration(part.from),
                    duration(part.until)
                );
                let size = ((until - from).max(0.5), low - high);
                self.svg.rect(&format!("kind k{}", index % 8), (from, high), size, &title);
            }
        }
        for at in spans::elections(&self.timeline.directors, self.end) {
            let x = self.x_at(at);
            self.svg.line("election", &[(x, top), (x, bottom)]);
        }
        let names: Vec<(String, String)> = self
            .timeline
            .directors
            .iter()
            .enumerate()
            .map(|(i, history)| (format!("k{}", i % 8), history.name.clone()))
            .collect();
        self.draw_legend(top, &names);
    }

    fn tables(&mut self) {
        let count = self.director_row_count();
        let (top, _) = self.start_panel(
            "revision of each director's forwarding tables",
            count as f64 * TABLE_ROW_HEIGHT,
        );
        let all = spans::tables(&self.timeline.directors, self.end);
        for (index, (history, spans)) in
            self.timeline.directors.iter().zip(all).take(count).enumerate()
        {
            let y = top + index as f64 * TABLE_ROW_HEIGHT;
            self.name(&history.name, y, TABLE_ROW_HEIGHT);
            for tables in spans {
                let class = match &tables.value {
                    None => "lane unknown",
                    Some(t) if t.differs => "lane differs",
                    Some(t) if t.revision % 2 == 0 => "lane even",
                    Some(_) => "lane odd",
                };
                self.draw_bar(
                    class,
                    &tables,
                    y + 1.0,
                    TABLE_ROW_HEIGHT - 2.0,
                    &history.name,
                    |tables| match tables {
                        None => "no tables known".to_owned(),
                        Some(t) if t.differs => {
                            format!(
                                "{} with hash {:x}, which differs from other directors",
                                t.revision, t.hash
                            )
                        }
                        // Show only the revision. A change in backend health starts a new span, but keeps the revision.
                        Some(t) => t.revision.to_string(),
                    },
                );
            }
        }
        let names = [("lane differs", "differs from others of the same revision")];
        self.draw_legend(top, &names.map(|(class, name)| (class.to_owned(), name.to_owned())));
    }

    fn planned_rows(&self) -> usize {
        let planned = spans::planned(&self.timeline.directors, self.end);
        planned_change_rows(&planned, &self.x).into_iter().max().map_or(1, |row| row + 1)
    }

    fn planned(&mut self) {
        let planned = spans::planned(&self.timeline.directors, self.end);
        let rows = planned_change_rows(&planned, &self.x);
        let (top, _) = self.start_panel(
            "planned changes: joins, drains and undrains",
            self.planned_rows() as f64 * PLANNED_ROW_HEIGHT,
        );
        if planned.is_empty() {
            self.svg.text("small", (LEFT + 4.0, top + 12.0), Anchor::Start, "none");
        }
        for (change, row) in planned.iter().zip(rows) {
            let y = top + row as f64 * PLANNED_ROW_HEIGHT;
            self.draw_bar(
                "lane plan",
                change,
                y + 1.0,
                PLANNED_ROW_HEIGHT - 2.0,
                "",
                String::clone,
            );
            let (from, until) = (self.x_at(change.from), self.x_at(change.until));
            // Most bars are too short for their label, so each label is drawn beside its bar.
            if text_width(&change.value) + 10.0 >= until - from {
                let (beside, anchor) = if until + 4.0 + text_width(&change.value) < RIGHT {
                    (until + 4.0, Anchor::Start)
                } else {
                    (from - 4.0, Anchor::End)
                };
                self.svg.text("small", (beside, y + 12.0), anchor, &change.value);
            }
        }
    }

    fn busy(&mut self) {
        let (top, bottom) =
            self.start_panel("CPU utilization of the host, over all processors", CPU_PANEL_HEIGHT);
        let y = Linear::new((0.0, 100.0), (bottom, top));
        self.draw_grid(&y, 2.0, &|v| format!("{v:.0} %"));
        let busy = &self.timeline.busy;
        let mut outline = Vec::new();
        for (index, percent) in busy.percent.iter().enumerate() {
            let from = busy.from_ms + index as u64 * busy.every_ms;
            if from + busy.every_ms <= self.timeline.from_ms || from >= self.end {
                continue;
            }
            let position = y.at(f64::from(*percent));
            outline.push((self.x_at(from), position));
            outline.push((self.x_at(from + busy.every_ms), position));
        }
        if let (Some(first), Some(last)) = (outline.first().copied(), outline.last().copied()) {
            outline.insert(0, (first.0, bottom));
            outline.push((last.0, bottom));
        }
        self.svg.area("busy", &outline);
    }

    fn draw_axis(&mut self) {
        let y = self.y + 6.0;
        self.svg.line("axis", &[(LEFT, y), (RIGHT, y)]);
        let seconds = |ms: u64| ms as f64 / 1000.0;
        let x = Linear::new((seconds(self.timeline.from_ms), seconds(self.end)), (LEFT, RIGHT));
        for tick in x.ticks(10.0) {
            let position = x.at(tick);
            self.svg.line("axis", &[(position, y), (position, y + 5.0)]);
            self.svg.text("tick", (position, y + 17.0), Anchor::Middle, &format!("{tick:.0}"));
        }
        self.svg.text(
            "tick",
            ((LEFT + RIGHT) / 2.0, y + 31.0),
            Anchor::Middle,
            "seconds since the run began",
        );
    }
}
