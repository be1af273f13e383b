//! The tests of the store.

mod kills;
mod power;
mod suite;
