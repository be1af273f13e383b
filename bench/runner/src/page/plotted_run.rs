//! [`PlottedRun`] is a report as the plots and tables of a section show it.

use crate::plot::Colour;
use crate::report::Report;

/// A report with its label and colour on a plot.
pub(super) struct PlottedRun<'a> {
    /// What distinguishes this run from the others in its group: the system's name, or the load.
    pub(super) label: String,
    pub(super) colour: Colour,
    pub(super) report: &'a Report,
}

/// A heading, which may be empty, and the runs that share a plot. There is at least one run.
pub(super) type PlotGroup<'a> = (String, Vec<PlottedRun<'a>>);
