//! The `tidelog` binary. Its code lives in a library, so that Cargo can compile it while the engine is still being
//! optimised.

/// The allocator of musl has a single lock, for which the shards would wait.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    tidelog_cli::main()
}
