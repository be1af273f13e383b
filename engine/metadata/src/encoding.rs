//! The encoding of one part of the core's state. The snapshot frames these parts, and the history of key changes
//! encodes itself in small parts.

/// Serializes a part of the state, without a length prefix.
pub(crate) fn encode(part: &impl serde::Serialize) -> Vec<u8> {
    postcard::to_vec(part).expect("the state consists only of numbers, strings and lists")
}
