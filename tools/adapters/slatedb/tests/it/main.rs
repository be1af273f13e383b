//! Tests a real SlateDB against an embedded node and an in-memory object store.

mod admin;
mod fixture;
mod reads;
mod writes;
