//! [`QueryBody`]: what a query asks of a state machine.

use bytes::Bytes;
use std::any::Any;
use std::sync::Arc;

/// A function to which a node lends one of its state machines.
pub type StateReader = Arc<dyn Fn(&dyn Any) + Send + Sync>;

/// What a query asks of a state machine. It dereferences to the encoded query, which is empty for a function.
#[derive(Clone)]
pub enum QueryBody {
    /// A query in the state machine's own encoding, of at most
    /// [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX) bytes.
    Encoded(Bytes),
    /// A function that reads the state directly. Such a query never leaves its process.
    Function(StateReader),
}

impl std::ops::Deref for QueryBody {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            QueryBody::Encoded(bytes) => bytes,
            QueryBody::Function(_) => &[],
        }
    }
}

impl From<Bytes> for QueryBody {
    fn from(bytes: Bytes) -> QueryBody {
        QueryBody::Encoded(bytes)
    }
}

impl From<Vec<u8>> for QueryBody {
    fn from(bytes: Vec<u8>) -> QueryBody {
        QueryBody::Encoded(bytes.into())
    }
}

impl PartialEq for QueryBody {
    fn eq(&self, other: &QueryBody) -> bool {
        match (self, other) {
            (QueryBody::Encoded(this), QueryBody::Encoded(other)) => this == other,
            (QueryBody::Function(this), QueryBody::Function(other)) => Arc::ptr_eq(this, other),
            _ => false,
        }
    }
}

impl Eq for QueryBody {}

impl std::fmt::Debug for QueryBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            QueryBody::Encoded(bytes) => bytes.fmt(f),
            QueryBody::Function(_) => f.write_str("Function"),
        }
    }
}
