//! The human-readable text form of a report.

use super::Report;
use crate::slow_batches::{SlowBatchTotals, SlowBatches};
use crate::statistics::format_number;
use core::fmt::{self, Display, Formatter};

impl Display for SlowBatches {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut causes = Vec::from_iter(&self.0);
        causes.sort_by_key(|(_, totals)| core::cmp::Reverse(totals.lost_us));
        let text = |(cause, SlowBatchTotals { batches, lost_us }): (&String, &SlowBatchTotals)| {
            format!("{cause} {batches} ({} ms)", format_number(*lost_us as f64 / 1e3))
        };
        write!(f, "batches by cause (time lost): {}", Vec::from_iter(causes.into_iter().map(text)).join(", "))
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} {}: {}, {:.1} s", self.name, self.workload, self.shape, self.seconds)?;
        self.write_environment(f)?;
        self.write_totals(f)?;
        writeln!(f, "  over {} rounds: median (lowest to highest)", self.rounds.len())?;
        for metric in self.metric_names() {
            self.spread(&metric).map_or(Ok(()), |spread| writeln!(f, "    {metric:<22} {spread}"))?;
        }
        if let Some(device) = &self.device {
            write!(f, "{device}")?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "  note       {note}"))
    }
}

impl Report {
    fn write_environment(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let host = &self.host;
        writeln!(f, "  host       {} × {}, Linux {}", host.cores, host.cpu, host.kernel)?;
        if let Some(filesystem) = &host.filesystem {
            let device = host.device.as_deref().unwrap_or("unknown");
            let cache = host.write_cache.as_deref().unwrap_or("cache unknown");
            writeln!(f, "  disk       {device} ({cache}), {filesystem}")?;
        }
        writeln!(f, "  build      {} {}", self.build.version, self.build.id)?;
        if !self.profile.is_empty() {
            writeln!(f, "  profile    {}", self.profile)?;
        }
        if !self.settings.is_empty() {
            let assignments: Vec<String> =
                self.settings.iter().map(|(key, value)| format!("{key} = {value}")).collect();
            writeln!(f, "  settings   {}", assignments.join(", "))?;
        }
        Ok(())
    }

    fn write_totals(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "  throughput {:.0} records/s, {:.1} MB/s", self.records_per_s, self.bytes_per_s / 1e6)?;
        let latency = &self.latency_us;
        if latency.max > 0.0 {
            writeln!(
                f,
                "  latency µs p50 {:.0}  p90 {:.0}  p99 {:.0}  p99.9 {:.0}  max {:.0}",
                latency.p50, latency.p90, latency.p99, latency.p999, latency.max
            )?;
        }
        if let Some(gb) = self.written_gb_per_day {
            writeln!(f, "  writes     {} GB a day at this load", format_number(gb))?;
        }
        // A report merged from several load generators has no CPU times.
        if self.cpu_us_per_record > 0.0 {
            writeln!(
                f,
                "  cpu µs/rec {:.2} (load generator {:.2}, servers {:.2}); other processes kept {:.2} cores busy",
                self.cpu_us_per_record,
                self.cpu_load_us_per_record,
                self.cpu_servers_us_per_record,
                self.other_cores
            )?;
        }
        if let (Some(write_amplification), Some(flushes)) = (self.disk_bytes_per_payload_byte, self.flushes) {
            write!(f, "  device     {write_amplification:.2} bytes written per payload byte")?;
            if let (Some(read_amplification), Some(busy_percent)) =
                (self.disk_read_bytes_per_payload_byte, self.disk_busy_percent)
            {
                write!(f, " and {read_amplification:.2} read, {busy_percent} % busy")?;
            }
            write!(f, ", {flushes} flushes")?;
            match self.records_per_batch {
                Some(records) => writeln!(f, ", {records:.1} records per batch")?,
                None => writeln!(f)?,
            }
        }
        if !self.slow_batches.is_empty() {
            writeln!(f, "  slow       {}", self.slow_batches)?;
        }
        if let (Some(due), Some(late)) = (self.due, self.late) {
            writeln!(
                f,
                "  scheduled  {due} records, of which {late} were acknowledged only after the measurement ended"
            )?;
        }
        if self.errors > 0 {
            let errors = &self.error_kinds;
            writeln!(
                f,
                "  not acked  {} (busy {}, rejected {}, unknown {}, unanswered {}, unsent {})",
                self.errors, errors.busy, errors.rejected, errors.unknown, errors.unanswered, errors.unsent
            )?;
        }
        Ok(())
    }
}
