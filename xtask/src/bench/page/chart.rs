//! Draws bar and line charts as SVG.

const WIDTH: usize = 760;
const ROW: usize = 22;
/// The ends of the scale. Labels need room on both sides.
const LEFT: f64 = 300.0;
const RIGHT: f64 = 700.0;

/// A title, and the label and ratio of each bar.
pub type Panel = (String, Vec<(String, f64)>);

/// The scale is logarithmic, so a loss looks as large as an equal gain.
pub fn draw_ratios(panels: &[Panel]) -> String {
    let exponents = || panels.iter().flat_map(|(_, bars)| bars).map(|(_, ratio)| ratio.log2());
    let (low, high) = (exponents().fold(-1.0, f64::min).floor(), exponents().fold(1.0, f64::max).ceil());
    let x = |ratio: f64| (LEFT + (ratio.log2() - low) / (high - low) * (RIGHT - LEFT)).round();
    let (mut body, mut y) = (String::new(), 0);
    for (title, bars) in panels {
        y += 40;
        body += &text(20.0, y - 10, r#"font-size="15" font-weight="bold""#, title);
        let bottom = y + ROW * bars.len();
        for exponent in low as i32..=high as i32 {
            let (tick, colour) = (2f64.powi(exponent), if exponent == 0 { "#24292f" } else { "#e1e4e8" });
            let label = if exponent < 0 { format!("1/{}", tick.recip()) } else { format!("{tick}×") };
            body += &format!("<path d=\"M{} {y}V{bottom}\" stroke=\"{colour}\"/>\n", x(tick));
            body += &text(x(tick), bottom + 15, r#"text-anchor="middle" font-size="11""#, &label);
        }
        for (label, ratio) in bars {
            let (colour, anchor, gap) =
                if *ratio < 1.0 { ("#d1620b", "end", -5.0) } else { ("#0969da", "start", 5.0) };
            body += &text(20.0, y + 15, "", label);
            body += &format!(
                "<path d=\"M{} {}H{}\" stroke=\"{colour}\" stroke-width=\"14\"/>\n",
                x(1.0),
                y + ROW / 2,
                x(*ratio)
            );
            body +=
                &text(x(*ratio) + gap, y + 15, &format!("text-anchor=\"{anchor}\""), &format!("{ratio:.2}"));
            y += ROW;
        }
        y += 20;
    }
    document("Throughput of Consort relative to etcd and Valkey", y + 10, &body)
}

type Line = Vec<(f64, f64)>;

pub struct Plot {
    pub title: String,
    pub x_label: &'static str,
    /// A dashed line and its name.
    pub reference: (&'static str, Line),
    pub lines: Vec<Line>,
}

/// Draws the plots one below the other. Each has a line for each of the `names`.
pub fn draw_plots(title: &str, names: &[&str], plots: &[Plot]) -> String {
    const HEIGHT: usize = 250;
    // The widths differ, so that lines which coincide stay visible.
    const STROKES: [&str; 4] = [
        r##"stroke="#6e7781" stroke-dasharray="5 4""##,
        r##"stroke="#0969da" stroke-width="3""##,
        r##"stroke="#d1620b" stroke-width="3""##,
        r##"stroke="#24292f" stroke-width="1.2""##,
    ];
    let mut body = String::new();
    for (index, plot) in plots.iter().enumerate() {
        let (top, bottom) = (index * HEIGHT + 45, (index + 1) * HEIGHT - 45);
        let lines = || [&plot.reference.1].into_iter().chain(&plot.lines);
        let x_ticks = ticks(lines().flatten().map(|point| point.0));
        let y_ticks = ticks(lines().flatten().map(|point| point.1));
        let x = |value: f64| (55.0 + value / x_ticks[x_ticks.len() - 1] * 510.0).round();
        let y = |value: f64| bottom - (value / y_ticks[y_ticks.len() - 1] * (bottom - top) as f64) as usize;
        body += &text(20.0, top - 17, r#"font-size="15" font-weight="bold""#, &plot.title);
        body += &text(310.0, bottom + 35, r#"text-anchor="middle""#, plot.x_label);
        for &tick in &x_ticks {
            body += &text(x(tick), bottom + 16, r#"text-anchor="middle" font-size="11""#, &tick.to_string());
        }
        for &tick in &y_ticks {
            body += &format!("<path d=\"M55 {}h510\" stroke=\"#e1e4e8\"/>\n", y(tick));
            body += &text(48.0, y(tick) + 4, r#"text-anchor="end" font-size="11""#, &tick.to_string());
        }
        let names = [&plot.reference.0].into_iter().chain(names);
        for (row, ((line, name), stroke)) in lines().zip(names).zip(STROKES).enumerate() {
            let points = Vec::from_iter(line.iter().map(|point| format!("{} {}", x(point.0), y(point.1))));
            let legend = top + 10 + row * ROW;
            body += &format!("<path d=\"M{} M585 {legend}h24\" fill=\"none\" {stroke}/>\n", points.join("L"));
            body += &text(616.0, legend + 4, "", name);
        }
    }
    document(title, plots.len() * HEIGHT, &body)
}

/// Up to seven multiples of ten, from zero to at least the largest value.
fn ticks(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let largest = values.fold(1.0, f64::max);
    let step = (largest / 60.0).ceil() * 10.0;
    (0..=(largest / step).ceil() as u32).map(|index| f64::from(index) * step).collect()
}

fn text(x: f64, y: usize, style: &str, text: &str) -> String {
    format!("<text x=\"{x}\" y=\"{y}\" {style}>{}</text>\n", text.replace('`', ""))
}

fn document(title: &str, height: usize, body: &str) -> String {
    let size = format!("width=\"{WIDTH}\" height=\"{height}\"");
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" {size} viewBox=\"0 0 {WIDTH} {height}\" role=\"img\"\n \
         font-family=\"Helvetica, Arial, sans-serif\" font-size=\"13\" fill=\"#24292f\">\n\
         <title>{title}</title>\n<rect {size} fill=\"#fff\"/>\n{body}</svg>\n"
    )
}
