//! [`Unit`] formats numbers for display, with three significant digits.

/// The unit of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unit {
    /// A count, or a count per second: `12.3k`.
    Count,
    /// A duration in microseconds: `1.25 ms`.
    Micros,
    /// A point in time, in seconds: `20 s`.
    Seconds,
    /// A percentage: `2.5 %`.
    Percent,
    /// Bytes per second: `310 MB/s`.
    BytesPerSecond,
    /// Bytes: `4 KiB`.
    Bytes,
}

impl Unit {
    /// Formats `value` with the largest prefix that keeps it at 1 or above.
    pub(crate) fn format(self, value: f64) -> String {
        let (step, suffixes): (f64, &[&str]) = match self {
            Unit::Count => (1e3, &["", "k", "M", "G"]),
            Unit::Micros => (1e3, &[" µs", " ms", " s"]),
            Unit::Percent => (1.0, &[" %"]),
            Unit::Seconds => (1.0, &[" s"]),
            Unit::BytesPerSecond => (1e3, &[" B/s", " kB/s", " MB/s", " GB/s"]),
            Unit::Bytes => (1024.0, &[" B", " KiB", " MiB", " GiB", " TiB"]),
        };
        let mut value = value;
        let mut suffix_index = 0;
        // Subtracting 0.5 makes a value that would round up to `step` use the next prefix: "1k" instead of "1000".
        while value.abs() >= step - 0.5 && suffix_index + 1 < suffixes.len() {
            (value, suffix_index) = (value / step, suffix_index + 1);
        }
        format!("{}{}", format_significant(value), suffixes[suffix_index])
    }
}

/// Rounds to three significant digits, but keeps every digit before the decimal point. Trailing zeros after the point
/// are dropped.
fn format_significant(value: f64) -> String {
    if !value.is_finite() || value.abs() >= 1e9 {
        return format!("{value:.1e}");
    }
    let decimals = (2.0 - value.abs().log10().floor()).clamp(0.0, 4.0) as usize;
    let text = format!("{value:.decimals$}");
    if decimals == 0 { text } else { text.trim_end_matches('0').trim_end_matches('.').to_owned() }
}

#[cfg(test)]
mod tests {
    use super::Unit::*;

    #[test]
    fn numbers_have_three_digits_and_unit_prefix() {
        let cases = [
            (Count, 0.0, "0"),
            (Count, 100.0, "100"),
            (Count, 999.7, "1k"),
            (Count, 12_345.0, "12.3k"),
            (Count, 2e6, "2M"),
            (Micros, 0.254, "0.254 µs"),
            (Micros, 1250.0, "1.25 ms"),
            (Micros, 6e8, "600 s"),
            (Seconds, 86_400.0, "86400 s"),
            (Bytes, 4096.0, "4 KiB"),
            (BytesPerSecond, 3.1e8, "310 MB/s"),
            (Seconds, 1e300, "1.0e300 s"),
        ];
        for (unit, value, text) in cases {
            assert_eq!(unit.format(value), text);
        }
    }
}
