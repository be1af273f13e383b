//! [`Chart`]: lines over two axes, with a legend and marked events.

use super::Axis;
use super::canvas::{Canvas, Colour, DrawResult, LINE, fitted, width_of};
use plotters::prelude::*;
use plotters::style::text_anchor::HPos;

/// The room for the labels of the axes, and to the right of the plot, in pixels.
const LEFT: i32 = 66;
const BELOW: i32 = 36;
const RIGHT: i32 = 30;
/// The most rows of labels of marks. A mark whose label finds no room keeps its line.
const MARK_ROWS_MAX: usize = 3;
/// The width of the sample of a line in the legend.
const SAMPLE: i32 = 22;

/// One series of a chart.
#[derive(Clone, Debug)]
pub(crate) struct ChartSeries {
    /// The entry in the legend. An empty label has none.
    pub(crate) label: String,
    pub(crate) colour: Colour,
    pub(crate) dashed: bool,
    /// Whether each point has a dot.
    pub(crate) dots: bool,
    /// The points, from left to right. A point whose `y` is NaN is a gap.
    pub(crate) points: Vec<(f64, f64)>,
}

impl ChartSeries {
    /// A solid line without dots.
    pub(crate) fn new(
        label: &str,
        colour: Colour,
        points: impl IntoIterator<Item = (f64, f64)>,
    ) -> ChartSeries {
        ChartSeries {
            label: label.to_owned(),
            colour,
            dashed: false,
            dots: false,
            points: Vec::from_iter(points),
        }
    }

    /// A dashed grey line across the chart, at the height `y`.
    pub(crate) fn reference(label: &str, y: f64) -> ChartSeries {
        ChartSeries { dashed: true, ..ChartSeries::new(label, Colour::GREY, [(0.0, y), (f64::MAX, y)]) }
    }

    /// Returns the `y` of all points of `lines`.
    pub(crate) fn heights(lines: &[ChartSeries]) -> impl Iterator<Item = f64> {
        lines.iter().flat_map(|line| line.points.iter().map(|point| point.1))
    }

    fn style(&self) -> ShapeStyle {
        self.colour.stroke(if self.dashed { 1 } else { 2 }, self.dashed)
    }
}

/// Lines over two axes.
#[derive(Clone, Debug)]
pub(crate) struct Chart {
    pub(crate) title: String,
    /// The height of the plot itself, in pixels.
    pub(crate) height: i32,
    pub(crate) x: Axis,
    pub(crate) y: Axis,
    pub(crate) lines: Vec<ChartSeries>,
    /// Events: a position on `x`, and a label that may be empty.
    pub(crate) marks: Vec<(f64, String)>,
}

/// A text above the plot, and the left end of its place.
struct PlacedText<T> {
    item: T,
    text: String,
    at: (i32, i32),
}

/// The places of everything above a plot.
struct Head<'a> {
    legend: Vec<PlacedText<&'a ChartSeries>>,
    /// The labels of marks, each with the `x` of its line.
    marks: Vec<PlacedText<i32>>,
    /// The upper edge of the plot.
    bottom: i32,
}

/// Draws charts below each other, as one SVG document that is `width` pixels wide.
pub(crate) fn stack(width: i32, charts: &[Chart]) -> String {
    let (mut heads, mut top) = (Vec::new(), 0);
    for chart in charts {
        let head = chart.head(width, top);
        let bottom = head.bottom + chart.height + BELOW;
        heads.push((top, head));
        top = bottom;
    }
    let title = charts.iter().map(|chart| chart.title.as_str()).collect::<Vec<_>>().join("; ");
    Canvas::svg(&title, (width, top), |canvas| {
        charts.iter().zip(&heads).try_for_each(|(chart, (top, head))| chart.draw(canvas, width, *top, head))
    })
}

impl Chart {
    fn head(&self, width: i32, top: i32) -> Head<'_> {
        let (mut legend, mut x, mut y) = (Vec::new(), width_of(&self.title) * 11 / 10 + 24, top + LINE / 2);
        let labelled = || self.lines.iter().filter(|line| !line.label.is_empty());
        let room = |text: &str| SAMPLE + width_of(text) + 14;
        if x + labelled().map(|line| room(&line.label)).sum::<i32>() > width && labelled().next().is_some() {
            (x, y) = (0, y + LINE);
        }
        for line in labelled() {
            let text = fitted(&line.label, width - 2 * SAMPLE);
            if x > 0 && x + room(&text) > width {
                (x, y) = (0, y + LINE);
            }
            let at = (x, y);
            x += room(&text);
            legend.push(PlacedText { item: line, text, at });
        }

