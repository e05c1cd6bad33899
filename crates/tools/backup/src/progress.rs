//! A progress bar on standard error, shown only on a terminal and cleared when dropped.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

pub struct Progress(ProgressBar);

impl Progress {
    pub fn new(activity: &'static str) -> Progress {
        let style = ProgressStyle::with_template("{prefix} [{wide_bar}] {percent:>3}% {elapsed}");
        let style = style.expect("the template is valid").progress_chars("=> ");
        let bar = ProgressBar::new(1).with_style(style).with_prefix(activity);
        Progress(bar.with_finish(ProgressFinish::AndClear))
    }

    pub fn hidden() -> Progress {
        Progress(ProgressBar::hidden())
    }

    pub fn set(&self, done: u64, total: u64) {
        self.0.set_length(total.max(done).max(1));
        self.0.set_position(done);
    }
}
