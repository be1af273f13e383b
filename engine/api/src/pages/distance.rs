//! [`Distance`]: finds out whether a stream's pages are slow because its node is far away.
//!
//! A page is also slow if the node reads it from a slow disk, or if the link has little bandwidth. More reads in flight
//! would then only take memory, and lengthen a queue that other requests share. So before a stream widens its window,
//! it measures the round trip with a read of an empty range, which involves neither the disk nor the other replicas.

use super::page_read::PageRead;
use crate::window::LONG_PATH_LATENCY;
use crate::{Error, Partition, Pending};
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use core::time::Duration;
use tidelog_protocol::{ConsistencyLevel, Records, Start};
use tidelog_types::{Monotonic, Offset};

/// How long a node counts as near. The next measurement may find another node, for example after a failover.
const NEAR_VALIDITY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) enum Distance {
    #[default]
    Unknown,
    Measuring {
        response: Pending<Box<Records>>,
        sent_at: Monotonic,
    },
    Near {
        until: Monotonic,
    },
    Far,
}

impl Distance {
    pub(super) fn is_near(&self, now: Monotonic) -> bool {
        matches!(self, Distance::Near { until } if now < *until)
    }

    pub(super) fn is_far(&self) -> bool {
        matches!(self, Distance::Far)
    }

    /// Measures the distance, unless it is known.
    pub(super) fn poll_measure(
        &mut self,
        cx: &mut Context<'_>,
        partition: &Partition,
    ) -> Poll<Result<(), Error>> {
        loop {
            let now = partition.backend().clock().now();
            *self = match self {
                Distance::Far => return Poll::Ready(Ok(())),
                Distance::Near { until } if now < *until => return Poll::Ready(Ok(())),
                Distance::Unknown | Distance::Near { .. } => {
                    let read = PageRead::new(Start::First, Some(Offset::ZERO), 1, ConsistencyLevel::Local);
                    Distance::Measuring { response: read.send(partition), sent_at: now }
                }
                Distance::Measuring { response, sent_at } => match ready!(Pin::new(response).poll(cx)) {
                    Ok(_) if now.since(*sent_at) >= LONG_PATH_LATENCY => Distance::Far,
                    Ok(_) => Distance::Near { until: now.after(NEAR_VALIDITY) },
                    Err(error) => {
                        *self = Distance::Unknown;
                        return Poll::Ready(Err(error));
                    }
                },
            };
        }
    }
}
