//! Maps values to plot coordinates. Out-of-range values are clamped to the edge of the plot.

/// A linear scale.
#[derive(Clone, Copy, Debug)]
pub struct Linear {
    values: (f64, f64),
    coordinates: (f64, f64),
}

impl Linear {
    /// Creates a scale that maps the range `values`, given as (minimum, maximum), to the range `coordinates`.
    pub fn new(values: (f64, f64), coordinates: (f64, f64)) -> Linear {
        Linear { values, coordinates }
    }

    /// The coordinate of a value.
    pub fn at(&self, value: f64) -> f64 {
        let (low, high) = self.values;
        let share = if high > low { (value - low) / (high - low) } else { 0.0 };
        self.coordinates.0 + share.clamp(0.0, 1.0) * (self.coordinates.1 - self.coordinates.0)
    }

    /// Returns about `count` evenly spaced round values that cover the scale.
    pub fn ticks(&self, count: f64) -> Vec<f64> {
        let (low, high) = self.values;
        let step = round_up((high - low) / count.max(1.0));
        let first = (low / step).ceil() as i64;
        (first..).map(|i| i as f64 * step).take_while(|tick| *tick <= high).collect()
    }
}

/// Rounds `step` up to the next value in the series 1, 2, 5, 10, 20, 50, ...
fn round_up(step: f64) -> f64 {
    if step <= 0.0 || step.is_nan() {
        return 1.0;
    }
    let power = 10f64.powf(step.log10().floor());
    let digit = [1.0, 2.0, 5.0].into_iter().find(|d| d * power >= step * 0.999);
    digit.unwrap_or(10.0) * power
}

/// A logarithmic scale of milliseconds. Durations below [`FLOOR_MS`] are not recorded, and map to the scale's lower
/// end.
#[derive(Clone, Copy, Debug)]
pub struct LogMillis(Linear);

/// The lower end of the logarithmic scale. Shorter durations are all drawn at this value.
pub const FLOOR_MS: u64 = 5;

impl LogMillis {
    /// Creates a scale that ends slightly above `max_ms` or one second, whichever is larger.
    pub fn new(max_ms: u64, coordinates: (f64, f64)) -> LogMillis {
        let top = (max_ms.max(1_000) as f64 * 1.1).log10();
        LogMillis(Linear::new(((FLOOR_MS as f64).log10(), top), coordinates))
    }

    /// The coordinate of a duration.
    pub fn at(&self, ms: u64) -> f64 {
        self.0.at((ms.max(1) as f64).log10())
    }

    /// Returns the tick values and their labels: the lower end of the scale, then the powers of ten.
    pub fn ticks(&self) -> Vec<(u64, String)> {
        let mut ticks = vec![(FLOOR_MS, format!("< {FLOOR_MS} ms"))];
        let mut ms: u64 = 10;
        while (ms as f64).log10() <= self.0.values.1 + 1e-9 {
            let name = if ms < 1_000 { format!("{ms} ms") } else { format!("{} s", ms / 1_000) };
            ticks.push((ms, name));
            ms *= 10;
        }
        ticks
    }
}

/// A scale of quantiles from 0 to 1 that is stretched towards 1, so that 0.9, 0.99 and 0.999 are evenly spaced.
#[derive(Clone, Copy, Debug)]
pub struct TailScale(Linear);

impl TailScale {
    /// The length of the scale in powers of ten. Quantiles beyond the end of the scale are clamped to its edge.
    const DECADES: f64 = 3.4;

    /// Creates a scale that maps onto `coordinates`.
    pub fn new(coordinates: (f64, f64)) -> TailScale {
        TailScale(Linear::new((0.0, TailScale::DECADES), coordinates))
    }

    /// The coordinate of a quantile.
    pub fn at(&self, share: f64) -> f64 {
        let left = 1.0 - share;
        let decades = if left > 0.0 { -left.log10() } else { TailScale::DECADES };
        self.0.at(decades)
    }

    /// Returns the tick quantiles and their labels in percent.
    pub fn ticks() -> [(f64, &'static str); 6] {
        [(0.0, "0"), (0.5, "50"), (0.9, "90"), (0.99, "99"), (0.999, "99.9"), (1.0, "100")]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_values_are_clamped() {
        let x = Linear::new((10.0, 20.0), (100.0, 200.0));
        assert_eq!([5.0, 10.0, 15.0, 99.0].map(|v| x.at(v)), [100.0, 100.0, 150.0, 200.0]);
        assert_eq!(Linear::new((1.0, 1.0), (0.0, 9.0)).at(1.0), 0.0);
        let y = LogMillis::new(3_000, (100.0, 0.0));
        assert_eq!([0, 5, 3_300, 50_000].map(|v| y.at(v).round()), [100.0, 100.0, 0.0, 0.0]);
        let p = TailScale::new((0.0, 340.0));
        assert_eq!([0.0, 0.9, 0.99].map(|v| p.at(v).round()), [0.0, 100.0, 200.0]);
        assert_eq!([1.0, 1.5].map(|v| p.at(v)), [340.0, 340.0]);
    }

    #[test]
    fn ticks_fall_on_round_values() {
        let x = Linear::new((0.0, 187.0), (0.0, 1.0));
        assert_eq!(x.ticks(9.0), [0.0, 50.0, 100.0, 150.0]);
        assert_eq!(x.ticks(10.0), (0..=9).map(|i| f64::from(i) * 20.0).collect::<Vec<_>>());
        let names: Vec<String> =
            LogMillis::new(70, (0.0, 1.0)).ticks().into_iter().map(|t| t.1).collect();
        assert_eq!(names, ["< 5 ms", "10 ms", "100 ms", "1 s"]);
    }
}
