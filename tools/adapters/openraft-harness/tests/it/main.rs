//! Integration tests of the openraft log store.

mod kills;
mod power_loss;
mod suite;
