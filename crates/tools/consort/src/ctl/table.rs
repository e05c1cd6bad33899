//! Formats tables, sizes and durations for the terminal.

/// Aligns rows under headings, with two spaces between columns and no trailing spaces.
pub fn table(headings: &[&str], rows: &[Vec<String>]) -> Vec<String> {
    let escaped =
        |row: &Vec<String>| row.iter().map(|cell| consort_resp::Printable(cell).to_string()).collect();
    let rows: &Vec<Vec<String>> = &rows.iter().map(escaped).collect();
    let mut widths: Vec<usize> = headings.iter().map(|heading| heading.len()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let line = |cells: &mut dyn Iterator<Item = &str>| {
        let padded = cells.zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        padded.collect::<Vec<_>>().join("  ").trim_end().to_string()
    };
    let heading = line(&mut headings.iter().copied());
    let body = rows.iter().map(|row| line(&mut row.iter().map(String::as_str)));
    std::iter::once(heading).chain(body).collect()
}

/// Formats a size, such as `1.5 MiB`.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut scaled = bytes as f64;
    let mut unit = 0;
    while scaled >= 1024.0 && unit + 1 < UNITS.len() {
        scaled /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes} B") } else { format!("{scaled:.1} {}", UNITS[unit]) }
}

/// Formats a duration, such as `3 h 05 min`.
pub fn duration(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {:02} s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{} h {:02} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {:02} h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// Formats sorted numbers with runs collapsed, such as `0-3,7`.
pub fn ranges(numbers: &[u64]) -> String {
    let mut parts: Vec<(u64, u64)> = Vec::new();
    for number in numbers {
        match parts.last_mut() {
            Some((_, last)) if *last + 1 == *number => *last = *number,
            _ => parts.push((*number, *number)),
        }
    }
    let part = |(first, last): (u64, u64)| match last - first {
        0 => first.to_string(),
        1 => format!("{first},{last}"),
        _ => format!("{first}-{last}"),
    };
    parts.into_iter().map(part).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = vec![vec!["n1".into(), "up".into()], vec!["node-two".into(), "down".into()]];
        assert_eq!(table(&["NODE", "STATE"], &rows), ["NODE      STATE", "n1        up", "node-two  down"]);
    }

    #[test]
    fn formats_sizes_durations_and_ranges() {
        assert_eq!(
            (bytes(0), bytes(1023), bytes(1536 << 10)),
            ("0 B".into(), "1023 B".into(), "1.5 MiB".into())
        );
        assert_eq!(duration(59_999), "59 s");
        assert_eq!(duration(3_900_000), "1 h 05 min");
        assert_eq!(ranges(&[0, 1, 2, 4, 5, 9]), "0-2,4,5,9");
        assert_eq!(ranges(&[]), "");
    }
}
