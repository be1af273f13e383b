//! [`Bars`]: subjects side by side. A bar is the median of the rounds, and its whisker spans them all.

use super::Unit;
use super::canvas::{Canvas, Colour, DrawResult, LINE, fitted, width_of};
use crate::report::Spread;
use plotters::prelude::*;
use plotters::style::text_anchor::HPos;

/// The height of a row, in pixels.
const ROW: i32 = 21;
/// The room for the value in front of a bar, and between two columns.
const VALUE: i32 = 78;
const GAP: i32 = 12;

/// One figure, with a bar in each row.
pub(crate) struct Column {
    pub(crate) title: String,
    /// A few words below the title.
    pub(crate) hint: &'static str,
    pub(crate) unit: Unit,
}

/// One row: a subject and its figures, in the order of the columns.
pub(crate) struct Bar {
    pub(crate) label: String,
    pub(crate) colour: Colour,
    pub(crate) figures: Vec<Option<Spread>>,
}

/// A table of bars. Each column of each group has its own linear scale, which starts at 0.
pub(crate) struct Bars {
    /// A line below the bars.
    pub(crate) caption: String,
    pub(crate) columns: Vec<Column>,
    /// The groups of rows, each with a heading that may be empty.
    pub(crate) groups: Vec<(String, Vec<Bar>)>,
}

impl Bars {
    /// Draws an SVG document that is `width` pixels wide.
    pub(crate) fn svg(&self, width: i32) -> String {
        let texts = self.groups.iter().flat_map(|(_, bars)| bars.iter().map(|bar| &bar.label));
        let left = texts.map(|text| width_of(text)).max().unwrap_or(0).min(width / 4) + GAP;
        let each = (width - left) / self.columns.len().max(1) as i32;
        let height_of = |(heading, bars): &(String, Vec<Bar>)| {
            ROW * (bars.len() + usize::from(!heading.is_empty())) as i32 + 8
        };
        let height = 3 * LINE + 8 + self.groups.iter().map(height_of).sum::<i32>();
        Canvas::svg(&self.caption, (width, height), |canvas| {
            for (column, x) in self.columns.iter().zip((left + VALUE..).step_by(each as usize)) {
                canvas.heading(&fitted(&column.title, each - VALUE), (x, LINE / 2))?;
                canvas.text(column.hint, (x, LINE * 3 / 2 - 2), HPos::Left, Colour::GREY)?;
            }
            let mut top = 2 * LINE + 6;
            for group in &self.groups {
                let (heading, bars) = group;
                canvas.line(&[(0, top - 4), (width, top - 4)], Colour::GREY.fill(0.25))?;
                canvas.heading(&fitted(heading, width), (0, top + ROW / 2))?;
                let first = top + ROW / 2 + if heading.is_empty() { 0 } else { ROW };
                self.draw_group(canvas, bars, (left, first), each)?;
                top += height_of(group);
            }
            canvas.text(&fitted(&self.caption, width), (0, top + LINE / 2), HPos::Left, Colour::GREY)
        })
    }

    fn draw_group(
        &self,
        canvas: &Canvas<'_>,
        bars: &[Bar],
        (left, first): (i32, i32),
        each: i32,
    ) -> DrawResult {
        let rows = || bars.iter().zip((first..).step_by(ROW as usize));
        for (bar, y) in rows() {
            canvas.text(&fitted(&bar.label, left - GAP), (0, y), HPos::Left, Colour::GREY)?;
        }
        for ((number, column), x) in
            self.columns.iter().enumerate().zip((left + VALUE..).step_by(each as usize))
        {
            let spreads = || rows().filter_map(|(bar, y)| Some((bar.colour, bar.figures[number]?, y)));
            let end = scale_end(&Vec::from_iter(spreads().map(|(_, spread, _)| spread)));
            let pixel = |value: f64| {
                x + ((value / end).clamp(0.0, 1.0) * f64::from(each - VALUE - GAP)).round() as i32
            };
            for (colour, Spread { min, median, max }, y) in spreads() {
                canvas.0.draw(&Rectangle::new(
                    [(x, y - 7), (pixel(median).max(x + 1), y + 7)],
                    colour.fill(0.55),
                ))?;
                let (from, to) = (pixel(min), pixel(max));
                if to > from {
                    let cap = if max > end {
                        [(to - 4, y - 3), (to, y), (to - 4, y + 3)].to_vec()
                    } else {
                        vec![(to, y - 3), (to, y + 3)]
                    };
                    let whisker = [vec![(from, y - 3), (from, y + 3), (from, y), (to, y)], cap].concat();
                    canvas.line(&whisker, colour.stroke(2, false))?;
                }
                canvas.text(&column.unit.text(median), (x - 7, y), HPos::Right, Colour::GREY)?;
            }
        }
        Ok(())
    }
}

/// The value at the end of a scale. One outlier must not flatten all bars, so its whisker ends in an arrow.
fn scale_end(spreads: &[Spread]) -> f64 {
    let highest = |of: fn(&Spread) -> f64| spreads.iter().map(of).fold(f64::MIN_POSITIVE, f64::max);
    highest(|spread| spread.max).min(2.0 * highest(|spread| spread.median))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_start_at_zero_and_whiskers_span_the_rounds() {
        let bar = |rounds: &[f64]| Bar {
            label: String::new(),
            colour: Colour::nth(0),
            figures: vec![Spread::of(rounds)],
        };
        let bars = Bars {
            caption: String::new(),
            columns: vec![Column { title: "rate".into(), hint: "", unit: Unit::Count }],
            groups: vec![(
                String::new(),
                vec![bar(&[10.0, 20.0, 30.0]), bar(&[50.0, 50.0, 9000.0]), bar(&[])],
            )],
        };
        let svg = bars.svg(GAP + VALUE + 300 + GAP);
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
