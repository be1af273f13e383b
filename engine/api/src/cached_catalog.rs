//! [`CachedCatalog`]: the back-end of handles whose log was looked up in a cached copy of the catalog.
//!
//! A copy may still give a name to a log that has been deleted and created again. The answer "the log was deleted" is then
//! true of the partition that was asked, but false of the name that the caller has opened. So these handles report
//! [`Error::StaleCatalog`](crate::Error::StaleCatalog) instead, for every kind of request.

use crate::backend::{Backend, Clock, OpenLogs, Responder, Via};
use std::sync::Arc;
use tidelog_io::Waker;
use tidelog_protocol::Request;
use tidelog_types::PartitionId;

#[derive(Debug)]
pub(crate) struct CachedCatalog(pub(crate) Arc<dyn Backend>);

impl Backend for CachedCatalog {
    fn for_partition(self: Arc<Self>, partition: PartitionId) -> Arc<dyn Backend> {
        Arc::new(CachedCatalog(Arc::clone(&self.0).for_partition(partition)))
    }

    fn submit(&self, request: Request, via: &Via, responder: Responder) -> Option<&Waker> {
        self.0.submit(request, via, responder.for_cached_catalog())
    }

    fn note_dropped(&self, partition: PartitionId) {
        self.0.note_dropped(partition);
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
