//! The macros that turn the declaration in `table.rs` into `Config`, its sections and the table of keys.

/// Generates `Config`, a struct for each section, and the table `KEYS`. The module `table` describes the syntax. The
/// doc comment of a key (`$effect`) becomes both the documentation of its field and its help text.
macro_rules! configuration {
    ($(
        $(#[$attribute:meta])+
        $section:ident: $Section:ident {$(
            $(#[doc = $effect:literal])+
            $key:ident: $type:ty = $scope:ident, $kind:ident $(($($bound:expr),+))?, $default:expr;
        )+}
        $(constants {$(
            $(#[doc = $purpose:literal])+
            $constant:ident: $constant_type:ty = $value:expr;
        )+})?
    )+) => {
        /// The settings of a node. Sizes are in bytes.
        #[derive(Clone, Debug)]
        #[non_exhaustive]
        pub struct Config {
            /// The names of the profiles that this configuration uses: first the profile for the device, then the
            /// profile for the optimization goal, and then profile files.
            pub profile: Vec<String>,
            $(
                #[doc = concat!("`[", stringify!($section), "]`.")]
                pub $section: $Section,
            )+
            /// Whether the node is new or was wiped, and joins a running cluster ([`Config::join`]). No key sets this,
            /// because it applies to one start only.
            pub joins: bool,
            /// Seed addresses from [`Config::join`]: running nodes of the cluster whose IDs are unknown. While
            /// some of its peers are not connected, the node queries the seeds for its peers.
            pub seeds: Vec<Address>,
            /// A member that this node trusts based on its certificate alone ([`Config::trust_member`]). No key sets
            /// this, because it applies to one start only.
            pub trusted_member: Option<NodeId>,
            /// Whether the node may run without a network. See [`Config::needs_network`].
            pub(super) is_in_process: bool,
            /// For upgrade tests: the node reports a feature level (the version of the formats that it understands)
            /// that is one higher than this version supports. The engine ignores this field unless its Cargo feature
            /// `testing` is enabled.
            #[doc(hidden)]
            pub as_later_version: bool,
            /// Where the value of each key came from.
            pub origins: BTreeMap<&'static str, Origin>,
            /// Warnings about values that are allowed but questionable.
            pub warnings: Vec<Diagnostic>,
        }

        $(
            $(#[$attribute])+
            #[derive(Clone, PartialEq, Eq, Debug)]
            #[non_exhaustive]
            pub struct $Section {
                $($(#[doc = $effect])+ pub $key: $type,)+
                $($($(#[doc = $purpose])+ #[doc(hidden)] pub $constant: $constant_type,)+)?
            }
        )+

        impl Config {
            /// Returns a configuration whose keys have zeros and empty values, which are not their defaults. The
            /// constants have their values.
            pub(super) fn blank() -> Config {
                Config {
                    profile: Vec::new(),
                    $($section: $Section { $($key: Default::default(),)+ $($($constant: $value,)+)? },)+
                    joins: false,
                    seeds: Vec::new(),
                    trusted_member: None,
                    is_in_process: false,
                    as_later_version: false,
                    origins: BTreeMap::new(),
                    warnings: Vec::new(),
                }
            }

            /// Takes the constants of all sections from `other`.
            pub(super) fn copy_constants_from(&mut self, other: &Config) {
                $($($(self.$section.$constant = other.$section.$constant;)+)?)+
            }
        }

        static KEYS: &[Key] = &[$($(Key {
            name: concat!(stringify!($section), ".", stringify!($key)),
            scope: Scope::$scope,
            // Each line of a doc comment begins with a space, which separates the concatenated lines. Only the first
            // space is removed.
            effect: concat!($($effect),+).trim_ascii_start(),
            kind: kind!([$section.$key] $kind $($(, $bound)+)?),
            default: $default,
        },)+)+];
    };
}

/// Expands to the `ValueKind` of a key, with accessors for its field. The bounds of a number must fit the field's type.
macro_rules! kind {
    ($path:tt Count, $min:expr, $max:expr) => {
        ValueKind::Count { field: kind!(number $path), min: $min, max: $max }
    };
    ($path:tt Size, $min:expr, $max:expr, $step:expr) => {
        ValueKind::Size { field: kind!(number $path), min: $min, max: $max, step: $step }
    };
    ($path:tt Time, $min:expr, $max:expr) => {
        ValueKind::Time { field: kind!(field $path), min: $min, max: $max }
    };
    ($path:tt $kind:ident $(, $none_keyword:expr)?) => {
        ValueKind::$kind(kind!(field $path) $(, $none_keyword)?)
    };
    (number [$($path:tt)+]) => {
        Number {
            get: |config| u64::try_from(config.$($path)+).expect("a count fits 64 bits"),
            set: |config, value| config.$($path)+ = value.try_into().expect("the bounds fit the field"),
        }
    };
    (field [$($path:tt)+]) => {
        Field { get: |config| &config.$($path)+, set: |config| &mut config.$($path)+ }
    };
}

pub(super) use {configuration, kind};
