//! Plots as small SVG documents, drawn with `plotters`. This module works with numbers and labels, and knows nothing
//! about reports.
//!
//! - **Guarantees.** Any input yields a well-formed document, because text is escaped and truncated, and values are
//!   clamped to their axis. The background is transparent, and all colours are legible on white and on near-black.
//! - **Not done here.** Text is not measured with real font metrics. The layout assumes an average character width.

mod axis;
mod bars;
mod canvas;
mod chart;
mod unit;

pub(crate) use axis::{Axis, nines};
pub(crate) use bars::{Bar, Bars, Column};
pub(crate) use canvas::{Colour, escape};
pub(crate) use chart::{Chart, ChartSeries, stack};
pub(crate) use unit::Unit;
