//! Opening an I/O backend (io_uring, or blocking system calls), and the errors that tell the operator how to fix a
//! failure.

use crate::blocking::BlockingIo;
#[cfg(feature = "uring")]
use crate::uring::UringIo;
use crate::{BackEnd, Capabilities, Io, IoOptions};

/// The reason why a backend cannot be opened. The message tells the operator what to change.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackEndError {
    /// The kernel supports io_uring, but this process is not allowed to use it.
    #[error(
        "io_uring is forbidden here: {reason}. Allow it, or set `backend = \"blocking\"` under [io] in the configuration"
    )]
    Forbidden {
        /// The setting that forbids it.
        reason: &'static str,
    },
    /// The kernel has no io_uring, or a seccomp filter hides it.
    #[error(
        "io_uring is not available (kernel {kernel}; a container's seccomp filter may hide it). Use Linux 5.11 or \
         later, or set `backend = \"blocking\"` under [io] in the configuration"
    )]
    Absent {
        /// The kernel's release.
        kernel: String,
    },
    /// The limit on locked memory is too low to create a ring.
    #[error(
        "not enough memory to set up io_uring: raise the limit on locked memory (`ulimit -l`), or set `backend = \
         \"blocking\"` under [io] in the configuration"
    )]
    Memory,
    /// The kernel's io_uring is too old.
    #[error(
        "io_uring in kernel {kernel} does not support: {missing}. Use Linux 5.11 or later, or set `backend = \
         \"blocking\"` under [io] in the configuration"
    )]
    Missing {
        /// The kernel's release.
        kernel: String,
        /// The missing operations.
        missing: String,
    },
    /// This binary was built without the `uring` feature.
    #[error(
        "this binary was built without io_uring. Use a build with io_uring, or set `backend = \"blocking\"` under [io] \
         in the configuration"
    )]
    NotBuilt,
    /// The options cannot be satisfied.
    #[error("{message}")]
    Options {
        /// Names the option and explains the problem.
        message: String,
    },
    /// A system call failed for another reason.
    #[error("{operation}: {message}")]
    System {
        /// The system call.
        operation: &'static str,
        /// The system's error message.
        message: String,
    },
}

impl BackEndError {
    /// Describes the cause, without the advice on how to fix it.
    pub(crate) fn cause(&self) -> String {
        match self {
            BackEndError::Forbidden { reason } => (*reason).into(),
            BackEndError::Absent { kernel } => {
                format!("kernel {kernel} does not support it, or a seccomp filter hides it")
            }
            BackEndError::Memory => "the limit on locked memory (`ulimit -l`) is too low".into(),
            BackEndError::Missing { kernel, missing } => {
                format!("kernel {kernel} does not support: {missing}")
            }
            BackEndError::NotBuilt => "this binary was built without it".into(),
            BackEndError::Options { .. } | BackEndError::System { .. } => self.to_string(),
        }
    }
}

impl BackEnd {
    /// Returns io_uring if the calling thread may use it, and blocking calls otherwise.
    pub fn best() -> BackEnd {
        if try_uring(&IoOptions::small()).is_ok() { BackEnd::Uring } else { BackEnd::Blocking }
    }
}

/// Checks that io_uring is usable by opening a ring and closing it again.
#[cfg(feature = "uring")]
pub(crate) fn try_uring(options: &IoOptions) -> Result<Capabilities, BackEndError> {
    UringIo::open_without_logging(options).map(|io| io.capabilities().clone())
}

#[cfg(not(feature = "uring"))]
pub(crate) fn try_uring(_: &IoOptions) -> Result<Capabilities, BackEndError> {
    Err(BackEndError::NotBuilt)
}

/// Opens a backend for the calling thread. It must be used and dropped on that thread.
///
/// # Errors
/// See [`BackEndError`].
///
/// # Examples
/// ```
/// use tidelog_io::{BackEnd, Foreground, IoOptions, Op, Output, open_back_end};
/// let mut io = open_back_end(BackEnd::Blocking, &IoOptions::small())?;
/// let mut foreground = Foreground::new(io.as_mut());
/// let names = foreground.run(Op::List { path: "/".into() });
/// assert!(matches!(names, Ok(Output::Names(_))));
/// # Ok::<(), tidelog_io::BackEndError>(())
/// ```
pub fn open_back_end(kind: BackEnd, options: &IoOptions) -> Result<Box<dyn Io>, BackEndError> {
    Ok(match kind {
        #[cfg(feature = "uring")]
        BackEnd::Uring => Box::new(UringIo::open(options)?),
        #[cfg(not(feature = "uring"))]
        BackEnd::Uring => return Err(BackEndError::NotBuilt),
        BackEnd::Blocking => Box::new(BlockingIo::open(options)?),
    })
}
