//! Preconditions of an append: the expected end offset of the log, and fencing tokens.

use crate::{OffsetAndEpoch, SessionRef};
use core::num::NonZeroU128;

/// Identifies a resource that fencing tokens protect. Ids from 2^127 upwards are *named*: they are hashes of resource
/// names managed by the consistent core. Ids below that are *numbered*: the application chooses them. The ids are
/// opaque and support no arithmetic.
///
/// # Examples
/// ```
/// use tidelog_types::ResourceId;
/// assert_eq!(ResourceId::new(7), Some(ResourceId::numbered(7)));
/// assert!(!ResourceId::numbered(7).is_named() && ResourceId::named(7).is_named());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[serde(from = "NonZeroU128", into = "NonZeroU128")]
#[repr(C, packed(8))]
pub struct ResourceId(NonZeroU128);

// The metadata of every log entry has room for a fence, so a larger `Fence` would also slow down appends without one.
const _: () = assert!(size_of::<Option<Fence>>() == 24 && align_of::<Fence>() <= 8);

impl ResourceId {
    /// The lowest id of a named resource.
    pub const NAMED_MIN: ResourceId = ResourceId::named(0);

    /// The resource that represents exclusive write access to a partition. Its token is raised only when a client
    /// acquires the writer, which fences all earlier writers.
    pub const WRITER: ResourceId = ResourceId::new((1 << 127) - 1).expect("the id is not 0");

    /// Returns the resource with this id, or `None` for 0.
    pub const fn new(number: u128) -> Option<ResourceId> {
        match NonZeroU128::new(number) {
            Some(number) => Some(ResourceId(number)),
            None => None,
        }
    }

    /// Returns the resource with an id chosen by the application.
    ///
    /// # Panics
    /// If the number is 0.
    pub const fn numbered(number: u64) -> ResourceId {
        ResourceId::new(number as u128).expect("resources are numbered from 1")
    }

    /// Returns the named resource of the consistent core whose name has this hash.
    pub const fn named(hash: u128) -> ResourceId {
        ResourceId::new(hash | 1 << 127).expect("the top bit is set, so the id is not 0")
    }

    /// Builds an id from its low and high 64 bits. Returns `None` if both are 0.
    pub const fn from_halves([low, high]: [u64; 2]) -> Option<ResourceId> {
        ResourceId::new((high as u128) << 64 | low as u128)
    }

    /// Returns the low and high 64 bits of the id, as the disk and wire formats store them.
    pub const fn halves(self) -> [u64; 2] {
        [self.get() as u64, (self.get() >> 64) as u64]
    }

    /// Returns the raw id.
    pub const fn get(self) -> u128 {
        self.0.get()
    }

    /// Whether this is a named resource, whose tokens the consistent core grants.
    #[inline]
    pub const fn is_named(self) -> bool {
        self.get() >= ResourceId::NAMED_MIN.get()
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

/// A resource that the writer holds, together with the writer's fencing token. Later holders have higher tokens, so a
/// log rejects any entry whose token is below the highest token it has seen for the same resource.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize)]
pub struct Fence {
    /// The resource.
    pub resource: ResourceId,
    /// The fencing token. Tokens start at 1.
    pub token: u64,
}

impl Fence {
    /// Returns the fence of a client that acquired the partition's writer with this token.
    pub const fn writer(token: u64) -> Fence {
        Fence { resource: ResourceId::WRITER, token }
    }
}

/// The authority under which a caller trims a partition, seals it, or changes a cursor. Each partition validates the
/// authority against its own log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub enum Authority {
    /// The caller has no fencing token. It cannot trim or seal a partition that requires fences or whose writer has
    /// been acquired, and it cannot change a cursor that was set with a token.
    #[default]
    None,
    /// The caller holds this fence, whose token must not be stale.
    Fence(Fence),
    /// No token is checked. This is for operators, and for garbage collectors that run outside the writer. A forced
    /// trim still stops at cursors.
    Force,
    /// Like [`Self::Force`], but a trim also removes records that are retained for a backup. Requires the `admin`
    /// permission.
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

/// The options of an append. If one of its conditions does not hold, the append is rejected and nothing is written.
///
/// # Examples
/// ```
/// use tidelog_types::{AppendOptions, Fence, Offset, ResourceId};
/// let fence = Fence { resource: ResourceId::numbered(3), token: 12 };
/// let options = AppendOptions::new().expect(Offset(7)).fence(fence);
/// assert_eq!(options.expected.map(|end| end.offset), Some(Offset(7)));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct AppendOptions {
    /// The session and sequence number that make the append idempotent: it enters the log at most once.
    pub session: Option<SessionRef>,
    /// The expected end of the log, which is the offset that the first record must be assigned.
    pub expected: Option<OffsetAndEpoch>,
    /// The resource that the writer holds, and its fencing token.
    pub fence: Option<Fence>,
}

impl AppendOptions {
    /// Returns the options of a non-idempotent append without conditions.
    pub const fn new() -> AppendOptions {
        AppendOptions { session: None, expected: None, fence: None }
    }

    /// Makes the append idempotent: it enters the log at most once under this session and sequence number. A retry
    /// finds the original append even if the other conditions no longer hold.
    #[must_use]
    pub const fn session(mut self, session: SessionRef) -> AppendOptions {
        self.session = Some(session);
        self
    }

    /// Requires the log to end at `end`, so that the first record is assigned exactly this offset.
    #[must_use]
    pub fn expect(mut self, end: impl Into<OffsetAndEpoch>) -> AppendOptions {
        self.expected = Some(end.into());
        self
    }

    /// Requires that the log has not seen a higher fencing token for the resource.
    #[must_use]
    pub const fn fence(mut self, fence: Fence) -> AppendOptions {
        self.fence = Some(fence);
        self
    }
}
