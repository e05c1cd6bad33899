//! The results of the checks that run before anything is written.

pub use consort_data::database::describe as quoted;

const EXAMPLES: usize = 3;

#[derive(Debug, Default)]
pub struct Findings {
    /// Reasons to refuse the restore.
    pub problems: Vec<String>,
    /// Differences from the backup that the user is told about.
    pub notes: Vec<String>,
}

impl Findings {
    /// Records a change of guarantees, which is a problem unless it `is_accepted`.
    pub fn weakening(&mut self, is_accepted: bool, text: String, advice: &str) {
        match is_accepted {
            true => self.notes.push(text),
            false => self.problems.push(format!("{text}: {advice}")),
        }
    }
}

/// A count of names, and the first few.
#[derive(Debug, Default)]
pub struct Tally {
    pub count: usize,
    examples: Vec<String>,
}

impl Tally {
    pub fn add(&mut self, name: &[u8]) {
        self.count += 1;
        if self.examples.len() < EXAMPLES {
            self.examples.push(quoted(name));
        }
    }

    /// Such as `5 keys ('a', 'b', 'c', ...)`; `None` if there are none.
    pub fn describe(&self, noun: &str) -> Option<String> {
        let more = if self.count > EXAMPLES { ", ..." } else { "" };
        (self.count > 0)
            .then(|| format!("{} ({}{more})", counted(self.count, noun), self.examples.join(", ")))
    }
}

pub fn counted(count: usize, noun: &str) -> String {
    match (count, noun.strip_suffix("ry")) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{count} {stem}ries"),
        (_, None) => format!("{count} {noun}s"),
    }
}
