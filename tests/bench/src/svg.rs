//! Draws bar plots as SVG, in colours that are readable on light and on dark pages. `tests/bench-server` uses this
//! file too.

use std::fmt::Write as _;

use crate::stats::Spread;

const WIDTH: f64 = 820.0;
const LABEL_WIDTH: f64 = 370.0;
const NUMBER_WIDTH: f64 = 80.0;
const BAR_HEIGHT: f64 = 14.0;
const STEP: f64 = 22.0;
const TOP: f64 = 34.0;

const STYLE: &str = "\
text{font:12px system-ui,sans-serif;fill:#24292f}\
.title{font-weight:600;font-size:13px}\
.floor{fill:#8c959f}.peer{fill:#57a0c8}.proglog{fill:#d9773a}\
.range{stroke:#24292f;stroke-width:1}\
@media (prefers-color-scheme:dark){text{fill:#d8dee6}.range{stroke:#d8dee6}}";

/// A median with its range.
pub struct Bar<'a> {
    pub name: &'a str,
    /// Chooses the colour: `floor`, `peer` or `proglog`.
    pub class: &'static str,
    pub spread: Spread,
    /// The median as text.
    pub number: String,
}

/// Draws bars on a scale from 0 to `most`.
pub fn draw(title: &str, bars: &[Bar<'_>], most: f64) -> String {
    let space = WIDTH - LABEL_WIDTH - NUMBER_WIDTH;
    let height = TOP + STEP * bars.len() as f64 + 8.0;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
         width=\"{WIDTH}\" height=\"{height}\" role=\"img\">\n<style>{STYLE}</style>\n\
         <text class=\"title\" x=\"8\" y=\"20\">{}</text>\n",
        escape(title)
    );
    for (at, bar) in bars.iter().enumerate() {
        let (class, spread) = (bar.class, bar.spread);
        let y = TOP + STEP * at as f64;
        let x = |value: f64| LABEL_WIDTH + space * (value / most).clamp(0.0, 1.0);
        let middle = y + BAR_HEIGHT / 2.0;
        let _ = writeln!(
            svg,
            "<text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>\
             <rect class=\"{class}\" x=\"{LABEL_WIDTH}\" y=\"{y:.1}\" width=\"{:.1}\" height=\"{BAR_HEIGHT}\"/>\
             <line class=\"range\" x1=\"{:.1}\" x2=\"{:.1}\" y1=\"{middle:.1}\" y2=\"{middle:.1}\"/>\
             <text x=\"{:.1}\" y=\"{:.1}\">{}</text>",
            LABEL_WIDTH - 8.0,
            y + 11.0,
            escape(bar.name),
            (x(spread.middle) - LABEL_WIDTH).max(0.5),
            x(spread.low),
            x(spread.high),
            x(spread.high) + 6.0,
            y + 11.0,
            escape(&bar.number),
        );
    }
    svg.push_str("</svg>\n");
    svg
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
