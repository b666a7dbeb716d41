//! A minimal SVG writer. It emits only coordinates and CSS classes, and the page's style sheet defines the appearance.

use std::fmt::Write as _;

use super::scale::LogMillis;
use super::text::escape;

/// An SVG drawing under construction.
pub struct Svg {
    width: f64,
    height: f64,
    body: String,
}

/// The alignment of a text relative to its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Anchor {
    /// The text starts at the position.
    Start,
    /// The text is centred on the position.
    Middle,
    /// The text ends at the position.
    End,
}

/// Estimates the width of a text at the style sheet's font size, so that callers can check whether the text fits.
pub fn text_width(text: &str) -> f64 {
    text.chars().count() as f64 * 6.9
}

impl Svg {
    /// An empty drawing.
    pub fn new(width: f64) -> Svg {
        Svg { width, height: 0.0, body: String::new() }
    }

    /// Sets the height of the drawing.
    pub fn height(&mut self, height: f64) {
        self.height = height;
    }

    /// Draws a rectangle. A non-empty `title` is shown as a tooltip.
    pub fn rect(&mut self, class: &str, from: (f64, f64), size: (f64, f64), title: &str) {
        let ((x, y), (w, h)) = (from, size);
        write!(
            self.body,
            "<rect class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{:.1}\"",
            w.max(0.0),
            h.max(0.0)
        )
        .ok();
        self.close("rect", title);
    }

    /// Draws a line through `points`.
    pub fn line(&mut self, class: &str, points: &[(f64, f64)]) {
        self.path(class, points, "");
    }

    /// Draws the polygon that `points` enclose.
    pub fn area(&mut self, class: &str, points: &[(f64, f64)]) {
        self.path(class, points, "Z");
    }

    fn path(&mut self, class: &str, points: &[(f64, f64)], end: &str) {
        let Some(((x, y), rest)) = points.split_first() else { return };
        write!(self.body, "<path class=\"{class}\" d=\"M{x:.1} {y:.1}").ok();
        let mut last = (*x, *y);
        for (x, y) in rest {
            // Horizontal and vertical segments have a shorter notation.
            if (y - last.1).abs() < 0.05 {
                write!(self.body, "H{x:.1}").ok();
            } else if (x - last.0).abs() < 0.05 {
                write!(self.body, "V{y:.1}").ok();
            } else {
                write!(self.body, "L{x:.1} {y:.1}").ok();
            }
            last = (*x, *y);
        }
        write!(self.body, "{end}\"/>").ok();
    }

    /// Draws a text.
    pub fn text(&mut self, class: &str, at: (f64, f64), anchor: Anchor, text: &str) {
        let (x, y) = at;
        let anchor = match anchor {
            Anchor::Start => "start",
            Anchor::Middle => "middle",
            Anchor::End => "end",
        };
        let text = escape(text);
        write!(
            self.body,
            "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>"
        )
        .ok();
    }

    /// Draws the grid lines and labels of a millisecond scale.
    pub fn millis(&mut self, scale: &LogMillis, left: f64, right: f64) {
        let mut last = f64::INFINITY;
        for (ms, name) in scale.ticks() {
            let position = scale.at(ms);
            self.line("grid", &[(left, position), (right, position)]);
            // Skip a label that would overlap the previous label. That can happen because the scale's lower end is
            // close to the first power of ten.
            if last - position > 14.0 {
                self.text("tick", (left - 6.0, position + 4.0), Anchor::End, &name);
                last = position;
            }
        }
    }

    fn close(&mut self, name: &str, title: &str) {
        if title.is_empty() {
            self.body.push_str("/>");
        } else {
            write!(self.body, "><title>{}</title></{name}>", escape(title)).ok();
        }
    }

    /// Finishes the drawing. `label` is its description for screen readers.
    pub fn end(self, class: &str, label: &str, attributes: &str) -> String {
        format!(
            "<svg class=\"plot {class}\" viewBox=\"0 0 {:.0} {:.0}\" role=\"img\" aria-label=\"{}\"{attributes}>{}</svg>\n",
            self.width,
            self.height,
            escape(label),
            self.body
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_and_titles_are_escaped() {
        let mut svg = Svg::new(100.0);
        svg.height(50.0);
        svg.text("t", (1.0, 2.0), Anchor::End, "<d1>");
        svg.rect("r", (0.0, 0.0), (5.0, -1.0), "a & b");
        let text = svg.end("x", "\"quoted\"", "");
        for part in
            ["&lt;d1&gt;", "<title>a &amp; b</title>", "height=\"0.0\"", "&quot;quoted&quot;"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn paths_use_shortest_notation() {
        let mut svg = Svg::new(100.0);
        svg.line("l", &[(0.0, 0.0), (5.0, 0.0), (5.0, 7.0), (6.0, 8.0)]);
        svg.line("l", &[]);
        assert_eq!(svg.body, "<path class=\"l\" d=\"M0.0 0.0H5.0V7.0L6.0 8.0\"/>");
    }
}
