//! The program `tidelog`. Its code is a library, which Cargo can compile while the engine is still being optimised.

fn main() -> std::process::ExitCode {
    tidelog_cli::main()
}
