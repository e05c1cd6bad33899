//! Counts rare situations, so that a stored scenario of the simulator can show that it still reaches its own.

use std::cell::RefCell;
use std::collections::BTreeMap;

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

pub fn count(name: &'static str) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
}

/// This thread's counts since the last call.
pub fn take() -> BTreeMap<&'static str, u64> {
    COUNTS.take()
}

/// Counts a situation if the condition, which must have no effects, holds.
///
/// It evaluates nothing unless the calling crate has the feature `planted-bugs`.
#[macro_export]
macro_rules! reached {
    ($name:literal $(, $condition:expr)?) => {
        if cfg!(feature = "planted-bugs") $(&& $condition)? {
            $crate::coverage::count($name);
        }
    };
}
