//! SVG charts of benchmark results.

use anyhow::Result;
use plotters::coord::{CoordTranslate, Shift};
use plotters::prelude::*;

/// The results of all systems in one benchmark case.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct BarGroup {
    pub(crate) label: String,
    /// One (system name, measured value) pair per bar.
    pub(crate) bars: Vec<(String, f64)>,
}

/// A labelled line through (x, y) points.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Curve {
    pub(crate) label: String,
    pub(crate) points: Vec<(f64, f64)>,
}

type Canvas<'a> = DrawingArea<SVGBackend<'a>, Shift>;

const WIDTH_PX: u32 = 900;
const HEIGHT_PX: u32 = 400;
const BAR_PX: u32 = 12;

/// Draws one group of horizontal bars per case, from top to bottom.
pub(crate) fn bars(title: &str, unit: &str, groups: &[BarGroup]) -> Result<String> {
    let all_bars = || groups.iter().flat_map(|group| &group.bars);
    let mut systems: Vec<&String> = Vec::new();
    for (system, _) in all_bars() {
        if !systems.contains(&system) {
            systems.push(system);
        }
    }
    // Each group of bars takes one row per compared system, plus an empty row as separator.
    let group_rows = systems.len() + 1;
    let rows = group_rows * groups.len();
    let label = |row: &usize| {
        let from_top = rows - row;
        let group = groups.get(from_top / group_rows);
        let group = group.filter(|_| from_top % group_rows == systems.len() / 2);
        group.map(|group| group.label.clone()).unwrap_or_default()
    };
    // The extra width leaves room for the legend.
    let x_max = 1.25 * largest(all_bars().map(|(_, value)| *value));
    render(HEIGHT_PX.max(100 + BAR_PX * u32::try_from(rows)?), |canvas| {
        let mut chart =
            layout(canvas, title).y_label_area_size(260).build_cartesian_2d(0.0..x_max, 0..rows)?;
        chart
            .configure_mesh()
            .disable_y_mesh()
            .x_max_light_lines(0)
            .x_desc(unit)
            .y_labels(rows + 1)
            .y_label_formatter(&label)
            .draw()?;
        for (index, system) in systems.iter().enumerate() {
            let bars = groups.iter().enumerate().filter_map(|(group_index, group)| {
                let (_, value) = group.bars.iter().find(|(name, _)| name == *system)?;
                let top = rows - group_index * group_rows - index;
                Some(Rectangle::new([(0.0, top), (*value, top - 1)], color(index).filled()))
            });
            chart.draw_series(bars)?.label(*system).legend(move |at| swatch(at, index));
        }
        draw_legend(&mut chart)
    })
}

/// Draws latency CDFs from (milliseconds, percentile) points, with a logarithmic time axis.
pub(crate) fn latency_cdf(title: &str, curves: &[Curve]) -> Result<String> {
    let latencies = || curves.iter().flat_map(|curve| &curve.points).map(|(ms, _)| *ms);
    let high = largest(latencies());
    let low = latencies().fold(high, f64::min).max(0.01);
    render(HEIGHT_PX, |canvas| {
        let axis = (low / 2.0..high * 2.0).log_scale();
        let mut chart = layout(canvas, title).build_cartesian_2d(axis, 0.0..100.0)?;
        chart.configure_mesh().max_light_lines(0).x_desc("ms").y_desc("percentile").draw()?;
        draw_curves(&mut chart, curves)
    })
}

/// Draws (seconds, value) points as lines.
pub(crate) fn time_series(title: &str, unit: &str, curves: &[Curve]) -> Result<String> {
    let points = || curves.iter().flat_map(|curve| &curve.points);
    let end = largest(points().map(|(seconds, _)| *seconds));
    let y_max = largest(points().map(|(_, value)| *value));
    render(HEIGHT_PX, |canvas| {
        let mut chart = layout(canvas, title).build_cartesian_2d(0.0..end, 0.0..y_max)?;
        chart.configure_mesh().max_light_lines(0).x_desc("s").y_desc(unit).draw()?;
        draw_curves(&mut chart, curves)
    })
}

fn render(height_px: u32, draw: impl FnOnce(&Canvas<'_>) -> Result<()>) -> Result<String> {
    let mut svg = String::new();
    {
        let canvas = SVGBackend::with_string(&mut svg, (WIDTH_PX, height_px)).into_drawing_area();
        canvas.fill(&WHITE)?;
        draw(&canvas)?;
        canvas.present()?;
    }
    Ok(svg)
}

fn layout<'a, 'b>(
    canvas: &'a Canvas<'b>,
    title: &str,
) -> ChartBuilder<'a, 'static, SVGBackend<'b>> {
    let mut builder = ChartBuilder::on(canvas);
    builder.caption(title, ("sans-serif", 18)).margin(16).set_left_and_bottom_label_area_size(50);
    builder
}

fn draw_curves<'a, 'b: 'a>(
    chart: &mut ChartContext<
        'a,
        SVGBackend<'b>,
        Cartesian2d<impl Ranged<ValueType = f64>, impl Ranged<ValueType = f64>>,
    >,
    curves: &[Curve],
) -> Result<()> {
    for (index, curve) in curves.iter().enumerate() {
        let line = PathElement::new(curve.points.clone(), color(index).stroke_width(2));
        chart.draw_series([line])?.label(&curve.label).legend(move |at| swatch(at, index));
    }
    draw_legend(chart)
}

fn draw_legend<'a, 'b: 'a>(
    chart: &mut ChartContext<'a, SVGBackend<'b>, impl CoordTranslate>,
) -> Result<()> {
    Ok(chart.configure_series_labels().background_style(WHITE.mix(0.8)).draw()?)
}

fn color(series: usize) -> RGBAColor {
    Palette99::pick(series).to_rgba()
}

fn swatch((x, y): (i32, i32), series: usize) -> Rectangle<(i32, i32)> {
    Rectangle::new([(x, y - 5), (x + 10, y + 5)], color(series).filled())
}

/// Returns the upper limit of a chart axis for `values`: at least 1, so that the axis is never
/// empty.
fn largest(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(1.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_chart_labels_each_case_and_system_once() {
        let group = |label: &str| BarGroup {
            label: label.into(),
            bars: vec![("novacron".into(), 90.0), ("tcp-bbr".into(), 45.0)],
        };
        let svg = bars("goodput <b>", "%", &[group("clean"), group("lossy")]).unwrap();
        for text in ["clean", "lossy", "novacron", "tcp-bbr", "goodput &lt;b&gt;"] {
            assert_eq!(svg.matches(text).count(), 1, "{text} in {svg}");
        }
    }

    #[test]
    fn latency_axis_is_logarithmic() {
        let curve = Curve { label: "quinn-bbr".into(), points: vec![(0.1, 5.0), (2000.0, 100.0)] };
        let svg = latency_cdf("one-way", &[curve]).unwrap();
        for tick in ["0.1", "1000"] {
            assert!(svg.lines().any(|line| line.starts_with(tick)), "{tick} in {svg}");
        }
    }
}
