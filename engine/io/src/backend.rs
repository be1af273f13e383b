//! Opening a back-end. Errors say what to change.

use crate::blocking::BlockingIo;
#[cfg(feature = "uring")]
use crate::uring::UringIo;
use crate::{BackEnd, Capabilities, Io, IoOptions};

/// The reason why a back-end cannot be opened. The text says what to change.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackEndError {
    /// The kernel has io_uring, but this process must not use it.
    #[error(
        "io_uring is forbidden here: {reason}. Allow it, or set `backend = \"blocking\"` under [io] in the configuration"
    )]
    Forbidden {
        /// The setting that forbids it.
        reason: &'static str,
    },
    /// The kernel has no io_uring, or a filter hides it.
    #[error(
        "io_uring is not there (kernel {kernel}; a container's filter may hide it). Use Linux 5.11 or later, \
         or set `backend = \"blocking\"` under [io] in the configuration"
    )]
    Absent {
        /// The kernel's release.
        kernel: String,
    },
    /// The process can lock too little memory.
    #[error(
        "the kernel has no memory for an io_uring: raise the limit on locked memory (`ulimit -l`), or set \
         `backend = \"blocking\"` under [io] in the configuration"
    )]
    Memory,
    /// The kernel's io_uring is too old.
    #[error(
        "the io_uring of kernel {kernel} lacks: {missing}. Use Linux 5.11 or later, or set `backend = \"blocking\"` \
         under [io] in the configuration"
    )]
    Missing {
        /// The kernel's release.
        kernel: String,
        /// The missing operations.
        missing: String,
    },
    /// This program was built without the feature `uring`.
    #[error(
        "this program was built without io_uring. Use one with it, or set `backend = \"blocking\"` under [io] in the \
         configuration"
    )]
    NotBuilt,
    /// The options cannot be met.
    #[error("{what}")]
    Options {
        /// The option, and the reason.
        what: String,
    },
    /// Something else failed.
    #[error("{what}: {message}")]
    System {
        /// The system call.
        what: &'static str,
        /// The system's error message.
        message: String,
    },
}

impl BackEndError {
    /// The cause, without the advice.
    pub(crate) fn cause(&self) -> String {
        match self {
            BackEndError::Forbidden { reason } => (*reason).into(),
            BackEndError::Absent { kernel } => format!("kernel {kernel} lacks it, or a filter hides it"),
            BackEndError::Memory => "the limit on locked memory (`ulimit -l`) is too low".into(),
            BackEndError::Missing { kernel, missing } => format!("that of kernel {kernel} lacks: {missing}"),
            BackEndError::NotBuilt => "this program was built without it".into(),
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

/// Opens a ring and closes it again.
#[cfg(feature = "uring")]
pub(crate) fn try_uring(options: &IoOptions) -> Result<Capabilities, BackEndError> {
    UringIo::open_silently(options).map(|io| io.capabilities().clone())
}

#[cfg(not(feature = "uring"))]
pub(crate) fn try_uring(_: &IoOptions) -> Result<Capabilities, BackEndError> {
    Err(BackEndError::NotBuilt)
}

/// Opens a back-end for the calling thread. It must be used and dropped on that thread.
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
