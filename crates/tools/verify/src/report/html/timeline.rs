//! The timeline of a run: one lane per kind of fault, above one lane per keyspace that shows their effect.

use std::fmt::Write;

use consort_check::picture::escape;

use crate::report::figures::BUCKET_US;
use crate::report::{Availability, Run};

const LABEL_WIDTH: f64 = 150.0;
const PLOT_WIDTH: f64 = 940.0;
const LANE_HEIGHT: usize = 20;
const LABEL_CHARACTERS: usize = 20;
/// Buckets of a long run are merged, so that none is thinner than a pixel.
const MAX_CELLS: usize = 900;
const FAULT_COLOUR: &str = "#6b5b95";
/// Indexed by [`state`].
const STATES: [(&str, &str); 4] = [
    ("#2a9d8f", "all succeeded"),
    ("#e9c46a", "some succeeded"),
    ("#d97b29", "none succeeded"),
    ("#dfe3e8", "none ended"),
];

pub fn draw(page: &mut String, run: &Run) {
    let mut kinds: Vec<&str> = run.fault_kinds().into_keys().collect();
    kinds.sort_by_key(|kind| run.faults.iter().position(|fault| fault.kind == *kind));
    let length = run.faults.iter().map(|fault| fault.to).fold(run.length_us.max(1), u64::max);
    let x = |time: u64| LABEL_WIDTH + time.min(length) as f64 / length as f64 * PLOT_WIDTH;
    let bar = |y: usize, from: u64, to: u64, colour: &str, text: &str| {
        format!(
            "<rect x=\"{:.1}\" y=\"{y}\" width=\"{:.1}\" height=\"14\" fill=\"{colour}\">\
             <title>{:.1} to {:.1} s: {}</title></rect>",
            x(from),
            (x(to) - x(from)).max(1.5),
            from as f64 / 1e6,
            to as f64 / 1e6,
            escape(text)
        )
    };
    legend(page, run);
    let keyspaces_y = kinds.len() * LANE_HEIGHT + LANE_HEIGHT / 2;
    let bottom = keyspaces_y + run.keyspaces.len() * LANE_HEIGHT;
    let _ = write!(
        page,
        "<div class=\"card\"><svg id=\"timeline\" viewBox=\"0 0 {} {}\" font-size=\"12\" fill=\"#1d2733\" \
         aria-label=\"faults and the availability of each keyspace over time\">",
        LABEL_WIDTH + PLOT_WIDTH + 30.0,
        bottom + LANE_HEIGHT
    );
    for (time, text) in ticks(length) {
        let _ = write!(
            page,
            "<path d=\"M{0:.1} 0V{bottom}\" stroke=\"#dfe3e8\"/>\
             <text x=\"{0:.1}\" y=\"{1}\" fill=\"#5b6875\" text-anchor=\"middle\">{text}</text>",
            x(time),
            bottom + 14
        );
    }
    for (y, kind) in (0..).step_by(LANE_HEIGHT).zip(kinds) {
        label(page, y, kind);
        for (number, fault) in run.faults.iter().enumerate().filter(|(_, fault)| fault.kind == kind) {
            let bar = bar(y, fault.from, fault.to, FAULT_COLOUR, &fault.what);
            let _ = write!(page, "<a href=\"#fault-{number}\">{bar}</a>");
        }
    }
    for (y, checked) in (keyspaces_y..).step_by(LANE_HEIGHT).zip(&run.keyspaces) {
        label(page, y, &checked.name());
        let availability = Availability::new(&checked.recorder.lock().all, run.length_us);
        for (from, to, state) in stretches(&availability.buckets) {
            page.push_str(&bar(y, from, to.min(run.length_us), STATES[state].0, STATES[state].1));
        }
    }
    page.push_str("</svg></div>");
}

fn legend(page: &mut String, run: &Run) {
    page.push_str("<h2>Timeline</h2><p class=\"key muted\">");
    let _ = match run.faults.is_empty() {
        true => write!(page, "No faults were injected. Operations:"),
        false => write!(
            page,
            "<span style=\"background:{FAULT_COLOUR}\"></span>Fault (click for details). Operations:"
        ),
    };
    for (colour, meaning) in STATES {
        let _ = write!(page, "<span style=\"background:{colour}\"></span>{meaning}");
    }
    page.push_str("</p>");
}

fn label(page: &mut String, y: usize, text: &str) {
    let short = match text.char_indices().nth(LABEL_CHARACTERS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    };
    let (x, y, short) = (LABEL_WIDTH - 8.0, y + 11, escape(&short));
    let _ = write!(page, "<text x=\"{x}\" y=\"{y}\" text-anchor=\"end\">{short}</text>");
}

/// At most 13 round times in microseconds, with their labels.
fn ticks(length_us: u64) -> impl Iterator<Item = (u64, String)> {
    let seconds = length_us / 1_000_000;
    let round = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800].into_iter().find(|step| seconds / step <= 12);
    let step = round.unwrap_or(seconds.div_ceil(12 * 3600) * 3600);
    (0..=seconds).step_by(step as usize).map(move |second| {
        (second * 1_000_000, if step < 60 { format!("{second} s") } else { format!("{} min", second / 60) })
    })
}

fn state(buckets: &[[u32; 3]]) -> usize {
    let has_success = buckets.iter().any(|[done, ..]| *done > 0);
    match (has_success, buckets.iter().any(|[_, refused, unknown]| refused + unknown > 0)) {
        (true, false) => 0,
        (true, true) => 1,
        (false, true) => 2,
        (false, false) => 3,
    }
}

/// The start, end and state of each stretch of time with one state.
fn stretches(buckets: &[[u32; 3]]) -> Vec<(u64, u64, usize)> {
    let per_cell = buckets.len().div_ceil(MAX_CELLS).max(1);
    let states: Vec<usize> = buckets.chunks(per_cell).map(state).collect();
    let mut end = 0;
    let stretch = |cells: &[usize]| {
        let start = end;
        end += (cells.len() * per_cell) as u64 * BUCKET_US;
        (start, end, cells[0])
    };
    states.chunk_by(usize::eq).map(stretch).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_outage_shows_in_a_run_of_any_length() {
        let mut buckets = vec![[5, 0, 0], [5, 0, 0], [0, 1, 1], [0, 0, 0]];
        assert_eq!(
            stretches(&buckets),
            [(0, 1_000_000, 0), (1_000_000, 1_500_000, 2), (1_500_000, 2_000_000, 3)]
        );
        buckets.resize(8 * 7200, [5, 0, 0]);
        assert_eq!(stretches(&buckets), [(0, 32_000_000, 1), (32_000_000, 28_800_000_000, 0)]);
        for seconds in [0, 1, 61, 8 * 3600, 1_000_000] {
            assert!((1..=13).contains(&ticks(seconds * 1_000_000).count()), "{seconds}");
        }
    }
}
