//! A writer that measures the cluster as an application sees it: the latency and the outcome of every append.
//!
//! Times are simulated times since the start of the scenario.

use super::client::Client;
use crate::payload::{AppendId, FIRST_WRITER_ID, LABEL_BYTES};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use tidelog::Outcome;
use tidelog_net::Error;
use tidelog_net::client::writes::AppendOptions;
use tidelog_net::client::{Appended, PartitionId};
use tidelog_sim::World;

/// When a probe sends its next append.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    /// At a steady rate, whether or not earlier appends have ended. A pause of the cluster therefore shows in the
    /// latency of every append that was due during it.
    Every(Duration),
    /// As fast as possible, with this many appends in flight.
    InFlight(usize),
}

/// The load of a probe.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbeOptions {
    pub(super) partition: PartitionId,
    pub(super) pace: Pace,
    /// The size of each append's only record.
    pub(super) record_bytes: usize,
    /// Whether the appends go through a `Writer`. Otherwise they are non-idempotent.
    pub(super) exactly_once: bool,
}

impl ProbeOptions {
    /// Non-idempotent appends of 100 bytes at a steady rate.
    pub(super) const fn small(partition: PartitionId, interval: Duration) -> ProbeOptions {
        ProbeOptions { partition, pace: Pace::Every(interval), record_bytes: 100, exactly_once: false }
    }

    /// Non-idempotent appends of 64 KiB, as fast as possible.
    pub(super) const fn bulk(partition: PartitionId, in_flight: usize) -> ProbeOptions {
        ProbeOptions {
            partition,
            pace: Pace::InFlight(in_flight),
            record_bytes: 64 << 10,
            exactly_once: false,
        }
    }
}

/// The figures of the appends that a probe sent within some period.
#[derive(Clone, Debug)]
pub(super) struct Figures {
    pub(super) appends: usize,
    /// The number of appends that failed without an effect.
    pub(super) rejected: usize,
    /// The number of appends that failed with an unknown outcome.
    pub(super) unknown: usize,
    pub(super) first_error: Option<Error>,
    /// The latencies, including those of failed appends.
    pub(super) p50: Duration,
    pub(super) p90: Duration,
    pub(super) max: Duration,
}

impl Figures {
    #[track_caller]
    pub(super) fn assert_all_acknowledged(&self) {
        let Figures { appends, rejected, unknown, first_error, .. } = self;
        assert_eq!(
            *first_error, None,
            "of {appends} appends, {rejected} were rejected and {unknown} are unknown: {self:?}"
        );
    }
}

struct Sample {
    sent_at: Duration,
    /// The time of the response, and its error.
    end: Option<(Duration, Option<Error>)>,
}

struct State {
    world: World,
    options: ProbeOptions,
    /// All appends, in the order in which they were sent.
    samples: RefCell<Vec<Sample>>,
    /// The number of samples before the oldest one that is still in flight.
    ended_prefix: Cell<usize>,
    in_flight: Cell<usize>,
    is_stopped: Cell<bool>,
}

/// A running writer and its measurements.
pub(super) struct Probe(Rc<State>);

impl Probe {
    /// Starts to append in the background. A client can have only one probe with `exactly_once`.
    pub(super) fn start(client: &Client, world: &World, options: ProbeOptions) -> Probe {
        let (samples, ended_prefix, in_flight, is_stopped) = Default::default();
        let state =
            Rc::new(State { world: world.clone(), options, samples, ended_prefix, in_flight, is_stopped });
        client.spawn(state.clone().send_appends(client.clone()));
        Probe(state)
    }

    /// Sends no further appends.
    pub(super) fn stop(&self) {
        self.0.is_stopped.set(true);
    }

    pub(super) fn has_response(&self) -> bool {
        self.0.ended_prefix.get() > 0
    }

