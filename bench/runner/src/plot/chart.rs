//! [`Chart`], a line chart with a legend and marked events.

use super::Axis;
use super::canvas::{Canvas, Colour, DrawResult, LINE_HEIGHT, elide_to_width, width_of};
use plotters::prelude::*;
use plotters::style::text_anchor::HPos;

/// The margins for the axis labels and to the right of the plot, in pixels.
const MARGIN_LEFT: i32 = 66;
const MARGIN_BOTTOM: i32 = 36;
const MARGIN_RIGHT: i32 = 30;
/// The maximum number of rows for event labels. If a label does not fit, only its vertical line is drawn.
const MARK_ROWS_MAX: usize = 3;
/// The width of a line's swatch in the legend, in pixels.
const SWATCH_WIDTH: i32 = 22;

/// One series of a chart.
#[derive(Clone, Debug)]
pub(crate) struct ChartSeries {
    /// The label in the legend. A series with an empty label has no legend entry.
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
    pub(crate) fn y_values(lines: &[ChartSeries]) -> impl Iterator<Item = f64> {
        lines.iter().flat_map(|line| line.points.iter().map(|point| point.1))
    }

    fn style(&self) -> ShapeStyle {
        self.colour.stroke(if self.dashed { 1 } else { 2 }, self.dashed)
    }
}

/// A line chart.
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

/// A label above the plot, with the position of its left end.
struct PlacedText<T> {
    /// What the label describes: a series, or the `x` coordinate of an event's vertical line.
    item: T,
    text: String,
    position: (i32, i32),
}

/// The layout of the legend and the event labels above a plot.
struct HeaderLayout<'a> {
    legend: Vec<PlacedText<&'a ChartSeries>>,
    /// The event labels, each with the `x` coordinate of its vertical line.
    marks: Vec<PlacedText<i32>>,
    /// The upper edge of the plot.
    bottom: i32,
}

/// Stacks charts vertically in one SVG document that is `width` pixels wide. The `caption` below them may be empty.
pub(crate) fn stack(width: i32, charts: &[Chart], caption: &str) -> String {
    let mut headers = Vec::new();
    let mut top = 0;
    for chart in charts {
        let header = chart.layout_header(width, top);
        let bottom = header.bottom + chart.height + MARGIN_BOTTOM;
        headers.push((top, header));
        top = bottom;
    }
    let title = charts.iter().map(|chart| chart.title.as_str()).collect::<Vec<_>>().join("; ");
    let caption_lines = wrap_at_commas(caption, width);
    Canvas::svg(&title, (width, top + LINE_HEIGHT * caption_lines.len() as i32), |canvas| {
        for (row, line) in caption_lines.iter().enumerate() {
            let y = top + LINE_HEIGHT * row as i32 + LINE_HEIGHT / 2;
            canvas.text(&elide_to_width(line.trim_end(), width), (0, y), HPos::Left, Colour::GREY)?;
        }
        charts
            .iter()
            .zip(&headers)
            .try_for_each(|(chart, (top, header))| chart.draw(canvas, width, *top, header))
    })
}

/// Breaks `text` after commas into lines of at most `width` pixels. A part without a comma may exceed that width.
fn wrap_at_commas(text: &str, width: i32) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for part in text.split_inclusive(", ") {
        match lines.last_mut() {
            Some(line) if width_of(line) + width_of(part) <= width => line.push_str(part),
            _ => lines.push(part.to_owned()),
        }
    }
    lines
}

impl Chart {
    fn layout_header(&self, width: i32, top: i32) -> HeaderLayout<'_> {
        // The legend starts to the right of the title, whose bold font gets 10 % more width. If the legend does not fit
        // there, it starts on the next row.
        let mut legend = Vec::new();
        let mut x = width_of(&self.title) * 11 / 10 + 24;
        let mut y = top + LINE_HEIGHT / 2;
        let labelled_lines = || self.lines.iter().filter(|line| !line.label.is_empty());
        let entry_width = |text: &str| SWATCH_WIDTH + width_of(text) + 14;
        if x + labelled_lines().map(|line| entry_width(&line.label)).sum::<i32>() > width
            && labelled_lines().next().is_some()
        {
            (x, y) = (0, y + LINE_HEIGHT);
        }
        for line in labelled_lines() {
            let text = elide_to_width(&line.label, width - 2 * SWATCH_WIDTH);
            if x > 0 && x + entry_width(&text) > width {
                (x, y) = (0, y + LINE_HEIGHT);
            }
            let position = (x, y);
            x += entry_width(&text);
            legend.push(PlacedText { item: line, text, position });
        }

