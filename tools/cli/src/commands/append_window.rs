//! [`AppendWindow`]: decides how many batches `tidelog append` keeps in flight.
//!
//! Too few batches leave a long network path idle. Too many queue up on a narrow path until they time out, and their
//! outcome is then unknown.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::internal::request::Reply;
use tidelog::writes::Completed;
use tidelog_net::client::internal::{Departure, Window};
use tidelog_types::{Generation, Monotonic};

/// The number of batches in flight without `--in-flight`, on a short and on a long path. The second number is as many
/// as a node accepts on a connection by default, and as many retries as a session recognises.
const BATCHES_DEFAULT: usize = 256;
const LONG_PATH_BATCHES: usize = 4096;
/// The bytes in flight from which batches wait on any path, so that the client's own limit of 64 MiB rejects none.
const BYTES_MAX: usize = 32 << 20;
/// The approximate size of an append's frame without its payload.
const OVERHEAD_BYTES: usize = 64;

/// The batches in flight, and the capacity of the path to the leader.
pub(super) struct AppendWindow {
    /// The limit that the user has chosen.
    in_flight_max: Option<usize>,
    window: Window,
    /// The size and the departure of each batch in flight, by sequence number.
    batches: BTreeMap<u64, (usize, Departure)>,
    bytes: usize,
    /// The generation (Raft's term) of the last acknowledged batch. Another generation may have another leader.
    generation: Option<Generation>,
}

impl AppendWindow {
    pub(super) fn new(in_flight_max: Option<u32>, timeout: Duration) -> AppendWindow {
        let in_flight_max = in_flight_max.map(|batches| batches as usize);
        AppendWindow {
            in_flight_max,
            window: Window::for_timeout(timeout),
            batches: BTreeMap::new(),
            bytes: 0,
            generation: None,
        }
    }

    /// The most batches that are ever in flight.
    pub(super) fn batches_max(&self) -> usize {
        self.in_flight_max.unwrap_or(LONG_PATH_BATCHES)
    }

    /// Whether another batch may be sent now.
    pub(super) fn has_room(&self) -> bool {
        let is_needed = self.batches.len() < self.in_flight_max.unwrap_or(BATCHES_DEFAULT)
            || self.bytes < self.window.target();
        is_needed
            && self.batches.len() < self.batches_max()
            && self.bytes < self.window.limit().min(BYTES_MAX)
    }

    pub(super) fn on_send(&mut self, sequence: u64, payload_bytes: usize, now: Monotonic) {
        let bytes = payload_bytes + OVERHEAD_BYTES;
        self.bytes += bytes;
        let departure = Departure { at: now, bytes_in_flight: self.bytes, is_alone: self.batches.is_empty() };
        self.batches.insert(sequence, (bytes, departure));
    }

    /// Handles the result of a batch, whose tag is its sequence number.
    pub(super) fn on_result(&mut self, completed: &Completed<Reply>) {
        let generation = match &completed.outcome {
            Ok(Reply::Appended { position, .. }) => Some(position.generation),
            _ => None,
        };
        self.complete(completed.tag, generation, completed.at);
    }

    /// Releases a batch. `generation` is set if it was acknowledged.
    fn complete(&mut self, sequence: u64, generation: Option<Generation>, now: Monotonic) {
        let Some((bytes, departure)) = self.batches.remove(&sequence) else { return };
        self.bytes -= bytes;
        if let Some(generation) = generation {
            if self.generation.replace(generation) != Some(generation) {
                self.window.on_path_changed();
            }
            self.window.on_response(departure, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of batches in flight after several round trips, in each of which the window is filled.
    fn batches_in_flight(
        in_flight_max: Option<u32>,
        batch_bytes: usize,
        round_trip_ms: u64,
        bytes_per_ms: usize,
    ) -> u64 {
        let (mut window, mut now, mut batches) =
            (AppendWindow::new(in_flight_max, Duration::from_secs(5)), Monotonic(0), 0);
        for _ in 0..8 {
            batches = 0;
            while window.has_room() {
                window.on_send(batches, batch_bytes, now);
                batches += 1;
            }
            let sent_at = now;
            for batch in 0..batches {
                let transfer_ms = (batch + 1) * batch_bytes as u64 / bytes_per_ms as u64;
                now = sent_at.after(Duration::from_millis(round_trip_ms + transfer_ms));
                window.complete(batch, Some(Generation(1)), now);
            }
        }
        batches
    }

    #[test]
    fn default_grows_only_on_long_path() {
        let batches =
            |in_flight_max, round_trip_ms| batches_in_flight(in_flight_max, 100, round_trip_ms, 50_000);
        assert_eq!([batches(None, 1), batches(None, 80), batches(Some(300), 80)], [256, 4096, 300]);
    }

    #[test]
    fn narrow_path_gets_about_one_second_of_batches() {
        assert!((10..=20).contains(&batches_in_flight(Some(4096), 100_000, 20, 1000)));
    }
}
