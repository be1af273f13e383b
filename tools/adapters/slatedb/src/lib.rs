#![doc = include_str!("../README.md")]

mod admin;
mod collector;
mod error;
mod format;
mod reader;
mod retry;
mod wal;
mod writer;

pub use slatedb;
pub use wal::TidelogWal;
