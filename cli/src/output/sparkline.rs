//! Sparklines: a time series drawn as one line of block characters.

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Draws `samples`, oldest first, as at most `width` bars. Each bar shows the largest of a group of
/// consecutive samples. A group without values is a space.
pub(crate) fn sparkline(samples: &[Option<f64>], width: usize) -> String {
    let width = width.min(samples.len());
    let bottom = samples.iter().flatten().copied().fold(0.0, f64::min);
    let top = samples.iter().flatten().copied().fold(0.0, f64::max);
    let bar = |at: usize| {
        let (from, to) = (at * samples.len() / width, (at + 1) * samples.len() / width);
        samples[from..to].iter().flatten().copied().reduce(f64::max).map_or(' ', |value| {
            let share = if top > bottom { (value - bottom) / (top - bottom) } else { 0.0 };
            BARS[(share * (BARS.len() - 1) as f64).round() as usize]
        })
    };
    (0..width).map(bar).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_follow_the_values_and_leave_gaps() {
        let ramp: Vec<_> = (0..8).map(f64::from).map(Some).collect();
        assert_eq!(sparkline(&ramp, 8), "▁▂▃▄▅▆▇█");
        assert_eq!(sparkline(&ramp, 4), "▂▄▆█");
        assert_eq!(sparkline(&[Some(0.0), None, Some(0.0)], 30), "▁ ▁");
        assert_eq!(sparkline(&[Some(-1.0), Some(1.0)], 30), "▁█");
        assert_eq!(sparkline(&[], 30), "");
    }
}
