//! [`Html`], a fragment of a page. This is the only place that writes tags, and it escapes all text that it is given.

use crate::plot::escape;

/// A cell of a table.
#[derive(Clone, Debug, Default)]
pub(super) struct Cell {
    pub(super) text: String,
    /// Small print below the text.
    pub(super) detail: String,
    /// Whether the value needs the reader's attention.
    pub(super) highlighted: bool,
}

impl Cell {
    pub(super) fn new(text: impl Into<String>) -> Cell {
        Cell { text: text.into(), ..Cell::default() }
    }
}

/// A sequence of complete HTML elements.
#[derive(Debug, Default)]
pub(super) struct Html(String);

impl Html {
    /// Joins fragments into a complete document.
    pub(super) fn document(title: &str, fragments: &[&Html]) -> String {
        let head = super::Page::PREFIX;
        let title = escape(title);
        let style = include_str!("style.css");
        let body: String = fragments.iter().map(|fragment| fragment.0.as_str()).collect();
        format!(
            "{head}<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
             <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">\n\
             <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <title>{title}</title>\n<style>\n{style}</style>\n<h1>{title}</h1>\n{body}</html>\n"
        )
    }

    /// Adds an element with text, unless the text is empty.
    pub(super) fn element(&mut self, tag: &'static str, class: &'static str, text: &str) {
        if !text.is_empty() {
            let class = if class.is_empty() { String::new() } else { format!(" class=\"{class}\"") };
            self.0 += &format!("<{tag}{class}>{}</{tag}>\n", escape(text));
        }
    }

    /// Adds the heading of the section with this number.
    pub(super) fn section(&mut self, number: usize, title: &str) {
        self.0 += &format!("<h2 id=\"s{number}\">{}</h2>\n", escape(title));
    }

    /// Adds a table of contents with a link to each section and the section's headline result.
    pub(super) fn table_of_contents<'a>(&mut self, sections: impl Iterator<Item = (&'a str, String)>) {
        self.0 += "<nav>\n";
        for (number, (title, headline)) in sections.enumerate() {
            self.0 +=
                &format!("<a href=\"#s{number}\">{}</a><span>{}</span>\n", escape(title), escape(&headline));
        }
        self.0 += "</nav>\n";
    }

    /// Adds a definition list of names and descriptions.
    pub(super) fn definitions(&mut self, items: &[(&str, String)]) {
        let items =
            items.iter().map(|(name, text)| format!("<dt>{}</dt><dd>{}</dd>\n", escape(name), escape(text)));
        self.0 += &format!("<dl>\n{}</dl>\n", items.collect::<String>());
    }

    /// Adds SVG documents of [`crate::plot`], side by side where they fit.
    pub(super) fn plots(&mut self, documents: &[&str]) {
        self.0 += &format!("<div class=\"plots\">\n{}</div>\n", documents.concat());
    }

    /// Adds a table whose first row is the header. A row with a single cell becomes a subheading, and empty columns are
    /// omitted.
    pub(super) fn table(&mut self, class: &'static str, rows: impl IntoIterator<Item = Vec<Cell>>) {
        let rows: Vec<Vec<Cell>> = rows.into_iter().collect();
        let has_content = |column: usize| {
            rows.iter().skip(1).any(|row| row.get(column).is_some_and(|cell| !cell.text.is_empty()))
        };
        let columns: Vec<usize> =
            (0..rows.iter().map(Vec::len).max().unwrap_or(0)).filter(|column| has_content(*column)).collect();
        if columns.is_empty() {
            return;
        }
        self.0 += &format!("<div class=\"table\"><table class=\"{class}\">\n");
        for (row_index, row) in rows.iter().enumerate() {
            if let [heading] = &row[..] {
                self.0 +=
                    &format!("<tr><th colspan=\"{}\">{}</th></tr>\n", columns.len(), escape(&heading.text));
                continue;
            }
            let tag = if row_index == 0 { "th" } else { "td" };
            self.0 += "<tr>";
            for Cell { text, detail, highlighted } in columns.iter().filter_map(|column| row.get(*column)) {
                let detail = if detail.is_empty() {
                    String::new()
                } else {
                    format!("<small>{}</small>", escape(detail))
                };
                let class = if *highlighted { " class=\"odd\"" } else { "" };
                self.0 += &format!("<{tag}{class}>{}{detail}</{tag}>", escape(text));
            }
            self.0 += "</tr>\n";
        }
        self.0 += "</table></div>\n";
    }
}
