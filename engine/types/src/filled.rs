//! [`filled!`](crate::filled): struct literal syntax for `#[non_exhaustive]` structs.

/// Builds a `#[non_exhaustive]` struct with struct literal syntax. Omitted fields come from the `..` expression if
/// there is one, and otherwise from [`Default`].
///
/// # Examples
/// ```
/// # #[derive(Default)]
/// # pub struct Bounds { pub records: u64, pub bytes: u64 }
/// let bytes = 4096;
/// let bounds = tidelog_types::filled!(Bounds { bytes });
/// let more = tidelog_types::filled!(Bounds { records: 7, ..bounds });
/// assert_eq!((more.records, more.bytes), (7, 4096));
/// ```
#[macro_export]
macro_rules! filled {
    ($type:ident { $($field:ident $(: $value:expr)?),* $(, ..$base:expr)? $(,)? }) => {{
        let mut filled: $type = $crate::filled!(@base $($base)?);
        $(filled.$field = $crate::filled!(@value $field $($value)?);)*
        filled
    }};
    (@base) => { ::core::default::Default::default() };
    (@base $base:expr) => { $base };
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}
