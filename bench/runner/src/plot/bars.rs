//! [`Bars`], a horizontal bar chart that compares systems. Each bar shows the median of the rounds, and its whisker
//! shows their range.

use super::Unit;
use super::canvas::{Canvas, Colour, DrawResult, LINE_HEIGHT, elide_to_width, width_of};
use crate::report::Spread;
use plotters::prelude::*;
use plotters::style::text_anchor::HPos;

/// The height of a row, in pixels.
const ROW_HEIGHT: i32 = 21;
/// The width of the value label in front of a bar, and the gap between two columns, in pixels.
const VALUE_WIDTH: i32 = 78;
const GAP: i32 = 12;

/// One metric, with a bar in each row.
pub(crate) struct Column {
    pub(crate) title: String,
    /// A short hint that is shown below the title.
    pub(crate) hint: &'static str,
    pub(crate) unit: Unit,
}

/// One row of the chart: a system and its metrics, in column order.
pub(crate) struct Bar {
    pub(crate) label: String,
    pub(crate) colour: Colour,
    pub(crate) metrics: Vec<Option<Spread>>,
}

impl Bar {
    /// The height in pixels. A label that does not fit in front of the bars gets a line of its own above them.
    fn height(&self, label_width: i32) -> i32 {
        if width_of(&self.label) + GAP > label_width { 2 * ROW_HEIGHT } else { ROW_HEIGHT }
    }
}

/// A table of bars. Each column of each group has its own linear scale, which starts at 0.
pub(crate) struct Bars {
    /// The caption below the chart.
    pub(crate) caption: String,
    pub(crate) columns: Vec<Column>,
    /// The groups of rows, each with a heading that may be empty.
    pub(crate) groups: Vec<(String, Vec<Bar>)>,
}

impl Bars {
    /// Draws an SVG document that is `width` pixels wide.
    pub(crate) fn svg(&self, width: i32) -> String {
        let labels = self.groups.iter().flat_map(|(_, bars)| bars.iter().map(|bar| &bar.label));
        let label_widths = labels.map(|text| width_of(text)).filter(|label_width| *label_width <= width / 4);
        let label_width = label_widths.max().unwrap_or(0) + GAP;
        let column_width = (width - label_width) / self.columns.len().max(1) as i32;
        let height_of = |(heading, bars): &(String, Vec<Bar>)| {
            let bars_height: i32 = bars.iter().map(|bar| bar.height(label_width)).sum();
            bars_height + ROW_HEIGHT * i32::from(!heading.is_empty()) + 8
        };
        let height = 3 * LINE_HEIGHT + 8 + self.groups.iter().map(height_of).sum::<i32>();
        Canvas::svg(&self.caption, (width, height), |canvas| {
            for (column, x) in
                self.columns.iter().zip((label_width + VALUE_WIDTH..).step_by(column_width as usize))
            {
                canvas.heading(
                    &elide_to_width(&column.title, column_width - VALUE_WIDTH),
                    (x, LINE_HEIGHT / 2),
                )?;
                canvas.text(column.hint, (x, LINE_HEIGHT * 3 / 2 - 2), HPos::Left, Colour::GREY)?;
            }
            let mut top = 2 * LINE_HEIGHT + 6;
            for group in &self.groups {
                let (heading, bars) = group;
                canvas.line(&[(0, top - 4), (width, top - 4)], Colour::GREY.fill(0.25))?;
                canvas.heading(&elide_to_width(heading, width), (0, top + ROW_HEIGHT / 2))?;
                let first_row_y = top + ROW_HEIGHT / 2 + if heading.is_empty() { 0 } else { ROW_HEIGHT };
                self.draw_group(canvas, bars, (label_width, first_row_y), column_width)?;
                top += height_of(group);
            }
            canvas.text(
                &elide_to_width(&self.caption, width),
                (0, top + LINE_HEIGHT / 2),
                HPos::Left,
                Colour::GREY,
            )
        })
    }

