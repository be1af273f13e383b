//! A real SlateDB on an embedded node and an object store in memory.

mod admin;
mod fixture;
mod reads;
mod writes;