        // Each label takes the first row that is free at its horizontal position.
        let mut marks = Vec::new();
        let mut row_ends = Vec::new();
        for (position, label) in self.marks.iter().filter(|(_, label)| !label.is_empty()) {
            let line_x = self.pixel_x(*position, width);
            let text = elide_to_width(label, width / 2 - 10);
            // The label goes 5 pixels to the right of its vertical line, or to the left if it would not fit there.
            let left =
                if line_x + 5 + width_of(&text) <= width { line_x + 5 } else { line_x - 5 - width_of(&text) };
            let row = row_ends.iter().position(|end| *end < left.min(line_x)).unwrap_or(row_ends.len());
            if row < MARK_ROWS_MAX {
                row_ends.resize(row_ends.len().max(row + 1), 0);
                row_ends[row] = line_x.max(left + width_of(&text)) + 4;
                marks.push(PlacedText {
                    item: line_x,
                    text,
                    position: (left, y + LINE_HEIGHT * (row as i32 + 1)),
                });
            }
        }
        HeaderLayout { legend, marks, bottom: y + LINE_HEIGHT * (row_ends.len() as i32 + 1) + 2 }
    }

    /// The horizontal position of a value in the document.
    fn pixel_x(&self, x: f64, width: i32) -> i32 {
        MARGIN_LEFT
            + (self.x.relative_position(x) * f64::from(width - MARGIN_LEFT - MARGIN_RIGHT - 1)).round() as i32
    }

    fn draw(&self, canvas: &Canvas<'_>, width: i32, top: i32, header: &HeaderLayout<'_>) -> DrawResult {
        canvas.heading(&elide_to_width(&self.title, width), (0, top + LINE_HEIGHT / 2))?;
        for PlacedText { item: line, text, position: (x, y) } in &header.legend {
            canvas.line(&[(*x, *y), (x + SWATCH_WIDTH - 6, *y)], line.style())?;
            canvas.text(text, (x + SWATCH_WIDTH, *y), HPos::Left, Colour::GREY)?;
        }

        let area =
            canvas.0.clone().shrink((0, header.bottom), (width - MARGIN_RIGHT, self.height + MARGIN_BOTTOM));
        let mut plot = ChartBuilder::on(&area)
            .x_label_area_size(MARGIN_BOTTOM)
            .y_label_area_size(MARGIN_LEFT)
            .build_cartesian_2d(self.x.clone(), self.y.clone())?;
        plot.configure_mesh()
            .x_labels(width as usize / 56)
            .y_labels(self.height as usize / 22 + 1)
            .bold_line_style(Colour::GREY.fill(0.2))
            .axis_style(TRANSPARENT)
            .set_all_tick_mark_size(4)
            .label_style(Colour::GREY.font(FontStyle::Normal))
            .draw()?;

        let plot_bottom = header.bottom + self.height;
        for (at, _) in &self.marks {
            let x = self.pixel_x(*at, width);
            let label = header.marks.iter().find(|label| label.item == x);
            let line_top = label.map_or(header.bottom, |label| label.position.1 - LINE_HEIGHT / 3);
            canvas.line(&[(x, line_top), (x, plot_bottom)], Colour::RED.stroke(1, true))?;
        }
        for PlacedText { item: line_x, text, position: (left, y) } in &header.marks {
            let (x, anchor) = if left > line_x { (*left, HPos::Left) } else { (line_x - 5, HPos::Right) };
            canvas.text(text, (x, *y), anchor, Colour::RED)?;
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
                    canvas.line(&simplify_path(&pixels), line.style())?;
                }
            }
        }
        Ok(())
    }
}

/// Drops the interior points of horizontal stretches, because they do not change the picture.
fn simplify_path(pixels: &[(i32, i32)]) -> Vec<(i32, i32)> {
    let is_interior =
        |i: usize| i > 0 && pixels.get(i - 1..=i + 1).is_some_and(|p| p[0].1 == p[1].1 && p[1].1 == p[2].1);
    (0..pixels.len()).filter(|i| !is_interior(*i)).map(|i| pixels[i]).collect()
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
    fn points_and_marks_are_positioned_and_gaps_stay_open() {
        let points = [(0.0, 0.0), (1.0, 0.0), (2.0, 0.0), (5.0, 5.0), (6.0, f64::NAN), (10.0, 10.0)];
        let svg = stack(MARGIN_LEFT + 101 + MARGIN_RIGHT, &[chart(&points, &[(5.0, "")])], "");
        assert!(svg.contains(r#"points="66,130 86,130 116,80""#), "{svg}");
        assert!(svg.contains(r#"<circle cx="166" cy="30""#), "{svg}");
        assert!(svg.contains(r#"points="116,30 116,131""#), "{svg}");
    }

    #[test]
    fn long_caption_is_wrapped() {
        let caption = "append, 3 nodes, 16 writers";
        assert_eq!(wrap_at_commas(caption, width_of(caption)), [caption]);
        assert_eq!(wrap_at_commas(caption, width_of(caption) - 1), ["append, 3 nodes, ", "16 writers"]);
    }

    #[test]
    fn mark_labels_do_not_overlap() {
        let marks = [1.0, 1.1, 1.2, 1.3, 6.0, 10.0].map(|at| (at, "leader killed"));
        let chart = chart(&[], &marks);
        let header = chart.layout_header(900, 0);
        let rows: Vec<i32> = header.marks.iter().map(|label| label.position.1 / LINE_HEIGHT).collect();
        assert_eq!(rows, [1, 2, 3, 1, 1], "the fourth label does not fit");
        assert!(header.marks.iter().all(|label| label.position.0 + width_of(&label.text) <= 900));
    }
}