    fn draw_group(
        &self,
        canvas: &Canvas<'_>,
        bars: &[Bar],
        (label_width, first_row_y): (i32, i32),
        column_width: i32,
    ) -> DrawResult {
        let rows = || {
            bars.iter().scan(first_row_y - ROW_HEIGHT, |y, bar| {
                *y += bar.height(label_width);
                Some((bar, *y))
            })
        };
        for (bar, y) in rows() {
            let label = elide_to_width(&bar.label, label_width + column_width * self.columns.len() as i32);
            canvas.text(&label, (0, y + ROW_HEIGHT - bar.height(label_width)), HPos::Left, Colour::GREY)?;
        }
        for ((column_index, column), x) in
            self.columns.iter().enumerate().zip((label_width + VALUE_WIDTH..).step_by(column_width as usize))
        {
            let spreads = || rows().filter_map(|(bar, y)| Some((bar.colour, bar.metrics[column_index]?, y)));
            let scale_max = scale_end(&Vec::from_iter(spreads().map(|(_, spread, _)| spread)));
            let pixel = |value: f64| {
                x + ((value / scale_max).clamp(0.0, 1.0) * f64::from(column_width - VALUE_WIDTH - GAP))
                    .round() as i32
            };
            for (colour, Spread { min, median, max }, y) in spreads() {
                canvas.0.draw(&Rectangle::new(
                    [(x, y - 7), (pixel(median).max(x + 1), y + 7)],
                    colour.fill(0.55),
                ))?;
                let min_x = pixel(min);
                let max_x = pixel(max);
                if max_x > min_x {
                    let cap = if max > scale_max {
                        [(max_x - 4, y - 3), (max_x, y), (max_x - 4, y + 3)].to_vec()
                    } else {
                        vec![(max_x, y - 3), (max_x, y + 3)]
                    };
                    let whisker =
                        [vec![(min_x, y - 3), (min_x, y + 3), (min_x, y), (max_x, y)], cap].concat();
                    canvas.line(&whisker, colour.stroke(2, false))?;
                }
                canvas.text(&column.unit.format(median), (x - 7, y), HPos::Right, Colour::GREY)?;
            }
        }
        Ok(())
    }
}

/// Returns the upper end of a column's scale. It is capped so that one outlier does not flatten all bars, and the
/// outlier's whisker then ends in an arrow.
fn scale_end(spreads: &[Spread]) -> f64 {
    let highest =
        |value_of: fn(&Spread) -> f64| spreads.iter().map(value_of).fold(f64::MIN_POSITIVE, f64::max);
    highest(|spread| spread.max).min(2.0 * highest(|spread| spread.median))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_label_is_shown_in_full_above_its_bar() {
        let label = "3 readers, level linearizable, scan 16MiB";
        let bar = Bar { label: label.into(), colour: Colour::nth(0), metrics: vec![Spread::of(&[1.0])] };
        let columns = vec![Column { title: "rate".into(), hint: "", unit: Unit::Count }];
        let svg = Bars { caption: String::new(), columns, groups: vec![(String::new(), vec![bar])] }.svg(400);
        assert!(svg.contains(label) && svg.contains("<rect x=\"90\" y=\"68\""), "{svg}");
    }

    #[test]
    fn bars_start_at_zero_and_whiskers_show_range() {
        let bar = |rounds: &[f64]| Bar {
            label: String::new(),
            colour: Colour::nth(0),
            metrics: vec![Spread::of(rounds)],
        };
        let bars = Bars {
            caption: String::new(),
            columns: vec![Column { title: "rate".into(), hint: "", unit: Unit::Count }],
            groups: vec![(
                String::new(),
                vec![bar(&[10.0, 20.0, 30.0]), bar(&[50.0, 50.0, 9000.0]), bar(&[])],
            )],
        };
        // The bars start at x = 90, and 300 pixels cover the scale from 0 to 100.
        let svg = bars.svg(GAP + VALUE_WIDTH + 300 + GAP);
        let widths: Vec<_> = svg
            .lines()
            .filter(|line| line.starts_with("<rect x=\"90\""))
            .filter_map(|line| line.split('"').nth(5))
            .collect();
        assert_eq!(widths, ["60", "150"], "the scale ends at twice the highest median: {svg}");
        assert!(svg.contains("120,54 180,54 180,51 180,57"), "{svg}");
        assert!(svg.contains("390,75 386,72 390,75 386,78"), "the outlier ends in an arrow: {svg}");
    }
}
