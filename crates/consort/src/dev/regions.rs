//! Parses `--regions`.

/// Returns the region of each node, in order.
pub fn deal(text: &str, nodes: u16) -> Result<Vec<String>, String> {
    let mut regions: Vec<String> = Vec::new();
    for part in text.split(',') {
        let (name, count) = part.split_once('=').unwrap_or_default();
        let (name, count) = (name.trim().to_owned(), count.trim().parse::<u8>().unwrap_or(0));
        if name.is_empty() || count == 0 || regions.contains(&name) {
            return Err(format!(
                "--regions is {text:?}; accepted: distinct names with counts, such as eu=3,us=2"
            ));
        }
        regions.extend(std::iter::repeat_n(name, count.into()));
    }
    match regions.len() {
        count if count == usize::from(nodes) => Ok(regions),
        count => Err(format!("--regions has {count} nodes and --nodes is {nodes}; they must agree")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_dealt_in_order() {
        assert_eq!(deal("us=2, eu=1", 3).unwrap(), ["us", "us", "eu"]);
        for text in ["", "eu", "=3", "eu=3,us=0", "eu=2,eu=1", "eu=-3", "eu=2", "eu=2,us=2"] {
            assert!(deal(text, 3).is_err(), "{text}");
        }
    }
}
