//! This crate has no code. Its manifest enables features of dependencies that the program does not need itself.
//!
//! Cargo chooses the features of each dependency anew for every command. Without this crate, `cargo test --workspace`
//! would enable a few more than `cargo run`, and compile most of Tidelog again. `docs/design/build.md` says how to update
//! the list.
