//! The numeric wire codes of the reason enums in error responses. The enums document the meaning of each reason, and
//! `docs/internals/formats/wire.md` lists the codes.

use crate::{BusyReason, InvalidReason, TransferReason, UnavailableReason};

/// A reason that is encoded as a numeric code on the wire.
pub(super) trait WireReason: Sized {
    fn code(self) -> u64;

    /// Returns `None` for a code that was added in a later version.
    fn from_code(code: u64) -> Option<Self>;
}

/// Implements `WireReason` for each listed enum, from its table of variants and codes.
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
        Other = 0, NotBootstrapped = 1, Recovering = 2, Stopped = 3, Unreadable = 4, NoSnapshot = 5, TimedOut = 6,
    }
    InvalidReason {
        Other = 0, NoStateMachine = 1, UnknownNode = 2, NotPermitted = 3, Token = 4, Batch = 5, Schema = 6,
        NewerVersion = 7,
    }
    TransferReason {
        Other = 0, NotVoter = 1, ChangeInProgress = 2, Unhealthy = 3, Behind = 4, TimedOut = 5, OtherLeaderElected = 6,
    }
}
