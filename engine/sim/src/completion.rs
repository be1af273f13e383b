//! The completions of operations that fail or are cancelled.

use tidelog_io::{Completion, IoError, IoErrorKind, IoTag};

pub(crate) fn failed_completion(
    tag: IoTag,
    kind: IoErrorKind,
    operation: &'static str,
    subject: &str,
    message: &str,
) -> Completion {
    Completion {
        tag,
        result: Err(IoError { kind, operation, subject: subject.to_owned(), message: message.to_owned() }),
    }
}

pub(crate) fn cancelled_completion(tag: IoTag, reason: &str) -> Completion {
    failed_completion(tag, IoErrorKind::Cancelled, "wait", "", reason)
}
