//! Time charts as inline SVG, with axes, a legend and numbered events.

use maud::{Markup, html};
use serde::Serialize;

use crate::render::join_items;

const WIDTH: f64 = 800.0;
const HEIGHT: f64 = 200.0;
/// The edges of the plot area.
const LEFT: f64 = 64.0;
const RIGHT: f64 = WIDTH - 20.0;
const TOP: f64 = 20.0;
const BOTTOM: f64 = HEIGHT - 36.0;
/// Events that are closer than this share a label.
const LABEL_WIDTH: f64 = 28.0;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChartStyle {
    Stacked,
    Line,
}

/// Also the form in which the dashboard sends a series to `charts.js`.
#[derive(Serialize)]
pub(crate) struct ChartSeries {
    label: String,
    color: String,
    /// One value per sample. A line has a gap where there is none.
    pub(crate) values: Vec<Option<f64>>,
}

impl ChartSeries {
    pub(crate) fn new(label: &str, color: &str, values: impl Iterator<Item = Option<f64>>) -> Self {
        Self {
            label: label.to_owned(),
            color: color.to_owned(),
            values: values.collect(),
        }
    }
}

/// Times since the drill's start.
pub(crate) struct TimeAxis {
    /// Each sample covers the time since the previous one.
    pub(crate) sample_ends_ms: Vec<u64>,
    pub(crate) events_ms: Vec<u64>,
}

impl TimeAxis {
    fn length_ms(&self) -> f64 {
        let times = self.sample_ends_ms.iter().chain(&self.events_ms);
        times.copied().fold(1_000, u64::max) as f64
    }

    fn to_x(&self, ms: f64) -> f64 {
        round_coordinate(LEFT + (RIGHT - LEFT) * ms / self.length_ms())
    }

    /// The left and right edge of each sample.
    fn list_spans(&self) -> Vec<(f64, f64)> {
        let ends = self.sample_ends_ms.iter().map(|ms| self.to_x(*ms as f64));
        std::iter::once(LEFT).chain(ends.clone()).zip(ends).collect()
    }

    /// The position and label of each event, or of each group of close events.
    fn list_event_labels(&self) -> Vec<(f64, String)> {
        let mut groups: Vec<(f64, usize, usize)> = Vec::new();
        for (number, ms) in (1..).zip(&self.events_ms) {
            let x = self.to_x(*ms as f64);
            match groups.last_mut() {
                Some((first_x, _, last)) if x - *first_x < LABEL_WIDTH => *last = number,
                _ => groups.push((x, number, number)),
            }
        }
        let label = |(x, first, last): (f64, usize, usize)| match first == last {
            true => (x, first.to_string()),
            false => (x, format!("{first}–{last}")),
        };
        groups.into_iter().map(label).collect()
    }
}

pub(crate) fn render_chart(
    title: &str,
    unit: &str,
    style: ChartStyle,
    series: &[ChartSeries],
    axis: &TimeAxis,
) -> Markup {
    let layers = match style {
        ChartStyle::Stacked => stack_values(series),
        ChartStyle::Line => series.iter().map(|one| one.values.clone()).collect(),
    };
    let highest = layers.iter().flatten().flatten().copied().fold(1.0, f64::max);
    let step = choose_tick_step(highest / 4.0);
    let tick_count = (highest / step).ceil();
    let to_y = |value: f64| round_coordinate(BOTTOM - (BOTTOM - TOP) * value / (tick_count * step));
    let spans = axis.list_spans();
    html! {
        figure {
            figcaption {
                strong { (title) }
                @for one in series { span { i style={ "background:" (one.color) } {} (one.label) } }
            }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } role="img" aria-label=(title) {
                @for value in (0..=tick_count as u32).map(|tick| f64::from(tick) * step) {
                    line.grid x1=(LEFT) x2=(RIGHT) y1=(to_y(value)) y2=(to_y(value)) {}
                    text x=(LEFT - 6.0) y=(to_y(value) + 4.0) text-anchor="end" { (round_coordinate(value)) }
                }
                text transform={ "translate(12 " ((TOP + BOTTOM) / 2.0) ") rotate(-90)" } text-anchor="middle" { (unit) }
                // Each stacked layer reaches down to zero, so the highest is drawn first.
                @for (one, values) in series.iter().zip(&layers).rev() {
                    @let outline = trace_steps(&spans, values, to_y);
                    @if style == ChartStyle::Stacked {
                        path d={ (outline) "V" (BOTTOM) "H" (LEFT) "Z" } fill=(one.color) {}
                    } @else {
                        path d=(outline) fill="none" stroke=(one.color) stroke-width="2" {}
                    }
                }
                (render_time_axis(axis))
            }
        }
    }
}

