//! The `tidelog` binary. Its code lives in a library, so that Cargo can compile it while the engine is still being
//! optimised.

fn main() -> std::process::ExitCode {
    tidelog_cli::main()
}
