//! Planted bugs: deliberate faults that prove that the tests and the simulator can fail.

use std::fmt;

use serde::Serialize;

/// The name of a bug in any crate's [list](crate::planted_bugs), so that one option can select among them.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
pub struct BugId(pub &'static str);

impl fmt::Debug for BugId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Declares a crate's planted bugs. Their names must differ from those of the other crates.
#[macro_export]
macro_rules! planted_bugs {
    (pub enum $name:ident { $($(#[$meta:meta])* $variant:ident,)* }) => {
        $crate::enum_with_all! {
            /// A bug to plant.
            #[derive(Clone, Copy, Debug, PartialEq, Eq)]
            pub enum $name { $($(#[$meta])* $variant,)* }
        }

        impl $name {
            #[inline]
            pub const fn id(self) -> $crate::BugId {
                const NAMES: &[&str] = &[$(stringify!($variant)),*];
                $crate::BugId(NAMES[self as usize])
            }

            pub fn ids() -> impl Iterator<Item = $crate::BugId> {
                Self::ALL.into_iter().map(Self::id)
            }
        }

        impl From<$name> for $crate::BugId {
            #[inline]
            fn from(bug: $name) -> Self {
                bug.id()
            }
        }
    };
}

/// Whether `options.planted` selects `bug`.
///
/// This is the constant `false` unless the calling crate is under test or has the feature `planted-bugs`, so
/// a normal build cannot run a planted bug.
#[macro_export]
macro_rules! planted {
    ($options:expr, $bug:expr) => {
        cfg!(any(test, feature = "planted-bugs")) && $options.planted == Some($bug.into())
    };
}
