//! Latency histograms (HdrHistogram), for the whole run and for each interval of its timeline.
//!
//! Values are nanoseconds with three significant digits. No value is dropped, because a value above the range is
//! recorded as the maximum. The latency log uses the `.hlog` format of the HdrHistogram tools, with one line for each
//! interval, so that these tools can plot a run over time.

use crate::clock::Moment;
use crate::error::BenchError;
use crate::statistics::{ratio, rounded};
use core::time::Duration;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::IntervalLogWriterBuilder;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::time::UNIX_EPOCH;

/// The first line of every latency log: a comment.
pub const LOG_HEADER: &str = "#Latencies of Tidelog\n";

/// The largest recordable latency: ten minutes.
const NANOS_MAX: u64 = 600_000_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;
/// The number of intervals into which a long run is divided, so it gets longer intervals instead of more. A run that
/// lasts longer than planned can get up to twice this number.
const INTERVALS_MAX: u32 = 120;
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The number of points on the percentile curve for each additional nine, such as from p99 to p99.9.
const POINTS_PER_DECADE: u32 = 8;

/// The latencies of a run.
#[derive(Clone, Debug)]
pub struct Latencies {
    total: Histogram<u64>,
    finished_intervals: Vec<Interval>,
    current_interval: Option<Interval>,
    interval_length: Duration,
}

#[derive(Clone, Debug)]
struct Interval {
    start: Moment,
    /// The wall-clock start time, since the Unix epoch.
    start_wall: Duration,
    end: Moment,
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

/// A point on the latency-by-percentile curve.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct Percentile {
    /// The percentile, from 0 to 100.
    pub percentile: f64,
    /// The latency at this percentile, in microseconds.
    pub us: f64,
}

/// One point of the timeline: the records that completed in one interval. If there were none, the rate and the
/// latencies are 0.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct TimelinePoint {
    /// The start of the interval, in seconds of measured time.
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

fn quantile_us(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    rounded(histogram.value_at_quantile(quantile) as f64 / 1e3, 1)
}

/// Returns an empty histogram. All histograms have the same bounds, so that they can be added.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, NANOS_MAX, SIGNIFICANT_DIGITS).expect("the bounds are constant and valid")
}

impl Latencies {
    /// Creates empty histograms for a run that lasts about `run_duration`.
    pub fn new(run_duration: Duration) -> Latencies {
        Latencies {
            total: histogram(),
            finished_intervals: Vec::new(),
            current_interval: None,
            interval_length: (run_duration / INTERVALS_MAX).max(INTERVAL_MIN),
        }
    }

    /// Begins a new interval at `now`. Call this at the start of each measurement window.
    pub fn begin(&mut self, now: Moment, wall: Duration) {
        self.end(now);
        self.current_interval =
            Some(Interval { start: now, start_wall: wall, end: now, histogram: histogram() });
    }

    /// Ends the interval. Latencies recorded after this count only in the total.
    pub fn end(&mut self, now: Moment) {
        self.advance(now);
        self.finished_intervals
            .extend(self.current_interval.take().map(|interval| Interval { end: now, ..interval }));
    }

    /// Closes all intervals that have elapsed, including empty ones. Once the number of intervals reaches its limit,
    /// the last interval is extended instead.
    fn advance(&mut self, now: Moment) {
        while let Some(current_interval) = &mut self.current_interval
            && now.since(current_interval.start) > self.interval_length
            && self.finished_intervals.len() < 2 * INTERVALS_MAX as usize
        {
            let start = current_interval.start.after(self.interval_length);
            let start_wall = current_interval.start_wall + self.interval_length;
            let next = Interval { start, start_wall, end: start, histogram: histogram() };
            self.finished_intervals
                .push(Interval { end: start, ..core::mem::replace(current_interval, next) });
        }
    }

    /// Records `count` records that each took `nanos` and completed at `now`.
    pub fn record(&mut self, now: Moment, nanos: u64, count: u64) {
        self.total.saturating_record_n(nanos.max(1), count);
        self.advance(now);
        if let Some(interval) = &mut self.current_interval {
            interval.histogram.saturating_record_n(nanos.max(1), count);
            interval.end = now;
        }
    }

