//! [`Page`] renders reports as one HTML file with plots and tables, and provides the same plots as separate SVG files.
//!
//! - **Guarantees.** The page needs no scripts, fonts or network access, and its content security policy forbids them.
//!   All text from reports is escaped. The output is deterministic.
//! - **Not done here.** The page does not test whether a difference between two systems is significant. See
//!   [`crate::compare`] for that.

mod html;
mod metric;
mod plots;
mod plotted_run;
mod section;
mod setup;
mod table;
#[cfg(test)]
mod tests;

use crate::report::Report;
use html::{Cell, Html};
use section::Section;

/// One plot as an SVG document.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plot {
    /// A name that is unique within the page and consists of lower-case letters, digits and `-`.
    pub name: String,
    /// The SVG source. It is legible on both light and dark backgrounds.
    pub svg: String,
}

/// An HTML page that presents a set of reports.
///
/// Runs that differ only in the offered rate are plotted as a sweep, with the latency against the rate. Runs with the
/// same workload and load are shown side by side.
///
/// ```
/// use tidelog_runner::{Report, Round, page::Page};
///
/// let rounds = [900.0, 1000.0].map(|records_per_s| Round { records_per_s, ..Round::default() }).to_vec();
/// let reports = ["old", "new"].map(|name| Report { name: name.into(), rounds: rounds.clone(), ..Report::default() });
/// let page = Page::new("Old and new", &reports);
/// assert!(page.html().contains(&page.plots()[0].svg));
/// ```
#[derive(Debug)]
pub struct Page {
    title: String,
    head: Html,
    sections: Html,
    setup: Html,
    plots: Vec<Plot>,
}

impl Page {
    /// The prefix with which every generated page begins.
    pub const PREFIX: &str = "<!doctype html>\n<!-- A report of Tidelog -->\n";

    /// Lays the reports out, and draws their plots.
    pub fn new(title: &str, reports: &[Report]) -> Page {
        let mut head = Html::default();
        head.element("p", "dim", &setup::summary(reports));
        setup::caveats(reports).iter().for_each(|caveat| head.element("p", "caveat", caveat));

        let mut body = Html::default();
        let mut plots = Vec::<Plot>::new();
        let sections = Section::from_reports(reports);
        if sections.len() > 2 {
            head.table_of_contents(
                sections.iter().map(|section| (section.title.as_str(), section.headline())),
            );
        }
        for (number, section) in sections.iter().enumerate() {
            body.section(number, &section.title);
            section.write(&mut body, &mut |name, svg| {
                let stem = slug(name);
                let names = std::iter::once(stem.clone()).chain((2..).map(|count| format!("{stem}-{count}")));
                let name = names.into_iter().find(|name| plots.iter().all(|plot| plot.name != *name));
                plots.push(Plot { name: name.expect("the sequence of candidate names is infinite"), svg });
            });
        }
        let mut setup = Html::default();
        setup::write(&mut setup, reports);
        Page { title: title.to_owned(), head, sections: body, setup, plots }
    }

    /// Adds a summary above the plots, as a list of labelled sentences.
    pub fn with_summary(mut self, sentences: &[(&str, String)]) -> Page {
        self.head.definitions(sentences);
        self
    }

    /// Adds a table below the plots. Its first row is the header.
    pub fn with_table(mut self, heading: &str, rows: &[Vec<String>]) -> Page {
        self.sections.element("h2", "", heading);
        self.sections.table("numbers", rows.iter().map(|row| row.iter().map(Cell::new).collect()));
        self
    }

    /// Returns the page as an HTML document.
    pub fn html(&self) -> String {
        Html::document(&self.title, &[&self.head, &self.sections, &self.setup])
    }

    /// Returns the plots, in the order of the page.
    pub fn plots(&self) -> &[Plot] {
        &self.plots
    }
}

/// Returns the words of `text`, joined by `-`. The result is a safe file name.
fn slug(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_lowercase().chars().take(120).collect()
}

/// Groups items by a key. Groups and their members keep the order of their first appearance.
fn group_by<K: PartialEq, T>(items: impl IntoIterator<Item = T>, key: impl Fn(&T) -> K) -> Vec<(K, Vec<T>)> {
    let mut groups: Vec<(K, Vec<T>)> = Vec::new();
    for item in items {
        let key = key(&item);
        match groups.iter_mut().find(|(other, _)| *other == key) {
            Some((_, members)) => members.push(item),
            None => groups.push((key, vec![item])),
        }
    }
    groups
}

/// Returns each item once, in the order of its first appearance.
fn distinct<T: PartialEq + Clone>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    group_by(items, T::clone).into_iter().map(|(item, _)| item).collect()
}

fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
