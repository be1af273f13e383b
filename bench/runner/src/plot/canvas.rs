//! [`Canvas`], the drawing surface of one SVG document, with helpers for colours and text.

use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

/// The mean width of a character, in pixels. It allows for a wide font.
const CHARACTER_WIDTH: f64 = 7.0;
/// The height of a line of text, in pixels.
pub(super) const LINE_HEIGHT: i32 = 19;
/// A placeholder font size, which `plotters` writes as `font-size="1"`. `compact` removes that attribute, and sets the
/// real size on the root element.
const FONT_SIZE: f64 = 1.24;
/// A sentinel opacity that marks dashed lines. `plotters` would draw each dash as a separate element, so `compact`
/// replaces this opacity with `stroke-dasharray` instead.
const DASHED_OPACITY: f64 = 0.999;

/// The result of a drawing operation.
pub(super) type DrawResult = Result<(), DrawingAreaErrorKind<std::io::Error>>;

/// A colour of the palette. Each has a contrast ratio of at least 3 against both white and near-black.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Colour(RGBColor);

impl Colour {
    /// The colour of text, axes and baselines.
    pub(crate) const GREY: Colour = Colour(RGBColor(0x73, 0x7C, 0x87));
    /// The colour of events.
    pub(super) const RED: Colour = Colour(RGBColor(0xE5, 0x48, 0x4D));

    /// The colour of the series with this number. The colours repeat after eight.
    pub(crate) fn nth(number: usize) -> Colour {
        const SERIES: [u32; 8] =
            [0x2F81F7, 0xDB7706, 0x1A9E77, 0xA466E8, 0xDB5C9A, 0x1A9FB8, 0x94901C, 0xA8714F];
        let [_, red, green, blue] = SERIES[number % SERIES.len()].to_be_bytes();
        Colour(RGBColor(red, green, blue))
    }

    pub(super) fn stroke(self, width: u32, dashed: bool) -> ShapeStyle {
        self.0.mix(if dashed { DASHED_OPACITY } else { 1.0 }).stroke_width(width)
    }

    pub(super) fn fill(self, opacity: f64) -> ShapeStyle {
        self.0.mix(opacity).filled()
    }

    pub(super) fn font(self, style: FontStyle) -> TextStyle<'static> {
        FontDesc::new(FontFamily::SansSerif, FONT_SIZE, style).color(&self.0)
    }
}

/// The surface of one SVG document. Its coordinates are pixels.
pub(super) struct Canvas<'a>(pub(super) DrawingArea<SVGBackend<'a>, Shift>);

impl Canvas<'_> {
    /// Returns the SVG document produced by `draw`. `title` is its accessible name for screen readers.
    pub(super) fn svg(
        title: &str,
        (width, height): (i32, i32),
        draw: impl FnOnce(&Canvas<'_>) -> DrawResult,
    ) -> String {
        let mut svg = String::new();
        let size = (width.unsigned_abs(), height.unsigned_abs());
        let canvas = Canvas(SVGBackend::with_string(&mut svg, size).into_drawing_area());
        draw(&canvas).and_then(|()| canvas.0.present()).expect("drawing into a string does not fail");
        drop(canvas);
        compact(svg, title)
    }

    /// Writes text that is centred vertically on `position`.
    pub(super) fn text(&self, text: &str, position: (i32, i32), anchor: HPos, colour: Colour) -> DrawResult {
        self.0.draw_text(text, &colour.font(FontStyle::Normal).pos(Pos::new(anchor, VPos::Center)), position)
    }

    /// Writes bold text that starts at `position`.
    pub(super) fn heading(&self, text: &str, position: (i32, i32)) -> DrawResult {
        self.0.draw_text(
            text,
            &Colour::GREY.font(FontStyle::Bold).pos(Pos::new(HPos::Left, VPos::Center)),
            position,
        )
    }

    pub(super) fn line(&self, points: &[(i32, i32)], style: ShapeStyle) -> DrawResult {
        self.0.draw(&PathElement::new(points, style))
    }
}

/// Estimates the width of a text in pixels.
pub(super) fn width_of(text: &str) -> i32 {
    (text.chars().count() as f64 * CHARACTER_WIDTH) as i32
}

