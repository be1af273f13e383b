//! [`CachedCatalog`]: the backend of handles whose log was looked up in a cached copy of the catalog.
//!
//! A stale copy may still map a name to a log that has since been deleted and created again. The response "the log was
//! deleted" is then true of the partition that received the request, but false of the name that the caller opened. So
//! these handles report [`Error::StaleCatalog`](crate::Error::StaleCatalog) instead, for every kind of request.

use crate::backend::{Backend, Clock, OpenLogs, Responder, SendOptions};
use std::sync::Arc;
use tidelog_io::Waker;
use tidelog_protocol::Request;
use tidelog_types::PartitionId;

/// Delegates to the wrapped backend, and marks each responder so that it translates the error for a deleted log.
#[derive(Debug)]
pub(crate) struct CachedCatalog(pub(crate) Arc<dyn Backend>);

impl Backend for CachedCatalog {
    fn for_partition(self: Arc<Self>, partition: PartitionId) -> Arc<dyn Backend> {
        Arc::new(CachedCatalog(Arc::clone(&self.0).for_partition(partition)))
    }

    fn submit(&self, request: Request, send_options: &SendOptions, responder: Responder) -> Option<&Waker> {
        self.0.submit(request, send_options, responder.for_cached_catalog())
    }

    fn on_read_dropped(&self, partition: PartitionId) {
        self.0.on_read_dropped(partition);
    }

    fn reads_locally(&self) -> bool {
        self.0.reads_locally()
    }

    fn cluster_tag(&self) -> Option<u32> {
        self.0.cluster_tag()
    }

    fn clock(&self) -> &Clock {
        self.0.clock()
    }

    fn open_logs(&self) -> &OpenLogs {
        self.0.open_logs()
    }
}
