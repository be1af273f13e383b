//! [`Figure`]: the title and the unit of a figure of the rounds, derived from its name.

use super::html::Cell;
use crate::plot::{Column, Unit};
use crate::report::{Report, Round, Spread, higher_is_better};

/// A figure of [`crate::Round::figure`], as people read it.
pub(super) struct Figure {
    name: String,
    pub(super) title: String,
    unit: Unit,
    /// The factor from the unit of the name to `unit`.
    scale: f64,
}

impl Figure {
    pub(super) fn named(name: &str) -> Figure {
        let endings = [
            ("_bytes_per_s", Unit::BytesPerSecond, 1.0),
            ("_bytes", Unit::Bytes, 1.0),
            ("_us_per_record", Unit::Micros, 1.0),
            ("_us_per_delivery", Unit::Micros, 1.0),
            ("_us", Unit::Micros, 1.0),
            ("_ms", Unit::Micros, 1e3),
            ("", Unit::Count, 1.0),
        ];
        let split = |(ending, unit, scale)| Some((name.strip_suffix::<&str>(ending)?, unit, scale));
        let (stem, unit, scale) =
            endings.into_iter().find_map(split).expect("every name has the empty ending");
        let title = match stem {
            "p50" | "p90" | "p99" | "max" => format!("{stem} latency"),
            "p999" => "p99.9 latency".to_owned(),
            "cpu" => name.replace("cpu_us_per_", "CPU per "),
            "gap" => "fail-over gap".to_owned(),
            "first_ack" => "first acknowledgement".to_owned(),
            "open" => "time to open".to_owned(),
            _ => stem.replace("_per_s", "/s").replace('_', " "),
        };
        Figure { name: name.to_owned(), title, unit, scale }
    }

    pub(super) fn of(&self, round: &Round) -> Option<f64> {
        round.figure(&self.name).map(|value| value * self.scale)
    }

    /// Returns the spread over the rounds, or `None` if the report did not measure the figure.
    pub(super) fn spread(&self, report: &Report) -> Option<Spread> {
        let values: Vec<f64> = report.series(&self.name).iter().map(|value| value * self.scale).collect();
        Spread::of(&values).filter(|spread| spread.max > 0.0)
    }

    pub(super) fn cell(&self, report: &Report) -> Cell {
        spread_cell(self.unit, self.spread(report))
    }

    pub(super) fn column(&self) -> Column {
        let hint = if higher_is_better(&self.name) { "higher is better" } else { "lower is better" };
        Column { title: self.title.clone(), hint, unit: self.unit }
    }
}

/// Returns a cell with the median, and the range below it.
pub(super) fn spread_cell(unit: Unit, spread: Option<Spread>) -> Cell {
    let Some(spread) = spread else { return Cell::default() };
    let (min, max) = (unit.text(spread.min), unit.text(spread.max));
    let detail = match (min.split_once(' '), max.split_once(' ')) {
        _ if min == max => String::new(),
        (Some((number, a)), Some((_, b))) if a == b => format!("{number}–{max}"),
        _ => format!("{min}–{max}"),
    };
    Cell { text: unit.text(spread.median), detail, odd: false }
}
