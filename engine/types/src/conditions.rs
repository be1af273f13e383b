//! The conditions of appends: an expected end of the log, and fences.

use crate::{At, SessionRef};
use core::num::NonZeroU128;

/// The number of a resource in fences. Numbers from 2^127 on are hashes of the names that the consistent core knows.
/// Programs number their own resources below that. There is no arithmetic on these numbers.
///
/// # Examples
/// ```
/// use tidelog_types::ResourceId;
/// assert_eq!(ResourceId::new(7), Some(ResourceId::own(7)));
/// assert!(!ResourceId::own(7).is_named() && ResourceId::named(7).is_named());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(from = "NonZeroU128", into = "NonZeroU128")]
#[repr(C, packed(8))]
pub struct ResourceId(NonZeroU128);

// Every entry has room for a fence, so its size and alignment also affect appends without one.
const _: () = assert!(size_of::<Option<Fence>>() == 24 && align_of::<Fence>() <= 8);

impl ResourceId {
    /// The lowest number of a resource of the consistent core.
    pub const NAMED_FROM: ResourceId = ResourceId::named(0);

    /// The right to write a partition. Only a take-over raises its token.
    pub const WRITER: ResourceId = ResourceId::new((1 << 127) - 1).expect("bits are set");

    /// The resource with this number; none for 0.
    pub const fn new(number: u128) -> Option<ResourceId> {
        match NonZeroU128::new(number) {
            Some(number) => Some(ResourceId(number)),
            None => None,
        }
    }

    /// A resource that the program numbers itself.
    ///
    /// # Panics
    /// If the number is 0.
    pub const fn own(number: u64) -> ResourceId {
        ResourceId::new(number as u128).expect("resources are numbered from 1")
    }

    /// A resource of the consistent core, by the hash of its name.
    pub const fn named(hash: u128) -> ResourceId {
        ResourceId::new(hash | 1 << 127).expect("a bit is set")
    }

    /// From the low and the high half of its number; none if both are 0.
    pub const fn from_halves([low, high]: [u64; 2]) -> Option<ResourceId> {
        ResourceId::new((high as u128) << 64 | low as u128)
    }

    /// The low and the high half of its number, as formats have them.
    pub const fn halves(self) -> [u64; 2] {
        [self.get() as u64, (self.get() >> 64) as u64]
    }

    /// The bare number.
    pub const fn get(self) -> u128 {
        self.0.get()
    }

    /// Whether the consistent core grants its tokens.
    #[inline]
    pub const fn is_named(self) -> bool {
        self.get() >= ResourceId::NAMED_FROM.get()
    }
}

impl From<NonZeroU128> for ResourceId {
    fn from(number: NonZeroU128) -> ResourceId {
        ResourceId(number)
    }
}

impl From<ResourceId> for NonZeroU128 {
    fn from(resource: ResourceId) -> NonZeroU128 {
        resource.0
    }
}

impl core::fmt::Debug for ResourceId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "ResourceId({self})")
    }
}

impl core::fmt::Display for ResourceId {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "{}", self.get())
    }
}

/// A resource that the writer holds, with the writer's fencing token. Later holders have higher tokens. A log accepts
/// no entry whose token is below its highest token of the same resource.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize)]
pub struct Fence {
    /// The resource.
    pub resource: ResourceId,
    /// The token, from 1.
    pub token: u64,
}

impl Fence {
    /// The fence of the writer that has taken a partition over with this token.
    pub const fn writer(token: u64) -> Fence {
        Fence { resource: ResourceId::WRITER, token }
    }
}

/// The ground on which a caller trims, seals, or changes a cursor. Each partition judges it in its own log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub enum Authority {
    /// The caller has no token. It cannot trim or seal a partition that requires fences or was taken over. It cannot
    /// change a cursor that was set with a token.
    #[default]
    None,
    /// The caller has this fence, which must not be outdated.
    Fence(Fence),
    /// No token is checked. This is for operators, and for collectors that run outside the writer. A forced trim still
    /// stops at cursors.
    Force,
    /// Like [`Self::Force`], but a trim also removes records that are kept for a backup. It needs the right `admin`.
    Admin,
}

impl Authority {
    /// The fence, if there is one.
    pub const fn fence(self) -> Option<Fence> {
        if let Authority::Fence(fence) = self { Some(fence) } else { None }
    }
}

impl From<Fence> for Authority {
    fn from(fence: Fence) -> Authority {
        Authority::Fence(fence)
    }
}

impl From<Option<Fence>> for Authority {
    fn from(fence: Option<Fence>) -> Authority {
        fence.map_or(Authority::None, Authority::Fence)
    }
}

/// The options of an append. An append whose conditions do not hold is refused, and nothing is appended.
///
/// # Examples
/// ```
/// use tidelog_types::{AppendOptions, Fence, Offset, ResourceId};
/// let fence = Fence { resource: ResourceId::own(3), token: 12 };
/// let options = AppendOptions::new().expect(Offset(7)).fence(fence);
/// assert_eq!(options.expected.map(|end| end.offset), Some(Offset(7)));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct AppendOptions {
    /// The session and sequence under which the record enters the log at most once.
    pub session: Option<SessionRef>,
    /// The end that the log has to have: the offset that the first record is to get.
    pub expected: Option<At>,
    /// The resource that the writer holds.
    pub fence: Option<Fence>,
}

impl AppendOptions {
    /// Returns the options of a plain append, without conditions.
    pub const fn new() -> AppendOptions {
        AppendOptions { session: None, expected: None, fence: None }
    }

    /// The record enters the log at most once under this session and sequence. A retry finds it, whatever the
    /// other conditions say by then.
    #[must_use]
    pub const fn session(mut self, session: SessionRef) -> AppendOptions {
        self.session = Some(session);
        self
    }

    /// The log has to end here, so that the first record gets this offset.
    #[must_use]
    pub fn expect(mut self, end: impl Into<At>) -> AppendOptions {
        self.expected = Some(end.into());
        self
    }

    /// The log must not have a higher token of the resource.
    #[must_use]
    pub const fn fence(mut self, fence: Fence) -> AppendOptions {
        self.fence = Some(fence);
        self
    }
}
