//! Reads the command line of `redis-server`, and the files that it names.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use consort_data::glob::Pattern;
use consort_parse::text::contents;

use crate::{ConfigError, redact};

const MAX_INCLUDE_DEPTH: usize = 16;

#[derive(Debug)]
pub(super) struct Directive {
    /// Its line or flag. Messages never quote a value, since it may be a password.
    pub place: String,
    pub name: String,
    pub values: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Directives {
    pub(super) list: Vec<Directive>,
    /// The absolute path of the main file, or else empty.
    pub(super) file: PathBuf,
    /// Redis changes its working directory at each `dir`, which affects later includes.
    pub dir: PathBuf,
    /// The two flags of `consort server` that have no variable, and that messages advise.
    pub forces_new_cluster: bool,
    pub rebuilds: bool,
}

impl Directives {
    /// As in Redis, standard input (`-`) overrides the file, and flags override both.
    pub fn read(mut arguments: &[String]) -> Result<Directives, ConfigError> {
        let mut all = Directives { dir: ".".into(), ..Directives::default() };
        if let [file, rest @ ..] = arguments
            && !file.starts_with('-')
        {
            all.include(file, 0)?;
            all.file = std::path::absolute(file).unwrap_or_default();
            arguments = rest;
        }
        let mut ends = [arguments.split_first(), arguments.split_last()].into_iter().flatten();
        if let Some((_, rest)) = ends.find(|(word, _)| *word == "-") {
            parse("standard input", Ok(io::stdin()), split)?.into_iter().try_for_each(|it| all.add(it, 0))?;
            arguments = rest;
        }
        let mut words = arguments.iter().peekable();
        while let Some(word) = words.next() {
            let flag = word.strip_prefix("--").and_then(split).filter(|words| !words.is_empty());
            let mut values = flag.ok_or_else(|| "accepted: one file, and then --NAME VALUE".to_owned())?;
            let name = values.remove(0).to_ascii_lowercase();
            if matches!(name.as_str(), "force-new-cluster" | "rebuild") && values.is_empty() {
                *(if name == "rebuild" { &mut all.rebuilds } else { &mut all.forces_new_cluster }) = true;
                continue;
            }
            // The first value may begin with dashes, unless the flag needs none.
            values.extend(words.next_if(|_| values.is_empty() && name != "save").cloned());
            values.extend(std::iter::from_fn(|| words.next_if(|word| !word.starts_with("--"))).cloned());
            all.add(Directive { place: format!("--{}", redact::name(&name)), name, values }, 0)?;
        }
        Ok(all)
    }

    fn add(&mut self, directive: Directive, depth: usize) -> Result<(), String> {
        match (directive.name.as_str(), &directive.values[..]) {
            ("include", _) if depth == MAX_INCLUDE_DEPTH => {
                return Err(format!("{}: the files include each other", directive.place));
            }
            ("include", [path]) => self.include(path, depth + 1)?,
            ("dir", [path]) => self.dir.push(path),
            ("include" | "dir", _) => return Err(format!("{}: give one path, in quotes", directive.place)),
            _ => self.list.push(directive),
        }
        Ok(())
    }

    fn include(&mut self, pattern: &str, depth: usize) -> Result<(), String> {
        let paths = expand(&self.dir, pattern).map_err(|error| format!("cannot read {pattern}: {error}"))?;
        for path in paths {
            let found = parse(&path.to_string_lossy(), std::fs::File::open(&path), split)?;
            found.into_iter().try_for_each(|directive| self.add(directive, depth))?;
        }
        Ok(())
    }
}

/// The paths that a pattern with wildcards matches, in order.
fn expand(dir: &Path, pattern: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = vec![dir.to_owned()];
    for part in Path::new(pattern) {
        if !part.to_string_lossy().contains(['*', '?', '[']) {
            paths.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        let pattern = Pattern::parse(part.as_encoded_bytes()).map_err(|_| io::ErrorKind::InvalidInput)?;
        for folder in std::mem::take(&mut paths).iter().filter(|path| path.is_dir()) {
            for entry in folder.read_dir()? {
                let name = entry?.file_name();
                let bytes = name.as_encoded_bytes();
                paths
                    .extend((!bytes.starts_with(b".") && pattern.matches(bytes)).then(|| folder.join(&name)));
            }
        }
    }
    paths.sort();
    Ok(paths)
}

fn split(line: &str) -> Option<Vec<String>> {
    let words = consort_resp::split_words(&line.to_owned().into())?;
    words.into_iter().map(|word| String::from_utf8(word.into()).ok()).collect()
}

/// Comments may be in any encoding.
pub(super) fn parse(
    file: &str,
    input: io::Result<impl Read>,
    split: fn(&str) -> Option<Vec<String>>,
) -> Result<Vec<Directive>, String> {
    let mut bytes = Vec::new();
    input
        .and_then(|mut it| it.read_to_end(&mut bytes))
        .map_err(|error| format!("cannot read {file}: {error}"))?;
    let bytes = contents(&bytes).map_err(|reason| format!("{file} {reason}"))?;
    let text = String::from_utf8_lossy(bytes);
    let lines = (1..).zip(text.lines().map(str::trim_ascii));
    let directive = |(number, line): (usize, &str)| {
        let place = format!("{file}, line {number}");
        let words = split(line).filter(|words| !words.is_empty() && !line.contains(['\u{fffd}', '\0']));
        let mut values = words.ok_or_else(|| format!("{place} has unbalanced quotes, or is not UTF-8"))?;
        Ok(Directive { place, name: values.remove(0).to_ascii_lowercase(), values })
    };
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(directive).collect()
}
