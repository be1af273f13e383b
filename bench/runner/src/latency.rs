//! Latencies, as histograms with a high dynamic range: for the whole run and by interval.
//!
//! Values are nanoseconds with three significant digits. None is dropped: a value above the range is recorded
//! at its upper end. The log is the `.hlog` format of the HdrHistogram tools, with one line for each
//! interval, so that they can plot a run over time.

use crate::clock::Moment;
use crate::error::BenchError;
use crate::report::rounded;
use crate::usage::ratio;
use core::time::Duration;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::IntervalLogWriterBuilder;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::time::UNIX_EPOCH;

/// The first line of every latency log: a comment.
pub const LOG_HEAD: &str = "#Latencies of Tidelog\n";

/// Upper end of the range: ten minutes.
const NANOS_MAX: u64 = 600_000_000_000;
const DIGITS: u8 = 3;
/// Most intervals kept; the interval of a long run is longer instead.
const INTERVALS_MAX: u32 = 120;
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The points of the curve for each factor of ten in the share of slower records.
const POINTS_PER_DECADE: u32 = 8;

/// The latencies of a run.
#[derive(Clone, Debug)]
pub struct Latencies {
    total: Histogram<u64>,
    done: Vec<Interval>,
    current: Option<Interval>,
    interval: Duration,
}

#[derive(Clone, Debug)]
struct Interval {
    began: Moment,
    /// The start on the wall clock, since 1970.
    began_wall: Duration,
    ended: Moment,
    histogram: Histogram<u64>,
}

/// Percentiles in microseconds.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct LatencySummary {
    /// Median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The maximum.
    pub max: f64,
}

/// A point of the curve of latencies.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct Percentile {
    /// The share of the records, from 0 to 100.
    pub percentile: f64,
    /// The latency that this share did not exceed, in microseconds.
    pub us: f64,
}

/// The records that ended in one interval. If there were none, rate and latencies are 0.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Point {
    /// The measured time before the interval.
    pub at_s: f64,
    /// The length of the interval.
    pub seconds: f64,
    /// Records per second.
    pub records_per_s: f64,
    /// Median latency.
    pub p50_us: f64,
    /// The 99th percentile of the latency.
    pub p99_us: f64,
}

fn micros(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    rounded(histogram.value_at_quantile(quantile) as f64 / 1e3, 1)
}

pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, NANOS_MAX, DIGITS).expect("the bounds are constant and valid")
}

impl Latencies {
    /// Creates empty histograms for a run that lasts about `run`.
    pub fn new(run: Duration) -> Latencies {
        Latencies {
            total: histogram(),
            done: Vec::new(),
            current: None,
            interval: (run / INTERVALS_MAX).max(INTERVAL_MIN),
        }
    }

    /// Begins an interval now: at the start of each span that is measured.
    pub fn begin(&mut self, now: Moment, wall: Duration) {
        self.end(now);
        self.current = Some(Interval { began: now, began_wall: wall, ended: now, histogram: histogram() });
    }

    /// Ends the interval. Latencies recorded after this count only in the total.
    pub fn end(&mut self, now: Moment) {
        self.advance(now);
        self.done.extend(self.current.take().map(|interval| Interval { ended: now, ..interval }));
    }

    /// Closes the intervals that have passed, also empty ones. At the bound of their number, the last one goes on.
    fn advance(&mut self, now: Moment) {
        while let Some(current) = &mut self.current
            && now.since(current.began) > self.interval
            && self.done.len() < 2 * INTERVALS_MAX as usize
        {
            let (began, began_wall) =
                (current.began.after(self.interval), current.began_wall + self.interval);
            let next = Interval { began, began_wall, ended: began, histogram: histogram() };
            self.done.push(Interval { ended: began, ..core::mem::replace(current, next) });
        }
    }

    /// Records `count` records that took `nanos` each and ended now.
    pub fn record(&mut self, now: Moment, nanos: u64, count: u64) {
        self.total.saturating_record_n(nanos.max(1), count);
        self.advance(now);
        if let Some(interval) = &mut self.current {
            interval.histogram.saturating_record_n(nanos.max(1), count);
            interval.ended = now;
        }
    }