    /// Appends the latencies and intervals of a later round.
    pub fn append(&mut self, later: Latencies) {
        self.add_to_total(&later);
        self.finished_intervals.extend(later.finished_intervals);
    }

    /// Merges the latencies that another worker recorded concurrently, interval by interval.
    pub fn merge(&mut self, concurrent: &Latencies) {
        self.add_to_total(concurrent);
        for (interval, other) in self.finished_intervals.iter_mut().zip(&concurrent.finished_intervals) {
            interval.histogram.add(&other.histogram).expect("all histograms have the same bounds");
        }
    }

    /// Appends a finished one-second interval that began at `start_wall`, measured from the Unix epoch.
    pub(crate) fn push_second(&mut self, start_wall: Duration, histogram: Histogram<u64>) {
        let start = self.finished_intervals.last().map_or(Moment::default(), |last| last.end);
        self.total.add(&histogram).expect("all histograms have the same bounds");
        self.finished_intervals.push(Interval {
            start,
            start_wall,
            end: start.after(Duration::from_secs(1)),
            histogram,
        });
    }

    fn intervals(&self) -> impl Iterator<Item = &Interval> {
        self.finished_intervals.iter().chain(&self.current_interval)
    }

    /// Returns the wall-clock start time of the first interval, since the Unix epoch.
    pub fn start_time(&self) -> Duration {
        self.intervals().next().map_or(Duration::ZERO, |first| first.start_wall)
    }

    /// Returns the position of `moment` on the timeline, which is the number of measured seconds before it.
    pub fn seconds_before(&self, moment: Moment) -> f64 {
        let measured_durations =
            self.intervals().map(|interval| interval.end.min(moment).since(interval.start));
        rounded(measured_durations.sum::<Duration>().as_secs_f64(), 3)
    }

    /// Returns rate and latency by interval. It is empty if no interval has a record.
    pub fn timeline(&self) -> Vec<TimelinePoint> {
        if self.intervals().all(|interval| interval.histogram.is_empty()) {
            return Vec::new();
        }
        let mut points = Vec::new();
        let mut elapsed = Duration::ZERO;
        for Interval { start, end, histogram, .. } in self.intervals() {
            let duration = end.since(*start);
            // Skip a short interval at the end of a round, because it has too few records for a meaningful rate.
            if duration >= self.interval_length / 4 {
                points.push(TimelinePoint {
                    at_s: rounded(elapsed.as_secs_f64(), 3),
                    seconds: rounded(duration.as_secs_f64(), 3),
                    records_per_s: ratio(histogram.len() as f64, duration.as_secs_f64()).round(),
                    p50_us: quantile_us(histogram, 0.5),
                    p99_us: quantile_us(histogram, 0.99),
                });
            }
            elapsed += duration;
        }
        points
    }

    /// Returns the latency-by-percentile curve, up to the percentile above which only one record remains.
    pub fn percentiles(&self) -> Vec<Percentile> {
        // A tail fraction is the share of the records that lie above a percentile, such as 0.01 for p99.
        let tail_fractions = (0..).map(|step| 10f64.powf(-f64::from(step) / f64::from(POINTS_PER_DECADE)));
        tail_fractions
            .take_while(|tail_fraction| tail_fraction * self.count() as f64 >= 1.0 - 1e-9)
            .map(|tail_fraction| Percentile {
                percentile: rounded(100.0 * (1.0 - tail_fraction), 9),
                us: quantile_us(&self.total, 1.0 - tail_fraction),
            })
            .collect()
    }

    /// Adds the latencies of `other` to the total, but to no interval.
    pub fn add_to_total(&mut self, other: &Latencies) {
        self.total.add(&other.total).expect("all histograms have the same bounds");
    }

    /// Returns the number of recorded latencies.
    pub fn count(&self) -> u64 {
        self.total.len()
    }

    /// The whole run's percentiles.
    pub fn summary(&self) -> LatencySummary {
        let at_quantile = |quantile| quantile_us(&self.total, quantile);
        LatencySummary {
            p50: at_quantile(0.5),
            p90: at_quantile(0.9),
            p99: at_quantile(0.99),
            p999: at_quantile(0.999),
            max: at_quantile(1.0),
        }
    }

