//! Extracts the shell commands of the how-to pages.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The commands of each section that has any, by a name such as `backup.md: Restore`.
pub fn sections() -> BTreeMap<String, String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/how-to");
    let mut sections = BTreeMap::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let page = path.file_name().unwrap().to_string_lossy();
        for (heading, commands) in parse(&fs::read_to_string(&path).unwrap()) {
            sections.insert(format!("{page}: {heading}"), commands);
        }
    }
    sections
}

fn parse(page: &str) -> BTreeMap<&str, String> {
    let mut sections = BTreeMap::<_, String>::new();
    let (mut heading, mut fence) = ("", None);
    for line in page.lines() {
        let text = line.trim_start();
        if let Some(language) = text.strip_prefix("```") {
            fence = fence.xor(Some((language, line.len() - text.len())));
            continue;
        }
        let command = match fence {
            Some(("sh", indent)) => line.get(indent..),
            Some(("console", _)) => text.strip_prefix("$ "),
            Some(_) => None,
            None if line.starts_with('#') => {
                heading = line.trim_start_matches(['#', ' ']);
                None
            }
            None => {
                let is_command = text.starts_with("redis-cli ") || text.starts_with("consort ");
                (is_command && line.starts_with("    ")).then_some(text)
            }
        };
        if let Some(command) = command {
            sections.entry(heading).or_default().extend([command, "\n"]);
        }
    }
    sections
}

#[test]
fn commands_are_found_in_each_kind_of_block() {
    let page = "# A\n1. Run:\n   ```sh\n   # no heading\n     one\n   ```\n## B\n```toml\nx = 1\n```\n\
                ## C\n```console\n$ two\noutput\n```\n    redis-cli three\n";
    let expected = [("A", "# no heading\n  one\n".into()), ("C", "two\nredis-cli three\n".into())];
    assert_eq!(parse(page), BTreeMap::from(expected));
}