/// Shortens `text` to fit into `width` pixels. It elides the middle, because names often differ only at the end.
pub(super) fn elide_to_width(text: &str, width: i32) -> String {
    let chars = Vec::from_iter(text.chars());
    let chars_max = (f64::from(width) / CHARACTER_WIDTH).max(3.0) as usize;
    if chars.len() <= chars_max {
        return text.to_owned();
    }
    chars[..chars_max / 2].iter().chain(&['…']).chain(&chars[chars.len() - (chars_max - 1) / 2..]).collect()
}

/// Moves the attributes that `plotters` repeats on every element to the root, which halves the document's size. Each
/// pattern contains a quote or an angle bracket, and those are escaped in text content, so no text is altered.
fn compact(svg: String, title: &str) -> String {
    let root = format!(
        "/svg\" role=\"img\" aria-label=\"{}\" font-size=\"13\" font-family=\"system-ui,sans-serif\" fill='#737C87' \
         stroke-linejoin=\"round\">",
        escape(title)
    );
    let replacements = [
        (" font-family=\"sans-serif\" font-size=\"1\"", ""),
        (" opacity=\"1\"", ""),
        (" opacity=\"0.999\"", " stroke-dasharray=\"5 4\""),
        (" stroke-width=\"1\"", ""),
        (" stroke=\"none\"", ""),
        (" text-anchor=\"start\"", ""),
        (" fill=\"#737C87\"", ""),
        (" \"/>", "\"/>"),
        ("/svg\">", &root),
    ];
    let svg = replacements.iter().fold(svg, |svg, (from, to)| svg.replace(from, to));
    // XML forbids most control characters, even as references.
    let svg = svg.replace(|c: char| c.is_control() || matches!(c, '\u{FFFE}' | '\u{FFFF}'), "");
    // Put each element on its own line, and drop empty text elements.
    let elements = svg.replace("><", ">\n<").replace(">\n</text>", "></text>");
    elements.lines().filter(|line| !line.ends_with("></text>")).flat_map(|line| [line, "\n"]).collect()
}

/// Escapes text for the content of an element or for a quoted attribute.
pub(crate) fn escape(text: &str) -> String {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&quot;"), ('\'', "&#39;")];
    entities.iter().fold(text.to_owned(), |text, (from, to)| text.replace(*from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The contrast ratio of WCAG 2.
    fn contrast(a: RGBColor, b: RGBColor) -> f64 {
        let linear = |channel: u8| ((f64::from(channel) / 255.0 + 0.055) / 1.055).powf(2.4);
        let luminance =
            |c: RGBColor| 0.2126 * linear(c.0) + 0.7152 * linear(c.1) + 0.0722 * linear(c.2) + 0.05;
        (luminance(a) / luminance(b)).max(luminance(b) / luminance(a))
    }

    #[test]
    fn every_colour_is_legible_on_light_and_dark_pages() {
        for colour in (0..8).map(Colour::nth).chain([Colour::GREY, Colour::RED]) {
            for background in [WHITE, RGBColor(0x0D, 0x11, 0x17)] {
                assert!(contrast(colour.0, background) >= 3.0, "{colour:?} on {background:?}");
            }
        }
    }

    #[test]
    fn compact_removes_repeated_attributes_and_preserves_text() {
        let svg = Canvas::svg("a \"title\"", (100, 50), |canvas| {
            canvas.text("<b> opacity=\"1\"\u{7}", (1, 2), HPos::Left, Colour::GREY)?;
            canvas.text("", (1, 2), HPos::Left, Colour::GREY)?;
            canvas.line(&[(0, 0), (9, 9)], Colour::RED.stroke(1, true))
        });
        let lines: Vec<&str> = svg.lines().collect();
        assert!(lines[0].contains("aria-label=\"a &quot;title&quot;\" font-size=\"13\""), "{svg}");
        let expected = [
            r#"<text x="1" y="2" dy="0.5ex">&lt;b&gt; opacity=&quot;1&quot;</text>"#,
            r##"<polyline fill="none" stroke-dasharray="5 4" stroke="#E5484D" points="0,0 9,9"/>"##,
            "</svg>",
        ];
        assert_eq!(lines[1..], expected);
    }

    #[test]
    fn elided_text_keeps_both_ends() {
        assert_eq!(elide_to_width("tidelog (before)", 200), "tidelog (before)");
        assert_eq!(elide_to_width("tidelog (before)", 63), "tide…ore)");
    }
}
