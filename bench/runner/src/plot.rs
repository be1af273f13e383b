//! Plots as small SVG documents, drawn with `plotters`. This module knows numbers and labels, but no reports.
//!
//! - **Guarantees.** Any input gives a well-formed document: text is escaped and shortened, and values are clamped to
//!   their axis. The background is transparent, and all colours are legible on white and on near-black.
//! - **Not done here.** No font is measured. The layout assumes a mean width for a character.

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
