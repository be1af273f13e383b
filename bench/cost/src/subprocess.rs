//! Runs this program again under a tool, such as valgrind, that counts its work.

use crate::Result;
use std::path::Path;
use std::process::{Command, Stdio};

/// Valgrind counts each byte of `rep movsb` and `rep stosb` as an instruction. These settings keep glibc on
/// its vector loops.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x40000000:glibc.cpu.x86_rep_stosb_threshold=0x40000000";

/// Runs this program under the tool, without the caller's environment. Returns its standard output.
pub(crate) fn run(tool: &mut Command, arguments: &[&str], dir: &Path) -> Result<String> {
    tool.arg(std::env::current_exe()?).args(arguments).current_dir(dir);
    tool.env_clear()
        .env("GLIBC_TUNABLES", GLIBC_TUNABLES)
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    let name = tool.get_program().display().to_string();
    let output =
        tool.output().map_err(|error| format!("cannot run {name}: {error}. Install the package {name}"))?;
    if !output.status.success() {
        return Err(format!(
            "{tool:?} failed ({}):\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        )
        .into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the number of instructions in a callgrind profile.
pub(crate) fn parse_total(profile: &str) -> Result<u64> {
    let total =
        profile.lines().find_map(|line| line.strip_prefix("totals:")).ok_or("the profile has no total")?;
    Ok(total.trim().parse()?)
}

/// Turns the instrumentation of the valgrind that runs this process on or off. Valgrind polls for such commands only
/// while the process executes, so this function spins instead of blocking.
pub(crate) fn set_instrumentation(state: &str) {
    let mut vgdb = Command::new("vgdb");
    vgdb.args([&format!("--pid={}", std::process::id()), "instrumentation", state]).stderr(Stdio::null());
    let mut vgdb = vgdb.spawn().expect("vgdb, which is part of valgrind, is installed");
    while vgdb.try_wait().expect("the status of the vgdb process can be read").is_none() {
        (0..10_000).for_each(|step| _ = std::hint::black_box(step));
    }
}