    /// Whether all appends that were sent before `time` have ended.
    pub(super) fn has_ended_before(&self, time: Duration) -> bool {
        self.0.samples.borrow().get(self.0.ended_prefix.get()).is_none_or(|oldest| oldest.sent_at >= time)
    }

    /// Returns the record bytes that were acknowledged within `period`, for each second of it.
    pub(super) fn bytes_per_second(&self, period: Range<Duration>) -> u64 {
        let is_acknowledged =
            |sample: &&Sample| matches!(&sample.end, Some((at, None)) if period.contains(at));
        let bytes =
            self.0.samples.borrow().iter().filter(is_acknowledged).count() * self.0.options.record_bytes;
        u64::try_from(bytes as u128 * 1_000_000 / (period.end - period.start).as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns the figures of the appends that were sent within `period`. They must all have ended.
    pub(super) fn figures(&self, period: Range<Duration>) -> Figures {
        let samples = self.0.samples.borrow();
        let mut latencies = Vec::new();
        let mut errors = Vec::new();
        for sample in samples.iter().filter(|sample| period.contains(&sample.sent_at)) {
            let (ended_at, error) = sample.end.as_ref().expect("the append has ended");
            latencies.push(*ended_at - sample.sent_at);
            errors.extend(error);
        }
        assert!(!latencies.is_empty(), "the probe sent nothing within {period:?}");
        latencies.sort();
        let percentile =
            |percent: usize| latencies[(latencies.len() * percent / 100).min(latencies.len() - 1)];
        let unknown = errors.iter().filter(|error| error.outcome() == Outcome::Unknown).count();
        Figures {
            appends: latencies.len(),
            rejected: errors.len() - unknown,
            unknown,
            first_error: errors.first().copied().cloned(),
            p50: percentile(50),
            p90: percentile(90),
            max: percentile(100),
        }
    }
}

type Response = Pin<Box<dyn Future<Output = Result<Appended, Error>>>>;

impl State {
    fn now(&self) -> Duration {
        Duration::from_nanos(self.world.now())
    }

    async fn send_appends(self: Rc<Self>, client: Client) {
        let ProbeOptions { partition, pace, record_bytes, exactly_once } = self.options;
        let mut writer = match exactly_once {
            true => Some(client.partition(partition).writer().await.expect("the probe's writer opens")),
            false => None,
        };
        let text = "x".repeat(record_bytes - LABEL_BYTES);
        let mut number = 0;
        while !self.is_stopped.get() {
            let sent_at = self.now();
            number += 1;
            let response: Response = match &mut writer {
                Some(writer) => {
                    let append_id = AppendId { client: FIRST_WRITER_ID + client.id(), number, random: 0 };
                    let sent = writer.send([&append_id.payload(0), text.as_bytes()].concat()).await;
                    Box::pin(async move { sent?.await })
                }
                None => Box::pin(client.append_with(partition, AppendOptions::new(), &text)),
            };
            self.track(&client, sent_at, response);
            match pace {
                Pace::Every(interval) => client.sleep(interval).await,
                // The client polls all its tasks again whenever one of them has ended.
                Pace::InFlight(max) => {
                    poll_fn(|_| if self.in_flight.get() < max { Poll::Ready(()) } else { Poll::Pending })
                        .await;
                }
            }
        }
    }

    /// Adds a sample, which a task of its own completes.
    fn track(self: &Rc<Self>, client: &Client, sent_at: Duration, response: Response) {
        let state = self.clone();
        let index = self.samples.borrow().len();
        self.samples.borrow_mut().push(Sample { sent_at, end: None });
        self.in_flight.update(|count| count + 1);
        client.spawn(async move {
            let error = response.await.err();
            let mut samples = state.samples.borrow_mut();
            samples[index].end = Some((state.now(), error));
            state.in_flight.update(|count| count - 1);
            state.ended_prefix.update(|prefix| {
                prefix + samples[prefix..].iter().take_while(|sample| sample.end.is_some()).count()
            });
        });
    }
}
