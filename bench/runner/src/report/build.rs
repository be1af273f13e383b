//! Identifies the build of the benchmark executable.

use serde::{Deserialize, Serialize};
use std::io::Read;
use std::sync::OnceLock;

/// The build of the executable that took the measurements.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Build {
    /// The version of the package.
    pub version: String,
    /// `false` for a development build, whose results are not meaningful, and `None` if unknown.
    pub optimised: Option<bool>,
    /// The CRC-32C of the executable in hexadecimal digits, or empty if it cannot be read.
    pub id: String,
}

impl Build {
    /// Describes the running executable. The first call reads the whole file to compute its checksum.
    pub fn current() -> Build {
        static ID: OnceLock<String> = OnceLock::new();
        Build {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            optimised: Some(!tidelog_io::IS_DEV_BUILD),
            id: ID
                .get_or_init(|| executable_checksum().map(|crc| format!("{crc:08x}")).unwrap_or_default())
                .clone(),
        }
    }
}

fn executable_checksum() -> std::io::Result<u32> {
    let mut file = std::fs::File::open("/proc/self/exe")?;
    let mut crc = 0;
    let mut chunk = vec![0; 1 << 20];
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(crc),
            bytes => crc = crc32c::crc32c_append(crc, &chunk[..bytes]),
        }
    }
}