        // Each label takes the first row that is free at its place.
        let (mut marks, mut ends) = (Vec::new(), Vec::new());
        for (at, label) in self.marks.iter().filter(|(_, label)| !label.is_empty()) {
            let (line, text) = (self.pixel(*at, width), fitted(label, width / 2 - 10));
            let left =
                if line + 5 + width_of(&text) <= width { line + 5 } else { line - 5 - width_of(&text) };
            let row = ends.iter().position(|end| *end < left.min(line)).unwrap_or(ends.len());
            if row < MARK_ROWS_MAX {
                ends.resize(ends.len().max(row + 1), 0);
                ends[row] = line.max(left + width_of(&text)) + 4;
                marks.push(PlacedText { item: line, text, at: (left, y + LINE * (row as i32 + 1)) });
            }
        }
        Head { legend, marks, bottom: y + LINE * (ends.len() as i32 + 1) + 2 }
    }

    /// The horizontal position of a value in the document.
    fn pixel(&self, x: f64, width: i32) -> i32 {
        LEFT + (self.x.share(x) * f64::from(width - LEFT - RIGHT - 1)).round() as i32
    }

    fn draw(&self, canvas: &Canvas<'_>, width: i32, top: i32, head: &Head<'_>) -> DrawResult {
        canvas.heading(&fitted(&self.title, width), (0, top + LINE / 2))?;
        for PlacedText { item: line, text, at: (x, y) } in &head.legend {
            canvas.line(&[(*x, *y), (x + SAMPLE - 6, *y)], line.style())?;
            canvas.text(text, (x + SAMPLE, *y), HPos::Left, Colour::GREY)?;
        }

        let area = canvas.0.clone().shrink((0, head.bottom), (width - RIGHT, self.height + BELOW));
        let mut plot = ChartBuilder::on(&area)
            .x_label_area_size(BELOW)
            .y_label_area_size(LEFT)
            .build_cartesian_2d(self.x.clone(), self.y.clone())?;
        plot.configure_mesh()
            .x_labels(width as usize / 56)
            .y_labels(self.height as usize / 22 + 1)
            .bold_line_style(Colour::GREY.fill(0.2))
            .axis_style(TRANSPARENT)
            .set_all_tick_mark_size(4)
            .label_style(Colour::GREY.font(FontStyle::Normal))
            .draw()?;

        let foot = head.bottom + self.height;
        for (at, _) in &self.marks {
            let x = self.pixel(*at, width);
            let label = head.marks.iter().find(|label| label.item == x);
            let from = label.map_or(head.bottom, |label| label.at.1 - LINE / 3);
            canvas.line(&[(x, from), (x, foot)], Colour::RED.stroke(1, true))?;
        }
        for PlacedText { item: line, text, at: (left, y) } in &head.marks {
            let (x, side) = if left > line { (*left, HPos::Left) } else { (line - 5, HPos::Right) };
            canvas.text(text, (x, *y), side, Colour::RED)?;
        }

        // The first line is drawn last, so that no other hides it.
        for line in self.lines.iter().rev() {
            for part in line.points.split(|point| point.1.is_nan()).filter(|part| !part.is_empty()) {
                let pixels: Vec<_> = part.iter().map(|point| plot.backend_coord(point)).collect();
                if line.dots || pixels.len() == 1 {
                    pixels
                        .iter()
                        .try_for_each(|at| canvas.0.draw(&Circle::new(*at, 3, line.colour.fill(1.0))))?;
                }
                if pixels.len() > 1 {
                    canvas.line(&corners(&pixels), line.style())?;
                }
            }
        }
        Ok(())
    }
}

/// Drops the points inside horizontal stretches. They do not change the picture.
fn corners(pixels: &[(i32, i32)]) -> Vec<(i32, i32)> {
    let is_inside = |at: usize| {
        at > 0 && pixels.get(at - 1..=at + 1).is_some_and(|p| p[0].1 == p[1].1 && p[1].1 == p[2].1)
    };
    (0..pixels.len()).filter(|at| !is_inside(*at)).map(|at| pixels[at]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plot::Unit;

    fn chart(points: &[(f64, f64)], marks: &[(f64, &str)]) -> Chart {
        Chart {
            title: "rate".into(),
            height: 101,
            x: Axis::time(10.0, 10),
            y: Axis::from_zero(Unit::Count, [9.0]),
            lines: vec![ChartSeries::new("", Colour::nth(0), points.iter().copied())],
            marks: marks.iter().map(|(at, label)| (*at, (*label).to_owned())).collect(),
        }
    }

    #[test]
    fn points_and_marks_stand_at_their_values_and_a_gap_is_not_bridged() {
        let points = [(0.0, 0.0), (1.0, 0.0), (2.0, 0.0), (5.0, 5.0), (6.0, f64::NAN), (10.0, 10.0)];
        let svg = stack(LEFT + 101 + RIGHT, &[chart(&points, &[(5.0, "")])]);
        assert!(svg.contains(r#"points="66,130 86,130 116,80""#), "{svg}");
        assert!(svg.contains(r#"<circle cx="166" cy="30""#), "{svg}");
        assert!(svg.contains(r#"points="116,30 116,131""#), "{svg}");
    }

    #[test]
    fn labels_of_marks_do_not_cover_each_other() {
        let marks = [1.0, 1.1, 1.2, 1.3, 6.0, 10.0].map(|at| (at, "leader killed"));
        let chart = chart(&[], &marks);
        let head = chart.head(900, 0);
        let rows: Vec<i32> = head.marks.iter().map(|label| label.at.1 / LINE).collect();
        assert_eq!(rows, [1, 2, 3, 1, 1], "the fourth has no room");
        assert!(head.marks.iter().all(|label| label.at.0 + width_of(&label.text) <= 900));
    }
}
