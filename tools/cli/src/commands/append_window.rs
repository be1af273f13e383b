//! [`AppendWindow`]: decides how many batches `tidelog append` keeps in flight.
//!
//! On a link with little bandwidth, the batches that `--in-flight` permits would queue up until they time out, and
//! their outcome would then be unknown.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::internal::request::Reply;
use tidelog::writes::Completed;
use tidelog_net::client::internal::{Departure, Window};
use tidelog_types::{Generation, Monotonic};

/// Further batches wait once this many bytes are in flight, however fast the path is. That stays below the client's own
/// limit of 64 MiB, so the client rejects no batch.
const BYTES_MAX: usize = 32 << 20;
/// The approximate size of an append's frame without its payload.
const OVERHEAD_BYTES: usize = 64;

/// The batches in flight, and the capacity of the path to the leader.
pub(super) struct AppendWindow {
    /// The limit that the user has chosen.
    in_flight_max: usize,
    window: Window,
    /// The size and the departure of each batch in flight, by sequence number.
    batches: BTreeMap<u64, (usize, Departure)>,
    bytes: usize,
    /// The generation of the last acknowledged batch. Another generation may have another leader.
    generation: Option<Generation>,
}

impl AppendWindow {
    pub(super) fn new(in_flight_max: usize, timeout: Duration) -> AppendWindow {
        AppendWindow {
            in_flight_max,
            window: Window::for_timeout(timeout),
            batches: BTreeMap::new(),
            bytes: 0,
            generation: None,
        }
    }

    /// Whether another batch may be sent now.
    pub(super) fn has_room(&self) -> bool {
        self.batches.len() < self.in_flight_max && self.bytes < self.window.limit().min(BYTES_MAX)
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
        in_flight_max: usize,
        batch_bytes: usize,
        round_trip_ms: u64,
        bytes_per_ms: usize,
    ) -> u64 {
        let mut window = AppendWindow::new(in_flight_max, Duration::from_secs(5));
        let mut now = Monotonic(0);
        let mut batches = 0;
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
    fn wide_path_gets_as_many_batches_as_the_user_permits() {
        let batches =
            |in_flight_max, round_trip_ms| batches_in_flight(in_flight_max, 100, round_trip_ms, 50_000);
        assert_eq!([batches(256, 1), batches(4096, 80), batches(300, 80)], [256, 4096, 300]);
    }

    #[test]
    fn narrow_path_gets_about_one_second_of_batches() {
        assert!((10..=20).contains(&batches_in_flight(4096, 100_000, 20, 1000)));
    }
}
