//! The numbers of reasons in answers.

use crate::{BusyReason, InvalidReason, TransferReason, UnavailableReason};

/// A reason that has a number on the wire.
pub(super) trait WireReason: Sized {
    fn code(self) -> u64;

    /// Returns `None` for a code of a later version.
    fn from_code(code: u64) -> Option<Self>;
}

macro_rules! reasons {
    ($($reason:ident { $($variant:ident = $code:literal,)* })*) => {$(
        impl WireReason for $reason {
            fn code(self) -> u64 {
                match self {
                    $($reason::$variant => $code,)*
                }
            }

            fn from_code(code: u64) -> Option<$reason> {
                match code {
                    $($code => Some($reason::$variant),)*
                    _ => None,
                }
            }
        }
    )*};
}

reasons! {
    BusyReason { Load = 0, DiskFull = 1, Transferring = 2, NotGranted = 3, Waits = 4, Audit = 5, }
    UnavailableReason {
        Other = 0, NotBootstrapped = 1, Opening = 2, Stopped = 3, Unreadable = 4, NoSnapshot = 5, Late = 6,
    }
    InvalidReason { Other = 0, NoStateMachine = 1, UnknownNode = 2, NotPermitted = 3, Token = 4, Batch = 5, }
    TransferReason {
        Other = 0, NoVoter = 1, Changing = 2, Unsteady = 3, Behind = 4, Late = 5, Overtaken = 6,
    }
}
