//! Draws throughput ratios as bars. The scale is logarithmic, so a loss looks as large as an equal gain.

const WIDTH: usize = 760;
const ROW: usize = 22;
/// The ends of the scale. Labels need room on both sides.
const LEFT: f64 = 300.0;
const RIGHT: f64 = 700.0;

/// A title, and the label and ratio of each bar.
pub type Panel = (String, Vec<(String, f64)>);

pub fn draw(panels: &[Panel]) -> String {
    let exponents = || panels.iter().flat_map(|(_, bars)| bars).map(|(_, ratio)| ratio.log2());
    let (low, high) = (exponents().fold(-1.0, f64::min).floor(), exponents().fold(1.0, f64::max).ceil());
    let x = |ratio: f64| (LEFT + (ratio.log2() - low) / (high - low) * (RIGHT - LEFT)).round();
    let text = |x: f64, y: usize, style: &str, text: &str| {
        format!("<text x=\"{x}\" y=\"{y}\" {style}>{text}</text>\n")
    };
    let (mut body, mut y) = (String::new(), 0);
    for (title, bars) in panels {
        y += 40;
        body += &text(20.0, y - 10, r#"font-size="15" font-weight="bold""#, &title.replace('`', ""));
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
    let size = format!("width=\"{WIDTH}\" height=\"{}\"", y + 10);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" {size} viewBox=\"0 0 {WIDTH} {}\" role=\"img\"\n \
         font-family=\"Helvetica, Arial, sans-serif\" font-size=\"13\" fill=\"#24292f\">\n\
         <title>Throughput of Consort relative to etcd and Valkey</title>\n\
         <rect {size} fill=\"#fff\"/>\n{body}</svg>\n",
        y + 10
    )
}
