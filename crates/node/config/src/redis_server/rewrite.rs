//! Puts changed settings into the text of a `redis.conf`.

use std::collections::BTreeMap;

use crate::parameter::Parameter;

/// For each name, the values of the lines that replace all its present ones.
pub type Lines = BTreeMap<&'static str, Vec<Vec<Vec<u8>>>>;

/// Comments and other settings stay as they are, in any encoding. The new lines come last, so that they also
/// override included files.
pub fn rewrite(text: &[u8], lines: &Lines) -> Vec<u8> {
    let is_kept = |line: &&[u8]| {
        let line = String::from_utf8_lossy(line).to_ascii_lowercase();
        let name = line.trim_start_matches('\u{feff}').split_whitespace().next().unwrap_or_default();
        !lines.contains_key(Parameter::find(name).map_or(name, |parameter| parameter.name()))
    };
    let mut out =
        Vec::from_iter(text.split_inclusive(|byte| *byte == b'\n').filter(is_kept).flatten().copied());
    if out.last().is_some_and(|byte| *byte != b'\n') {
        out.push(b'\n');
    }
    for (name, values) in lines.iter().flat_map(|(name, all)| all.iter().map(move |values| (name, values))) {
        let values = String::from_iter(values.iter().map(|value| format!(" \"{}\"", value.escape_ascii())));
        out.extend(format!("{name}{values}\n").bytes());
    }
    out
}
