//! Planted bugs: deliberate faults that prove that the tests and the simulator can fail.

/// Whether `options.planted` selects `bug`.
///
/// This is the constant `false` unless the calling crate is under test or has the feature `planted-bugs`, so
/// a normal build cannot run a planted bug.
#[macro_export]
macro_rules! planted {
    ($options:expr, $bug:expr) => {
        cfg!(any(test, feature = "planted-bugs")) && $options.planted == Some($bug)
    };
}
