//! [`Metric`] derives the display title and the unit of a per-round metric from its name.

use super::html::Cell;
use crate::plot::{Column, Unit};
use crate::report::{Report, Round, Spread, higher_is_better};

/// How a metric of [`crate::Round::metric`] is displayed.
pub(super) struct Metric {
    name: String,
    pub(super) title: String,
    unit: Unit,
    /// The factor that converts from the unit in the metric's name to `unit`.
    scale: f64,
}

impl Metric {
    pub(super) fn named(name: &str) -> Metric {
        // Each entry is a suffix of the name, the unit to display, and the scale. The first match wins.
        let suffixes = [
            ("_bytes_per_s", Unit::BytesPerSecond, 1.0),
            ("_bytes", Unit::Bytes, 1.0),
            ("_us_per_record", Unit::Micros, 1.0),
            ("_us_per_delivery", Unit::Micros, 1.0),
            ("_us", Unit::Micros, 1.0),
            ("_ms", Unit::Micros, 1e3),
            ("", Unit::Count, 1.0),
        ];
        let split = |(suffix, unit, scale)| Some((name.strip_suffix::<&str>(suffix)?, unit, scale));
        let (stem, unit, scale) =
            suffixes.into_iter().find_map(split).expect("the empty suffix matches every name");
        let title = match stem {
            "p50" | "p90" | "p99" | "max" => format!("{stem} latency"),
            "p999" => "p99.9 latency".to_owned(),
            "cpu" => name.replace("cpu_us_per_", "CPU per "),
            "gap" => "failover gap".to_owned(),
            "first_ack" => "first acknowledgement".to_owned(),
            "mib_per_s" => "payload MiB/s".to_owned(),
            "disk_read_bytes_per_payload_byte" => "disk reads ÷ payload".to_owned(),
            "open" => "time to open".to_owned(),
            _ => stem.replace("_per_s", "/s").replace('_', " "),
        };
        Metric { name: name.to_owned(), title, unit, scale }
    }

    pub(super) fn value_in(&self, round: &Round) -> Option<f64> {
        round.metric(&self.name).map(|value| value * self.scale)
    }

    /// Returns the spread over the rounds, or `None` if the report did not measure this metric.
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
    let min = unit.format(spread.min);
    let max = unit.format(spread.max);
    let detail = match (min.split_once(' '), max.split_once(' ')) {
        _ if min == max => String::new(),
        (Some((min_number, min_unit)), Some((_, max_unit))) if min_unit == max_unit => {
            format!("{min_number}–{max}")
        }
        _ => format!("{min}–{max}"),
    };
    Cell { text: unit.format(spread.median), detail, highlighted: false }
}
