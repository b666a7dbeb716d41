//! Draws the recent rates as SVG graphs. The labels are HTML, so that a graph can be stretched to any width.

use std::time::Instant;

use maud::{Html, html};

use crate::console::view::{
    BITS_IN, BITS_OUT, ERRORS, FAILED, MEAN_MS, OPENED, Point, REQUESTS, SESSIONS, View, WINDOW,
};
use crate::describe::number_text;
use crate::operations::rates::Numbers;

const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 100.0;

/// The number of colours for series in the style sheet.
const COLOURS: usize = 6;

/// The CSS class with the colour of a series.
pub fn colour(index: usize) -> String {
    format!("c{}", index % COLOURS)
}

struct Series {
    label: String,
    class: String,
    /// One value for each point of the history.
    values: Vec<Option<f64>>,
}

impl Series {
    fn of(view: &View, label: &str, class: &str, value: impl Fn(&Point) -> Option<f64>) -> Series {
        let values = view.history.iter().map(|point| value(point)).collect();
        Series { label: label.to_owned(), class: class.to_owned(), values }
    }
}

/// A graph of the sessions of each director. The series are stacked, so the top edge shows the total, which a failover
/// does not change.
pub fn sessions_by_director(view: &View) -> Html {
    let nodes = view.cluster().into_iter().flat_map(|cluster| &cluster.nodes);
    let series = nodes.enumerate().map(|(index, node)| {
        let value = |point: &Point| match point.directors.get(&node.name) {
            Some(numbers) => numbers[SESSIONS],
            None => (!point.directors.is_empty()).then_some(0.0),
        };
        Series::of(view, &node.name, &colour(index), value)
    });
    draw(view, "Sessions by director", &series.collect::<Vec<_>>(), true)
}

/// Draws the graphs of sessions, connections and throughput. `select` extracts the values from each point of the
/// history.
pub fn traffic(view: &View, sessions: Option<Html>, select: &dyn Fn(&Point) -> Numbers) -> Html {
    let series = |label, class, index| Series::of(view, label, class, |point| select(point)[index]);
    html! {
        #graphs {
            (sessions.unwrap_or_else(|| draw(view, "Sessions", &[series("open", "c0", SESSIONS)], false)))
            (draw(
                view,
                "Connections per second",
                &[series("new", "c0", OPENED), series("failed", "bad", FAILED)],
                false,
            ))
            (draw(view, "Throughput in bit/s", &[series("out", "c0", BITS_OUT), series("in", "c1", BITS_IN)], false))
        }
    }
}

/// Draws the graphs of requests, errors and response times. `select` extracts the values from each point of the history.
pub fn requests(view: &View, select: &dyn Fn(&Point) -> Numbers) -> Html {
    let graph = |title, label, class, index: usize| {
        draw(view, title, &[Series::of(view, label, class, |point| select(point)[index])], false)
    };
    html! {
        #graphs {
            (graph("Requests per second", "all", "c0", REQUESTS))
            (graph("Errors per second", "5xx", "bad", ERRORS))
            (graph("Response time in ms", "mean", "c1", MEAN_MS))
        }
    }
}

/// Returns the top of the vertical axis: `highest` rounded up to 2, 4, 6, 8 or 10 times a power of ten.
fn scale(highest: f64) -> f64 {
    let magnitude = 10_f64.powf(highest.max(2.0).log10().floor());
    let steps = [2.0, 4.0, 6.0, 8.0, 10.0].map(|step| step * magnitude);
    steps.into_iter().find(|step| *step >= highest).unwrap_or(highest)
}

fn draw(view: &View, title: &str, series: &[Series], is_stacked: bool) -> Html {
    let end = view.history.back().map_or_else(Instant::now, |point| point.at);
    // Shorten the time axis while the history is shorter than `WINDOW`, so that the graph is not mostly empty.
    let known = view.history.front().map_or(0, |point| (end - point.at).as_secs() + 1);
    let seconds = known.next_multiple_of(30).clamp(30, WINDOW.as_secs());
    let x = |index: usize| {
        WIDTH * (1.0 - (end - view.history[index].at).as_secs_f64() / seconds as f64)
    };
    let mut floor = vec![0.0; view.history.len()];
    // For each series and point, the lower and the upper edge of the area.
    let mut bands: Vec<Vec<Option<(usize, f64, f64)>>> = Vec::new();
    for one in series {
        let edges = one.values.iter().zip(&mut floor).enumerate().map(|(index, (value, floor))| {
            let (low, high) = (*floor, *floor + (*value)?);
            *floor = if is_stacked { high } else { 0.0 };
            Some((index, low, high))
        });
        bands.push(edges.collect());
    }
    let top = scale(bands.iter().flatten().flatten().map(|(_, _, high)| *high).fold(0.0, f64::max));
    let at =
        |index: usize, value: f64| format!("{:.1},{:.1} ", x(index), HEIGHT * (1.0 - value / top));
    html! {
        figure.card.graph {
            figcaption {
                h2 { (title) }
                ul.legend {
                    @for one in series {
                        li.(one.class) { (one.label) " " b { (number_text(one.values.last().copied().flatten())) } }
                    }
                }
            }
            .plot {
                .axis aria-hidden="true" {
                    @for value in [top, top / 2.0, 0.0] { span { (number_text(Some(value)).replace(".0", "")) } }
                }
                svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img"
                    aria-label=(title) .stacked[is_stacked] {
                    path.grid d={ "M0 0H" (WIDTH) "M0 " (HEIGHT / 2.0) "H" (WIDTH) "M0 " (HEIGHT) "H" (WIDTH) } {}
                    @for (one, band) in series.iter().zip(&bands).rev() {
                        g.(one.class) {
                            @for run in band.split(Option::is_none)
                                .filter(|run| run.iter().flatten().any(|(_, low, high)| high > low))
                            {
                                @let upper: String =
                                    run.iter().flatten().map(|(index, _, high)| at(*index, *high)).collect();
                                @let lower: String =
                                    run.iter().flatten().rev().map(|(index, low, _)| at(*index, *low)).collect();
                                polygon points={ (upper) (lower) } {}
                                @if !is_stacked { polyline points=(upper) {} }
                            }
                        }
                    }
                }
                .times aria-hidden="true" { span { (seconds) " s ago" } span { "now" } }
            }
        }
    }
}