    /// Adds the latencies and the intervals of a later span.
    pub fn append(&mut self, later: Latencies) {
        self.absorb(&later);
        self.done.extend(later.done);
    }

    /// Adds the latencies of a span that ran at the same time, interval by interval.
    pub fn merge(&mut self, beside: &Latencies) {
        self.absorb(beside);
        for (own, other) in self.done.iter_mut().zip(&beside.done) {
            own.histogram.add(&other.histogram).expect("all histograms have the same bounds");
        }
    }

    /// Adds a finished interval of one second, which began at `began_wall` since 1970.
    pub(crate) fn push_second(&mut self, began_wall: Duration, histogram: Histogram<u64>) {
        let began = self.done.last().map_or(Moment::default(), |last| last.ended);
        self.total.add(&histogram).expect("all histograms have the same bounds");
        self.done.push(Interval { began, began_wall, ended: began.after(Duration::from_secs(1)), histogram });
    }

    fn intervals(&self) -> impl Iterator<Item = &Interval> {
        self.done.iter().chain(&self.current)
    }

    /// Returns the start of the first interval on the wall clock, since 1970.
    pub fn started(&self) -> Duration {
        self.intervals().next().map_or(Duration::ZERO, |first| first.began_wall)
    }

    /// Returns the place of a moment on the timeline: the measured seconds before it.
    pub fn seconds_before(&self, moment: Moment) -> f64 {
        let before = self.intervals().map(|interval| interval.ended.min(moment).since(interval.began));
        rounded(before.sum::<Duration>().as_secs_f64(), 3)
    }

    /// Returns rate and latency by interval. It is empty if no interval has a record.
    pub fn timeline(&self) -> Vec<Point> {
        if self.intervals().all(|interval| interval.histogram.is_empty()) {
            return Vec::new();
        }
        let (mut points, mut at) = (Vec::new(), Duration::ZERO);
        for Interval { began, ended, histogram, .. } in self.intervals() {
            let lasted = ended.since(*began);
            // The short rest of a span has too few records for a rate.
            if lasted >= self.interval / 4 {
                points.push(Point {
                    at_s: rounded(at.as_secs_f64(), 3),
                    seconds: rounded(lasted.as_secs_f64(), 3),
                    records_per_s: ratio(histogram.len() as f64, lasted.as_secs_f64()).round(),
                    p50_us: micros(histogram, 0.5),
                    p99_us: micros(histogram, 0.99),
                });
            }
            at += lasted;
        }
        points
    }

    /// Returns the curve of latencies, up to the percentile above which there is one record.
    pub fn percentiles(&self) -> Vec<Percentile> {
        let slower = (0..).map(|step| 10f64.powf(-f64::from(step) / f64::from(POINTS_PER_DECADE)));
        slower
            .take_while(|slower| slower * self.count() as f64 >= 1.0 - 1e-9)
            .map(|slower| Percentile {
                percentile: rounded(100.0 * (1.0 - slower), 9),
                us: micros(&self.total, 1.0 - slower),
            })
            .collect()
    }

    /// Adds the latencies of `other` to the total, but to no interval.
    pub fn absorb(&mut self, other: &Latencies) {
        self.total.add(&other.total).expect("all histograms have the same bounds");
    }

    /// Returns the number of recorded latencies.
    pub fn count(&self) -> u64 {
        self.total.len()
    }