fn render_time_axis(axis: &TimeAxis) -> Markup {
    let (unit, unit_ms) = match axis.length_ms() {
        ..=300_000.0 => ("seconds", 1_000.0),
        ..=18_000_000.0 => ("minutes", 60_000.0),
        _ => ("hours", 3_600_000.0),
    };
    let length = axis.length_ms() / unit_ms;
    let step = choose_tick_step(length / 10.0);
    html! {
        line.axis x1=(LEFT) x2=(RIGHT) y1=(BOTTOM) y2=(BOTTOM) {}
        @for value in (0..=(length / step) as u32).map(|tick| f64::from(tick) * step) {
            @let x = axis.to_x(value * unit_ms);
            line.axis x1=(x) x2=(x) y1=(BOTTOM) y2=(BOTTOM + 4.0) {}
            text x=(x) y=(BOTTOM + 16.0) text-anchor="middle" { (round_coordinate(value)) }
        }
        text x=((LEFT + RIGHT) / 2.0) y=(HEIGHT - 4.0) text-anchor="middle" { (unit) " since the start" }
        @for x in axis.events_ms.iter().map(|ms| axis.to_x(*ms as f64)) {
            line.event x1=(x) x2=(x) y1=(TOP - 4.0) y2=(BOTTOM) {}
        }
        @for (x, label) in axis.list_event_labels() {
            text x=(x) y=(TOP - 8.0) text-anchor="middle" { (label) }
        }
    }
}

/// Adds the values of the earlier series to each series.
fn stack_values(series: &[ChartSeries]) -> Vec<Vec<Option<f64>>> {
    let mut sums = vec![0.0; series.first().map_or(0, |first| first.values.len())];
    let layers = series.iter().map(|one| {
        for (sum, value) in sums.iter_mut().zip(&one.values) {
            *sum += value.unwrap_or(0.0);
        }
        sums.iter().copied().map(Some).collect()
    });
    layers.collect()
}

/// The SVG path of a step line.
fn trace_steps(spans: &[(f64, f64)], values: &[Option<f64>], to_y: impl Fn(f64) -> f64) -> String {
    let previous = std::iter::once(&None).chain(values);
    let steps = spans.iter().zip(values).zip(previous);
    let steps = steps.filter_map(|(((left, right), value), previous)| {
        let y = to_y((*value)?);
        Some(match previous {
            Some(_) => format!("V{y}H{right}"),
            None => format!("M{left} {y}H{right}"),
        })
    });
    join_items(steps, "")
}

/// The smallest of 1, 2, 5, 10, 20 and so on, or of their tenths, that is at least `least`.
fn choose_tick_step(least: f64) -> f64 {
    let power = 10_f64.powf(least.log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|factor| factor * power);
    steps.into_iter().find(|step| *step >= least).unwrap_or(10.0 * power)
}

fn round_coordinate(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_numbers() {
        let steps = [0.25, 1.0, 11.5, 30.0, 750.0].map(|least| round_coordinate(choose_tick_step(least)));
        assert_eq!(steps, [0.5, 1.0, 20.0, 50.0, 1_000.0]);
    }

    #[test]
    fn line_has_a_gap_where_nothing_was_measured() {
        let spans = [(0.0, 1.0), (1.0, 2.0), (2.0, 3.0), (3.0, 4.0)];
        let path = trace_steps(&spans, &[Some(5.0), Some(6.0), None, Some(7.0)], |value| value);
        assert_eq!(path, "M0 5H1V6H2M3 7H4");
    }

    #[test]
    fn close_events_share_a_label() {
        let axis = TimeAxis {
            sample_ends_ms: vec![60_000],
            events_ms: vec![0, 500, 60_000],
        };
        assert_eq!(
            axis.list_event_labels(),
            [(LEFT, "1–2".to_owned()), (RIGHT, "3".to_owned())]
        );
    }
}