    /// Writes the intervals as an HdrHistogram log. The values are in nanoseconds, and the interval maxima in
    /// milliseconds.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub fn write_log(&self, out: &mut impl Write, title: &str) -> Result<(), BenchError> {
        let log_error = |reason: String| BenchError::LatencyLog(reason);
        let start = UNIX_EPOCH + self.start_time();
        let mut serializer = V2DeflateSerializer::new();
        out.write_all(LOG_HEADER.as_bytes()).map_err(|e| log_error(e.to_string()))?;
        let mut builder = IntervalLogWriterBuilder::new();
        for line in title.lines() {
            builder.add_comment(line);
        }
        let mut log = builder
            .with_start_time(start)
            .with_max_value_divisor(1e6)
            .begin_log_with(out, &mut serializer)
            .map_err(|e| log_error(e.to_string()))?;
        for interval in self.intervals() {
            let duration = interval.end.since(interval.start);
            log.write_histogram(&interval.histogram, interval.start_wall, duration, None)
                .map_err(|e| log_error(format!("{e:?}")))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    fn at_ms(millis: u64) -> Moment {
        Moment::default().after(Duration::from_millis(millis))
    }

    #[test]
    fn percentiles_cover_all_records() {
        let mut latencies = Latencies::new(Duration::from_secs(1));
        latencies.begin(at_ms(0), Duration::ZERO);
        latencies.record(at_ms(1), 100_000, 98);
        latencies.record(at_ms(1), 5_000_000, 1);
        latencies.end(at_ms(2));
        latencies.record(at_ms(3), u64::MAX, 1);
        let summary = latencies.summary();
        assert!((summary.p50 - 100.0).abs() < 0.2 && (summary.p99 - 5000.0).abs() < 10.0, "{summary:?}");
        assert!(
            (summary.max / 6e8 - 1.0).abs() < 0.001,
            "a value above the range is clamped, not dropped: {summary:?}"
        );
        assert_eq!(latencies.count(), 100);
    }

    #[test]
    fn timeline_shows_gaps_but_omits_pauses_between_rounds() {
        // Each round has four intervals of 100 ms, with records only in the first and the last. The remaining
        // millisecond is too short to become a point.
        let round = |start: u64| {
            let mut latencies = Latencies::new(Duration::from_secs(1));
            latencies.begin(at_ms(start), Duration::from_millis(start));
            latencies.record(at_ms(start + 50), 1_000_000, 10);
            latencies.record(at_ms(start + 350), 2_000_000, 40);
            latencies.end(at_ms(start + 401));
            latencies
        };
        let mut combined = round(1000);
        combined.append(round(9000));
        let points = combined.timeline();
        let rates: Vec<f64> = points.iter().map(|point| point.records_per_s).collect();
        assert_eq!(rates, [100.0, 0.0, 0.0, 400.0].repeat(2));
        assert_eq!((points[4].at_s, points[5].p99_us), (0.401, 0.0));
        assert_eq!(
            (combined.seconds_before(at_ms(9150)), combined.start_time()),
            (0.551, Duration::from_secs(1))
        );
        let curve = combined.percentiles();
        assert_eq!((curve[0].percentile, curve.last().unwrap().percentile), (0.0, 99.0));
        assert!(curve.is_sorted_by(|a, b| a.us <= b.us) && curve[0].us < 1001.0 && curve[1].us > 1999.0);
    }

    #[test]
    fn latency_log_is_readable_by_hdrhistogram() {
        let mut latencies = Latencies::new(Duration::from_secs(120));
        latencies.begin(at_ms(0), Duration::from_secs(1_700_000_000));
        for second in 0..3u64 {
            for record in 0..10u64 {
                latencies.record(at_ms(second * 1000 + 100 * (record + 1)), 1_000_000 * (second + 1), 1);
            }
        }
        latencies.end(at_ms(3001));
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
        let mut bits = 0u32;
        let mut bit_count = 0u32;
        let mut out = Vec::new();
        for digit in digits {
            bits = (bits << 6) | digit;
            bit_count += 6;
            if bit_count >= 8 {
                bit_count -= 8;
                out.push((bits >> bit_count) as u8);
                bits &= (1 << bit_count) - 1;
            }
        }
        out
    }
}