    /// The whole run's percentiles.
    pub fn summary(&self) -> LatencySummary {
        let at = |quantile| micros(&self.total, quantile);
        LatencySummary { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999), max: at(1.0) }
    }

    /// Writes the intervals as an HdrHistogram log. Its values are nanoseconds, its maxima milliseconds.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn write_log(&self, out: &mut impl Write, title: &str) -> Result<(), BenchError> {
        let failed = |why: String| BenchError::LatencyLog(why);
        let start = UNIX_EPOCH + self.started();
        let mut serializer = V2DeflateSerializer::new();
        out.write_all(LOG_HEAD.as_bytes()).map_err(|e| failed(e.to_string()))?;
        let mut builder = IntervalLogWriterBuilder::new();
        for line in title.lines() {
            builder.add_comment(line);
        }
        let mut log = builder
            .with_start_time(start)
            .with_max_value_divisor(1e6)
            .begin_log_with(out, &mut serializer)
            .map_err(|e| failed(e.to_string()))?;
        for interval in self.intervals() {
            let lasted = interval.ended.since(interval.began);
            log.write_histogram(&interval.histogram, interval.began_wall, lasted, None)
                .map_err(|e| failed(format!("{e:?}")))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    fn at(millis: u64) -> Moment {
        Moment::default().after(Duration::from_millis(millis))
    }

    #[test]
    fn percentiles_are_of_all_records() {
        let mut latencies = Latencies::new(Duration::from_secs(1));
        latencies.begin(at(0), Duration::ZERO);
        latencies.record(at(1), 100_000, 98);
        latencies.record(at(1), 5_000_000, 1);
        latencies.end(at(2));
        latencies.record(at(3), u64::MAX, 1);
        let summary = latencies.summary();
        assert!((summary.p50 - 100.0).abs() < 0.2 && (summary.p99 - 5000.0).abs() < 10.0, "{summary:?}");
        assert!((summary.max / 6e8 - 1.0).abs() < 0.001, "what is above the range stays in: {summary:?}");
        assert_eq!(latencies.count(), 100);
    }

    #[test]
    fn the_timeline_shows_a_gap_and_leaves_out_the_pause_between_spans() {
        let span = |start: u64| {
            let mut latencies = Latencies::new(Duration::from_secs(1));
            latencies.begin(at(start), Duration::from_millis(start));
            latencies.record(at(start + 50), 1_000_000, 10);
            latencies.record(at(start + 350), 2_000_000, 40);
            latencies.end(at(start + 401));
            latencies
        };
        let mut all = span(1000);
        all.append(span(9000));
        let points = all.timeline();
        let rates: Vec<f64> = points.iter().map(|point| point.records_per_s).collect();
        assert_eq!(rates, [100.0, 0.0, 0.0, 400.0].repeat(2));
        assert_eq!((points[4].at_s, points[5].p99_us), (0.401, 0.0));
        assert_eq!((all.seconds_before(at(9150)), all.started()), (0.551, Duration::from_secs(1)));
        let curve = all.percentiles();
        assert_eq!((curve[0].percentile, curve.last().unwrap().percentile), (0.0, 99.0));
        assert!(curve.is_sorted_by(|a, b| a.us <= b.us) && curve[0].us < 1001.0 && curve[1].us > 1999.0);
    }

    #[test]
    fn the_log_is_read_by_the_format_s_own_reader() {
        let mut latencies = Latencies::new(Duration::from_secs(120));
        latencies.begin(at(0), Duration::from_secs(1_700_000_000));
        for second in 0..3u64 {
            for record in 0..10u64 {
                latencies.record(at(second * 1000 + 100 * (record + 1)), 1_000_000 * (second + 1), 1);
            }
        }
        latencies.end(at(3001));
        let mut text = Vec::new();
        latencies.write_log(&mut text, "a title\nof two lines").unwrap();
        let intervals: Vec<_> = IntervalLogIterator::new(&text)
            .filter_map(|entry| match entry.unwrap() {
                LogEntry::Interval(interval) => Some(interval),
                _ => None,
            })
            .collect();
        let decode = |text: &str| {
            let bytes = decode_base64(text);
            Deserializer::new().deserialize::<u64, _>(&mut bytes.as_slice()).unwrap()
        };
        let counts: Vec<u64> = intervals.iter().map(|i| decode(i.encoded_histogram()).len()).collect();
        assert_eq!(counts.iter().sum::<u64>(), 30);
        assert_eq!(counts[..3], [10, 10, 10]);
        assert!((decode(intervals[2].encoded_histogram()).max() as f64 / 3e6 - 1.0).abs() < 0.001);
    }

    fn decode_base64(text: &str) -> Vec<u8> {
        const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let digits = text
            .bytes()
            .filter(|b| *b != b'=')
            .map(|b| ALPHABET.iter().position(|a| *a == b).unwrap() as u32);
        let (mut bits, mut held, mut out) = (0u32, 0u32, Vec::new());
        for digit in digits {
            bits = (bits << 6) | digit;
            held += 6;
            if held >= 8 {
                held -= 8;
                out.push((bits >> held) as u8);
                bits &= (1 << held) - 1;
            }
        }
        out
    }
}
